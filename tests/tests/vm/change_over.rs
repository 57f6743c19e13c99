//! Follows the numbered steps of `docs/keepalived.md` on two hosts that run Debian's keepalived and HAProxy.

use std::time::Duration;

use libtest_mimic::Failed;
use naru_tests::start_page::{find_code_block, find_inline_code};

use crate::{guest::Guest, vm_testbed::plain_testbed};

const PAGE: &str = include_str!("../../../docs/keepalived.md");
const CONFIG_PATH: &str = "/etc/naru/naru.yaml";
const REQUEST: &str = "curl -fsS --max-time 10 http://192.168.56.11/ | grep -x web";
const HAS_ADDRESS: &str = "ip address show to 192.168.56.11 | grep inet";
/// The time allowed for a program to start or to take the address. It is generous because the VMs are emulated.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(120);
const HAPROXY_SECTION: &str = "
listen web
    mode tcp
    option tcplog
    bind :80
    server one 192.168.56.21:8080 check
    server two 192.168.56.22:8080 check
";

pub(crate) fn steps_from_keepalived_work_as_written() -> Result<(), Failed> {
    let testbed = plain_testbed();
    let ([master, backup, server], client) = (&testbed.nodes[..], &testbed.client) else {
        return Err("the testbed has three nodes".into());
    };
    let hosts = [master, backup];
    for (host, priority) in [(master, 150), (backup, 100)] {
        set_up_old_programs(host, priority)?;
    }
    server.run_script(
        "ip address add 192.168.56.21/24 dev eth1; ip address add 192.168.56.22/24 dev eth1
         mkdir -p /srv/old; echo web >/srv/old/index.html
         systemd-run --unit=old-web python3 -m http.server 8080 --directory /srv/old",
    )?;
    master.wait_for("keepalived adds the address", SETTLE_TIMEOUT, HAS_ADDRESS);
    client.wait_for("HAProxy serves", SETTLE_TIMEOUT, REQUEST);

    for host in hosts {
        host.run_script(find_code_block(PAGE, "apt-get install"))?;
        host.write_file(CONFIG_PATH, find_code_block(PAGE, "services:"));
        host.sh(find_inline_code(find_step(2), "naru check"));
    }
    run_step(3, "On the backup hosts", &[backup]);
    client.sh(REQUEST);
    run_step(4, "On all hosts", &hosts);
    client.sh(REQUEST);
    assert_ne!(backup.run(HAS_ADDRESS).0, 0);
    run_step(5, "On the master", &[master]);
    master.wait_for("Naru adds the address", SETTLE_TIMEOUT, HAS_ADDRESS);
    client.wait_for("HAProxy serves there", SETTLE_TIMEOUT, REQUEST);
    run_step(6, "on all hosts", &hosts);
    client.sh(REQUEST);
    master.wait_for("nothing is wrong", SETTLE_TIMEOUT, "naru status --check");

    for host in hosts {
        host.sh(find_inline_code(PAGE, "systemctl disable --now naru"));
        host.sh(find_inline_code(PAGE, "naru detach"));
        host.sh("systemctl enable --now keepalived haproxy");
    }
    client.wait_for("HAProxy serves again", SETTLE_TIMEOUT, REQUEST);
    Ok(())
}

/// Removes what earlier cases have installed, and starts keepalived and HAProxy.
fn set_up_old_programs(host: &Guest, priority: u8) -> Result<(), Failed> {
    host.run_script(&format!(
        "dpkg --purge naru; rm -rf /etc/naru /var/lib/naru
         cp /vagrant/naru.deb /vagrant/gossip.key .
         echo '{HAPROXY_SECTION}' >>/etc/haproxy/haproxy.cfg
         echo 'vrrp_instance web {{
             interface eth1
             virtual_router_id 11
             priority {priority}
             virtual_ipaddress {{
                 192.168.56.11/24
             }}
         }}' >/etc/keepalived/keepalived.conf
         systemctl enable --now keepalived haproxy"
    ))?;
    Ok(())
}

/// Returns the first line of a numbered step.
fn find_step(number: u8) -> &'static str {
    let step = PAGE
        .lines()
        .find(|line| line.starts_with(&format!("{number}. ")));
    step.expect("the page has this step")
}

/// Runs the command of a step on `hosts`, which the step must name as `place`.
fn run_step(number: u8, place: &str, hosts: &[&Guest]) {
    let step = find_step(number);
    assert!(step.contains(place), "{step}");
    for host in hosts {
        host.sh(find_inline_code(step, "systemctl"));
    }
}
