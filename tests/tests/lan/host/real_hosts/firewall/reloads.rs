//! No banned client gets in while a firewall is reloaded or restarted, and the table judges SCTP.

use std::{
    io::Read,
    net::SocketAddr,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};

use naru_lab::IpFamilies;
use naru_tests::HIDE_BTF;
use socket2::{Domain, Protocol, Socket, Type};

use super::super::{CLIENT, FAR, Hosts, NODE, SERVER};
use crate::support::{
    probe,
    scene::{VIP, wait_until},
};

const ALLOW_LIST: &str = "ip saddr 192.168.56.1 tcp dport 80 accept";

fn configure_service() -> String {
    format!("services: [{{frontend: '{VIP}:80', backends: [192.168.56.102:8080]}}]")
}

#[test]
fn a_reload_that_flushes_the_table_lets_no_banned_client_in() {
    let hosts = Hosts::build();
    hosts.set_firewall(NODE, ALLOW_LIST);
    let _agent = hosts.start_agent_by(&HIDE_BTF, &configure_service(), &[]);
    hosts.wait_until_served(CLIENT, &format!("tcp {VIP} 80 9"));
    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        let banned = scope.spawn(|| {
            let connect =
                || probe::connect_in_current_netns(0, (VIP, 80).into(), Duration::from_millis(3));
            let count_served = || {
                (0..5000)
                    .take_while(|_| !is_done.load(Ordering::Relaxed))
                    .filter(|_| connect().is_ok())
                    .count()
            };
            hosts.lab.netns(FAR).run_inside(count_served).unwrap()
        });
        for _ in 0..5 {
            hosts.set_firewall(NODE, ALLOW_LIST);
            // The time allows one repeated SYN.
            let timeout = Duration::from_millis(1900);
            probe::connect_with_timeout(hosts.lab.netns(CLIENT), 0, (VIP, 80).into(), timeout)
                .unwrap();
        }
        is_done.store(true, Ordering::Relaxed);
        assert_eq!(banned.join().unwrap(), 0);
    });
}

#[test]
fn the_first_rule_after_a_stop_of_the_firewall_applies_without_the_agent() {
    let hosts = Hosts::build();
    hosts.set_firewall(NODE, ALLOW_LIST);
    let agent = hosts.start_agent(&configure_service(), &[]);
    hosts.wait_until_served(CLIENT, &format!("tcp {VIP} 80 9"));
    hosts.run(NODE, "nft flush ruleset");
    // Only an edit that follows the review shows from outside that the agent has seen the rules go.
    for port in [81, 82] {
        let frontends = format!("frontends: ['{VIP}:80', '{VIP}:{port}']");
        super::write_config(
            &hosts.lab,
            &format!("services: [{{{frontends}, backends: [192.168.56.102:8080]}}]"),
        );
        hosts.wait_until_served(FAR, &format!("tcp {VIP} {port} 9"));
    }
    agent.kill().unwrap();
    hosts.set_firewall(NODE, ALLOW_LIST);
    assert!(hosts.try_connect(FAR, (VIP, 80)).is_some());
}

#[test]
fn the_table_judges_sctp() {
    const SCTP: i32 = 132;
    let hosts = Hosts::build();
    let [vips, servers, banned] = [VIP, [192, 168, 56, 102].into(), [192, 168, 56, 103].into()]
        .map(|ip| IpFamilies::DualStack.map_address(ip));
    hosts.run(NODE, &format!(
        "nft 'table inet host {{ chain input {{ type filter hook input priority 0; ip saddr {} drop; ip6 saddr {} drop; }}; }}'",
        banned[0], banned[1]
    ));
    let services = vips.iter().zip(&servers).map(|(vip, server)| {
        let [frontend, backend] = [vip, server].map(|ip| SocketAddr::new(*ip, 9000));
        format!("{{frontend: '{frontend}/sctp', backends: ['{backend}']}}")
    });
    let _agent = hosts.start_agent_by(
        &HIDE_BTF,
        &format!("services: [{}]", Vec::from_iter(services).join(", ")),
        &[],
    );
    for vip in vips {
        let frontend = SocketAddr::new(vip, 0);
        let open = |machine| {
            let open = || {
                Socket::new(
                    Domain::for_address(frontend),
                    Type::RAW,
                    Some(Protocol::from(SCTP)),
                )
            };
            hosts.lab.netns(machine).run_inside(open).unwrap().unwrap()
        };
        let (server, mut port) = (open(SERVER), 5000_u16);
        server
            .set_read_timeout(Some(Duration::from_millis(300)))
            .unwrap();
        let mut is_forwarded = |machine| {
            port += 1;
            let init = [
                1, 0, 0, 20, 0, 0, 0, 7, 0, 0, 255, 255, 0, 1, 0, 1, 0, 0, 0, 1,
            ];
            let packet = [
                &port.to_be_bytes()[..],
                &9000_u16.to_be_bytes(),
                &[0; 8],
                &init,
            ]
            .concat();
            open(machine).send_to(&packet, &frontend.into()).unwrap();
            (&server).read(&mut [0; 99]).is_ok()
        };
        wait_until("an admitted client is served", || is_forwarded(CLIENT));
        assert_eq!(
            [FAR, FAR, CLIENT].map(&mut is_forwarded),
            [false, false, true],
            "{vip}"
        );
    }
}
