//! INPUT judges the containers of a plain host, as it would on their way to a proxy.

use std::io::ErrorKind;

use naru_lab::{IpFamilies, Topology};
use naru_tests::HIDE_BTF;

use super::super::{CLIENT, FAR, Hosts, NODE, configure_both_families, start_server};
use crate::support::{
    finding_queries::{extract_quoted_remedy, wait_for_own_finding, wait_until_cleared},
    group::write_file,
    scene::{NODE_ADDRESS, VIP, assert_contains_all},
};

const CONTAINER: &str = FAR;

impl Hosts {
    fn start_container(&self) {
        let container = self.lab.netns(CONTAINER).name();
        let [gateway, own] =
            [1, 2].map(|host| IpFamilies::DualStack.map_address([172, 17, 0, host].into())[1]);
        self.run(NODE, &format!(
            "ip link add docker0 up type bridge forward_delay 0; ip address add 172.17.0.1/24 dev docker0
             ip address add {gateway}/120 dev docker0 nodad
             ip link add veth0 up master docker0 type veth peer name box0 netns {container}
             nft 'table inet docker {{ chain nat {{ type nat hook postrouting priority srcnat; iifname docker0 masquerade; }}; }}'"
        ));
        self.run(CONTAINER, &format!(
            "ip link set eth0 down; ip link set box0 up; ip address add 172.17.0.2/24 dev box0; ip address add {own}/120 dev box0 nodad
             ip route replace default via 172.17.0.1; ip route replace default via {gateway}"
        ));
    }
}

#[test]
fn a_container_is_judged_with_netfilter_links() {
    assert_container_is_judged(&[]);
}

#[test]
fn a_container_is_judged_with_the_table() {
    assert_container_is_judged(&HIDE_BTF);
}

fn assert_container_is_judged(launcher: &[&str]) {
    let hosts = Hosts::build_from(Topology::with_node_count(3).with_ip_forwarding());
    let _server = start_server(&hosts.lab, NODE);
    hosts.set_firewall(
        NODE,
        "iifname eth0 th dport { 80, 81 } accept; iifname docker0 th dport 80 accept",
    );
    hosts.start_container();
    let (config, vips) = configure_both_families();
    let config = config.replacen(
        '[',
        "[{frontends: [':81', '192.168.56.11:81'], backends: ['localhost:8080']}, ",
        1,
    );
    // The container is a backend too.
    let config = config.replacen(
        '[',
        "[{frontend: '192.168.56.12:80', backends: ['172.17.0.2:8080']}, ",
        1,
    );
    let cgroup = hosts.lab.create_cgroup(NODE).unwrap();
    let args = ["--cgroup", cgroup.path().to_str().unwrap()];

    let (naru, file) = (
        naru_tests::naru_binary(),
        write_file(&hosts.lab, "checked.yaml", &config),
    );
    let check_for_package = |pin_dir: &std::path::Path| {
        let (naru, file, pin_dir) = (naru.display(), file.display(), pin_dir.display());
        hosts.run(NODE, &format!("set +e; {naru} agent --check-firewall --config {file} --pin-dir {pin_dir} {}; echo $?", args.join(" ")))
    };
    let before_upgrade = check_for_package("/sys/fs/bpf/without-an-agent".as_ref());
    assert_contains_all(
        &before_upgrade,
        &[
            "containers on docker0 from 192.168.56.11:81",
            "saddr 172.17.0.0/24",
            "\n3\n",
        ],
    );
    assert!(!before_upgrade.contains(":80"), "{before_upgrade}");

    let agent = hosts.start_agent_by(launcher, &config, &args);
    assert!(check_for_package(agent.pin_dir()).ends_with("\n0\n"));
    hosts.wait_until_served(CLIENT, &format!("tcp {VIP} 81 9"));
    for vip in &vips {
        hosts.wait_until_served(CONTAINER, &format!("tcp {vip} 80 9"));
        for size in [9, 3000] {
            assert!(
                hosts
                    .ask(CONTAINER, &format!("udp {vip} 80 {size}"))
                    .is_some(),
                "{vip} {size}"
            );
        }
    }
    for address in [VIP, NODE_ADDRESS] {
        assert_eq!(
            hosts.try_connect(CONTAINER, (address, 81)),
            Some(ErrorKind::TimedOut)
        );
    }
    let finding = wait_for_own_finding(
        &agent,
        "container-refused",
        "warning",
        format!("{VIP}:81/tcp on docker0"),
    );
    hosts.run(NODE, extract_quoted_remedy(&finding));
    assert!(
        hosts
            .ask(CONTAINER, &format!("tcp {VIP} 81 9"))
            .unwrap()
            .starts_with(NODE)
    );
    assert!(hosts.try_connect(CONTAINER, (NODE_ADDRESS, 81)).is_some());
    hosts.set_firewall(NODE, "th dport { 80, 81 } accept");
    wait_until_cleared(&agent, "container-refused");
}
