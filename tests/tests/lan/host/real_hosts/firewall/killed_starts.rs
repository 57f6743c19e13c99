//! An agent may die at any point of its start. The firewall still applies then, and open connections go on.

use std::{
    io::{Read, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    thread,
    time::Duration,
};

use super::{CLIENT, FAR, Hosts, NODE, NODE_ADDRESS, SERVER, VIP};
use crate::support::{probe, scene::wait_until, start_steps::kill_before_step};

/// The time in which a SYN that the node forwards gets its answer.
const ANSWER_TIME: Duration = Duration::from_millis(100);

#[test]
fn a_kill_after_any_step_of_a_start_serves_no_banned_client_and_breaks_no_connection() {
    let hosts = Hosts::build();
    start_echo_server(&hosts);
    hosts.set_firewall(NODE, "ip saddr 192.168.56.103 drop; tcp dport 80 accept");
    // The banned client finds the virtual IP whether or not the node has claimed it.
    hosts.run(FAR, &format!("ip route add {VIP} via {NODE_ADDRESS}"));
    let frontends = [VIP, NODE_ADDRESS].map(|ip| SocketAddr::from((ip, 80)));
    let [vip, own] = frontends;
    let agent = hosts.start_agent(
        &format!("services: [{{frontends: ['{vip}', '{own}'], backends: [192.168.56.102:7]}}]"),
        &[],
    );
    let assert_ban_applies = |step| {
        for frontend in frontends {
            let connected =
                probe::connect_with_timeout(hosts.lab.netns(FAR), 0, frontend, ANSWER_TIME);
            assert!(connected.is_err(), "{frontend} before step {step}");
        }
    };
    let open_connections = || {
        wait_until("the admitted client is served", || {
            hosts.try_connect(CLIENT, vip).is_none()
        });
        let (client, timeout) = (hosts.lab.netns(CLIENT), Duration::from_secs(5));
        frontends.map(|frontend| probe::connect_with_timeout(client, 0, frontend, timeout).unwrap())
    };

    // Each restart begins with what the killed one before it has left.
    let mut connections = open_connections();
    agent.kill().unwrap();
    let mut step = 1;
    while kill_before_step(&agent, step) {
        assert_ban_applies(step);
        connections.iter_mut().for_each(assert_echoes);
        step += 1;
    }
    assert!(step > 2, "a restart replaces at least two programs");
    connections.iter_mut().for_each(assert_echoes);

    step = 1;
    loop {
        agent.kill().unwrap();
        agent.run_cli(&["detach"]).unwrap();
        if !kill_before_step(&agent, step) {
            break;
        }
        assert_ban_applies(step);
        step += 1;
    }
    assert!(step > 4, "a first start adds programs and routes");
    open_connections().iter_mut().for_each(assert_echoes);
    assert_ban_applies(step);

    // The banned client's attempts can succeed at all.
    hosts.run(NODE, "nft flush ruleset");
    for frontend in frontends {
        assert_eq!(hosts.try_connect(FAR, frontend), None);
    }
}

/// Echoes on port 7 of [`SERVER`], until the test's process ends.
fn start_echo_server(hosts: &Hosts) {
    let bind = || TcpListener::bind("0.0.0.0:7");
    let listener = hosts.lab.netns(SERVER).run_inside(bind).unwrap().unwrap();
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            thread::spawn(move || std::io::copy(&mut &stream, &mut &stream));
        }
    });
}

#[track_caller]
fn assert_echoes(stream: &mut TcpStream) {
    let mut echo = [0; 4];
    stream
        .set_read_timeout(Some(Duration::from_secs(5)))
        .unwrap();
    stream.write_all(b"ping").unwrap();
    stream.read_exact(&mut echo).unwrap();
    assert_eq!(&echo, b"ping");
}
