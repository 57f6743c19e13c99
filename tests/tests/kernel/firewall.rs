//! Tests the questions to the host's firewall, which end in a table of nftables before Linux 6.4.

use std::{
    net::{TcpStream, UdpSocket},
    process::Command,
    time::Duration,
};

use libtest_mimic::Failed;
use naru_lab::retry_until_ok;

use crate::{
    network::{EMULATION_TIMEOUT, run_in_netns},
    node_agent,
    paths::{BRIDGE_VLAN, IPIP, NIC},
    requests,
};

fn run_nft(script: &str) -> Result<(), Failed> {
    assert!(Command::new("nft").arg(script).status()?.success());
    Ok(())
}

pub(crate) fn input_rules_judge_clients() -> Result<(), Failed> {
    let network = crate::test_network();
    let agent = node_agent::agent_on_all_devices(network);
    run_nft(
        "table inet host { chain input { type filter hook input priority 0
         tcp dport 80 reject with tcp reset; udp dport 80 udp sport 4000 drop; }; }",
    )?;
    for path in [&NIC, &BRIDGE_VLAN, &IPIP] {
        let connect = || TcpStream::connect_timeout(&(path.vip, 80).into(), EMULATION_TIMEOUT);
        retry_until_ok(EMULATION_TIMEOUT, || {
            match run_in_netns(&network.client_netns, connect) {
                Err(error) if error.kind() == std::io::ErrorKind::ConnectionRefused => Ok(()),
                other => Err(format!("{}: {other:?}", path.vip)),
            }
        })?;
        let denied_before = agent.packet_count("tc-ingress", "firewall_denied");
        run_in_netns(&network.client_netns, || {
            UdpSocket::bind("0.0.0.0:4000")?.send_to(b"?", (path.vip, 80))
        })?;
        retry_until_ok(Duration::from_secs(30), || {
            (agent.packet_count("tc-ingress", "firewall_denied") > denied_before)
                .then_some(())
                .ok_or("the datagram has passed")
        })?;
        requests::assert_all_backends_answered(path, &requests::send_udp_queries(network, path, 6));
    }
    // Before Linux 6.4, this also removes Naru's table, which the agent restores.
    run_nft("flush ruleset")?;
    requests::assert_all_backends_answered(&NIC, &requests::send_tcp_requests(network, &NIC, 6));
    retry_until_ok(EMULATION_TIMEOUT, || {
        let findings = agent.fetch_status()["findings"].to_string();
        (!findings.contains("frontend-shut"))
            .then_some(())
            .ok_or(findings)
    })?;
    Ok(())
}
