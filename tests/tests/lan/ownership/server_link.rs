//! Hosts with one link to the clients, and another to the servers.

use std::{
    io::{ErrorKind, Read},
    time::Duration,
};

use super::floating_addresses::start_nginx;
use crate::support::{
    finding_queries::wait_for_own_finding,
    group::{GroupBuilder, PAIR_ADDRESSES, start_members, write_config},
    probe,
    scene::{VIP, wait_until},
};

#[test]
fn an_address_leaves_a_host_without_a_carrier_to_its_servers_and_its_connections_are_reset() {
    let lab = GroupBuilder::nodes(2).build_hosts();
    let servers = lab.netns("lan");
    servers
        .run_ip_batch("link add inner up type bridge\naddress add 10.50.0.21/24 dev inner")
        .unwrap();
    for number in [1, 2] {
        let host = lab.netns(&format!("nuc0{number}"));
        let cable = format!(
            "link add inner{number} up master inner type veth peer name eth1 netns {}",
            host.name()
        );
        servers.run_ip_batch(&cable).unwrap();
        host.run_ip_batch(&format!(
            "link set eth1 up\naddress add 10.50.0.{number}/24 dev eth1"
        ))
        .unwrap();
    }
    let _server = start_nginx(&lab, "lan", "listen 80;");
    let config = format!("services: [{{frontend: '{VIP}:80', backends: ['10.50.0.21:80']}}]");
    let options = write_config(&lab, &config).args(["--interface", "eth0", "--interface", "eth1"]);
    let [_standby, owner] = start_members(&lab, options, PAIR_ADDRESSES);
    let wait_for_source = |source: &str| {
        wait_until(&format!("the server sees {source}"), || {
            lab.client()
                .get(&format!("http://{VIP}/"))
                .is_ok_and(|answer| answer.body.ends_with(source))
        });
    };
    wait_for_source("10.50.0.2");
    let mut stream = probe::connect(lab.netns("client"), 0, probe::socket_addr(VIP, 80)).unwrap();

    servers.run_ip_batch("link set inner2 down").unwrap();
    wait_for_source("10.50.0.1");
    wait_for_own_finding(&owner, "link-down", "warning", VIP);
    stream
        .set_read_timeout(Some(Duration::from_secs(20)))
        .unwrap();
    assert_eq!(
        stream.read(&mut [0]).unwrap_err().kind(),
        ErrorKind::ConnectionReset
    );
    servers.run_ip_batch("link set inner2 up").unwrap();
    wait_for_source("10.50.0.2");
}
