//! Source ports that are reused while a real server's socket is in TIME_WAIT.

use std::{
    fs,
    io::{Read, Write},
    net::{SocketAddr, TcpStream},
    time::Duration,
};

use socket2::{Domain, Socket, Type};

use super::{CLIENT, Hosts, SERVER};
use crate::support::scene::VIP;

/// Returns the number of SYNs that this thread's network namespace has repeated.
fn count_repeated_syns() -> u32 {
    let text = fs::read_to_string("/proc/thread-self/net/netstat").unwrap();
    let mut lines = text.lines().map(str::split_whitespace);
    let mut counters = lines.next().unwrap().zip(lines.next().unwrap());
    let (_, count) = counters.find(|(name, _)| *name == "TCPSynRetrans").unwrap();
    count.parse().unwrap()
}

/// Makes a request from the client's address with the last byte `host`, and returns how often it repeats its SYN.
fn request_from(host: u8) -> u32 {
    let before = count_repeated_syns();
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
    let [source, frontend] = [
        SocketAddr::from(([192, 168, 56, host], 0)),
        (VIP, 80).into(),
    ];
    socket.bind(&source.into()).unwrap();
    let timeout = Duration::from_secs(20);
    socket.connect_timeout(&frontend.into(), timeout).unwrap();
    let mut stream = TcpStream::from(socket);
    stream.set_read_timeout(Some(timeout)).unwrap();
    stream.write_all(b"hello").unwrap();
    stream.read_to_end(&mut Vec::new()).unwrap();
    count_repeated_syns() - before
}

#[test]
fn a_client_that_meets_time_wait_repeats_its_syn_only_once_also_behind_a_strict_firewall() {
    let hosts = Hosts::build();
    // Each address has timestamps of its own, so every second reuse of a port is rejected.
    hosts.run(
        CLIENT,
        "for host in $(seq 150 156); do ip address add 192.168.56.$host/24 dev eth0; done",
    );
    hosts.run(SERVER, "for chain in INPUT OUTPUT; do iptables -A $chain -m conntrack --ctstate INVALID -j DROP; done");
    let config = format!("services: [{{frontend: '{VIP}:80', backends: [192.168.56.102:8080]}}]");
    let _agent = hosts.start_agent(&config, &["--snat-ports", "2000-2031"]);
    hosts.wait_until_served(CLIENT, &format!("tcp {VIP} 80 9"));
    let request_all = || Vec::from_iter((150..=156).cycle().take(128).map(request_from));
    let repeats = hosts.lab.netns(CLIENT).run_inside(request_all).unwrap();
    assert_eq!(repeats.iter().max(), Some(&1), "{repeats:?}");
}
