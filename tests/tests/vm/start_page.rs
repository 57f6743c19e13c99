//! Runs the commands of the manual on newly booted machines, and reboots one of them.

use std::time::Duration;

use libtest_mimic::Failed;
use naru_tests::start_page::{CLIENT, WORKSTATION, parse_steps};

use crate::vm_testbed::plain_testbed;

/// Gives a host the two files that the page copies from the workstation.
const COPY_FILES: &str = "cp /vagrant/naru.deb /vagrant/gossip.key /root/";
/// The time allowed for an agent to start.
const START_TIMEOUT: Duration = Duration::from_secs(240);

pub(crate) fn commands_for_two_hosts_work_as_written() -> Result<(), Failed> {
    let testbed = plain_testbed();
    let steps = parse_steps(include_str!("../../../docs/two-hosts.md"));
    for host in &testbed.nodes {
        host.sh(COPY_FILES);
    }
    for step in steps.iter().filter(|step| step.machines != [WORKSTATION]) {
        step.run(|machine, script| {
            let name = if machine == CLIENT { "client" } else { machine };
            let guest = testbed.guests().find(|guest| guest.machine.name == name);
            guest.expect(name).run_script(script)
        });
    }
    assert_eq!(testbed.nodes[0].sh("sysctl -n net.ipv4.ip_forward"), "0");
    Ok(())
}

pub(crate) fn node_joins_its_group_after_a_late_lease() -> Result<(), Failed> {
    let testbed = plain_testbed();
    let (late, other, router) = (&testbed.nodes[0], &testbed.nodes[1], &testbed.client);
    let address = late.machine.address;
    let dhcp = format!("interface eth1\nstart {address}\nend {address}\nlease_file /tmp/leases\n");
    router.write_file("/tmp/udhcpd.conf", &dhcp);
    router.sh("touch /tmp/leases && busybox udhcpd /tmp/udhcpd.conf");
    other.sh("systemctl start --no-block naru");

    late.reboot();
    late.sh(
        "ip link set eth1 up && ip address add fd00:56::101/64 dev eth1 nodad \
             && ip route add default via fd00:56::1",
    );
    let has_started = "journalctl --boot --unit naru | grep 'gossip on fd00:56::101'";
    late.wait_for("the agent starts without IPv4", START_TIMEOUT, has_started);
    let configure = "#!/bin/sh\n[ $1 != bound ] || ip address add $ip/24 dev $interface\n";
    late.write_file("/tmp/configure", configure);
    late.sh("chmod +x /tmp/configure && busybox udhcpc -i eth1 -q -n -t 10 -s /tmp/configure");
    for node in [late, other] {
        let is_in_group = "test $(naru status | grep -c '^nuc0[12] .* ready ') = 2";
        node.wait_for("the nodes form one group", START_TIMEOUT, is_in_group);
    }
    Ok(())
}

pub(crate) fn line_for_docker_works_as_written() -> Result<(), Failed> {
    let testbed = plain_testbed();
    let host = &testbed.nodes[2];
    let manual = include_str!("../../../docs/install.md");
    let mut blocks = manual
        .split("```")
        .filter_map(|block| block.strip_prefix("sh\n"));
    let commands = blocks.find(|block| block.contains("docker run"));
    // Removing the package leaves its files in /etc/naru. The units of Docker are masked for a quick boot.
    // Docker's overlayfs needs file types in directory entries, which the disk image lacks.
    host.run_script(
        "dpkg --remove naru; ip link set eth1 mtu 1500; rm -rf /var/lib/naru
         mkdir -p target/image; cp /vagrant/naru.tar target/image/
         mkdir -p /var/lib/docker; mount -t tmpfs docker /var/lib/docker
         systemd-run --unit=engine dockerd",
    )?;
    host.wait_for("Docker runs", START_TIMEOUT, "docker info");
    host.run_script(commands.ok_or("the manual has no such line")?)?;
    let request = "python3 /tmp/echo.py tcp 192.168.56.23 80 100";
    testbed
        .client
        .wait_for("a client is served", START_TIMEOUT, request);
    host.wait_for("the host is served", START_TIMEOUT, request);
    host.sh("docker exec naru /naru status --check");
    // The programs outlive the container.
    host.sh("docker stop naru && test -d /sys/fs/bpf/naru/links");
    Ok(())
}
