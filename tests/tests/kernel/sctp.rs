//! Tests SCTP load balancing. The SCTP checksum is a CRC that covers the ports but not the
//! addresses, so it must arrive unchanged. The receiving kernel verifies it.

use std::{
    fs,
    io::{Read, Write},
    net::{Ipv4Addr, SocketAddr},
    sync::OnceLock,
    thread,
};

use libtest_mimic::Failed;
use naru_tests::Netns;
use socket2::{Domain, Protocol, Socket, Type};

use crate::{
    network::{TestNetwork, run_in_netns},
    node_agent,
    paths::{self, SCTP_BACKENDS, SCTP_PORT, TestPath},
    requests,
};

/// The IP protocol number of SCTP.
const IPPROTO_SCTP: i32 = 132;
/// The client's address on the NIC's subnet. Binding to it keeps SCTP from advertising the client's
/// other addresses to the server.
const CLIENT_IP_ON_NIC: Ipv4Addr = Ipv4Addr::new(192, 168, 57, 1);
/// The client's address on the bond's subnet.
const CLIENT_IP_ON_BOND: Ipv4Addr = Ipv4Addr::new(192, 168, 59, 1);
/// Length of the test message in bytes. It spans several packets.
const MESSAGE_LEN: usize = 20_000;

pub(crate) fn sctp_through_nic_keeps_checksum() -> Result<(), Failed> {
    let network = crate::test_network();
    assert_associations_are_balanced(network, CLIENT_IP_ON_NIC, &paths::NIC, "xdp");
    let before = checksum_error_counts(network);
    // Control: prove that the backends verify checksums, by sending each a packet with a wrong one.
    run_in_netns(&network.client_netns, || {
        (0..2).for_each(send_init_with_bad_checksum);
    });
    let deadline = std::time::Instant::now() + requests::REQUEST_TIMEOUT;
    let expected = before.map(|count| count + 1);
    while checksum_error_counts(network) != expected {
        let timed_out = std::time::Instant::now() > deadline;
        assert!(!timed_out, "errors: {:?}", checksum_error_counts(network));
        thread::sleep(std::time::Duration::from_millis(50));
    }
    Ok(())
}

pub(crate) fn sctp_through_bond_keeps_checksum() -> Result<(), Failed> {
    assert_associations_are_balanced(
        crate::test_network(),
        CLIENT_IP_ON_BOND,
        &paths::BOND,
        "tc-ingress",
    );
    Ok(())
}

pub(crate) fn sctp_from_pod_keeps_checksum() -> Result<(), Failed> {
    let network = crate::test_network();
    let _agent = node_agent::agent_on_all_devices(network);
    start_echo_servers(network);
    let errors = checksum_error_counts(network);
    // The pod is one of the two backends, so one association leads back to it.
    let request = |_| send_echo_request(SCTP_BACKENDS[0].1, paths::NIC.vip);
    let mut backends: Vec<_> =
        run_in_netns(network.first_pod_netns(), || (0..2).map(request).collect());
    backends.sort();
    assert_eq!(backends, SCTP_BACKENDS.map(|(name, _)| name));
    assert_eq!(checksum_error_counts(network), errors);
    Ok(())
}

/// Opens four associations over `path`. Asserts that they alternate between the backends without
/// checksum errors, and that `hook` forwards those for the remote backend.
fn assert_associations_are_balanced(
    network: &'static TestNetwork,
    client: Ipv4Addr,
    path: &TestPath,
    hook: &str,
) {
    let agent = node_agent::agent_on_all_devices(network);
    start_echo_servers(network);
    let errors = checksum_error_counts(network);
    let count = |hook, verdict| agent.packet_count(hook, verdict);
    let before = [
        count(hook, "forward_nat"),
        count("tc-egress", "reply_local"),
    ];
    let request = |_| send_echo_request(client, path.vip);
    let backends: Vec<_> = run_in_netns(&network.client_netns, || (0..4).map(request).collect());
    let names = SCTP_BACKENDS.map(|(name, _)| name.to_owned());
    assert_eq!(backends[..2], backends[2..], "{backends:?}");
    assert!(
        names.iter().all(|name| backends.contains(name)),
        "{backends:?}"
    );
    assert!(count(hook, "forward_nat") > before[0] + 8);
    assert!(count("tc-egress", "reply_local") > before[1] + 8);
    assert_eq!(checksum_error_counts(network), errors);
}

/// Starts the SCTP echo servers on first use. They run until the VM shuts down.
fn start_echo_servers(network: &'static TestNetwork) {
    static STARTED: OnceLock<()> = OnceLock::new();
    STARTED.get_or_init(|| {
        for ((name, address), namespace) in
            SCTP_BACKENDS.into_iter().zip(backend_namespaces(network))
        {
            let listener = run_in_netns(namespace, || {
                let socket = new_sctp_socket(Type::STREAM);
                socket.bind(&socket_address(address, SCTP_PORT)).unwrap();
                socket.listen(16).unwrap();
                socket
            });
            thread::spawn(move || {
                while let Ok((socket, _)) = listener.accept() {
                    // Ignore errors from clients that disconnect early.
                    let _ = echo_message(socket, name);
                }
            });
        }
    });
}

/// Returns the network namespaces of the SCTP backends, in the order of `SCTP_BACKENDS`.
fn backend_namespaces(network: &TestNetwork) -> [&Netns; 2] {
    [network.first_pod_netns(), &network.client_netns]
}

/// Reads one message, and replies with the server's name followed by that message.
fn echo_message(mut socket: Socket, name: &str) -> std::io::Result<()> {
    let mut received = vec![0; MESSAGE_LEN];
    socket.read_exact(&mut received)?;
    socket.write_all(format!("{name}\n").as_bytes())?;
    socket.write_all(&received)?;
    // Keep the association open until the client has read the reply and closed it.
    socket.read(&mut [0]).map(drop)
}

/// Opens an association to `vip` and checks that a message is echoed. Returns the name of the
/// backend.
fn send_echo_request(client: Ipv4Addr, vip: Ipv4Addr) -> String {
    let mut socket = new_sctp_socket(Type::STREAM);
    socket
        .set_read_timeout(Some(requests::REQUEST_TIMEOUT))
        .unwrap();
    socket.bind(&socket_address(client, 0)).unwrap();
    let vip = socket_address(vip, SCTP_PORT);
    socket
        .connect_timeout(&vip, requests::REQUEST_TIMEOUT)
        .unwrap();
    let sent: Vec<u8> = (0..MESSAGE_LEN)
        .map(|index| (index * 7 % 251) as u8)
        .collect();
    socket.write_all(&sent).unwrap();
    let mut name = Vec::new();
    loop {
        let mut byte = [0];
        socket.read_exact(&mut byte).unwrap();
        match byte {
            [b'\n'] => break,
            [byte] => name.push(byte),
        }
    }
    let mut echoed = vec![0; MESSAGE_LEN];
    socket.read_exact(&mut echoed).unwrap();
    assert!(
        echoed == sent,
        "the echoed message differs from the sent one"
    );
    String::from_utf8(name).unwrap()
}

/// Sends an SCTP INIT (RFC 9260, section 3.3.2) with an invalid checksum to the VIP.
fn send_init_with_bad_checksum(port_offset: u16) {
    let mut packet = Vec::new();
    packet.extend((4000 + port_offset).to_be_bytes());
    packet.extend(SCTP_PORT.to_be_bytes());
    // The verification tag and the checksum are both zero.
    packet.extend([0; 8]);
    packet.extend([1, 0, 0, 20]);
    // Initiate tag, receiver window, outbound and inbound streams, initial TSN.
    packet.extend([0, 0, 0, 1, 0, 1, 0, 0, 0, 1, 0, 1, 0, 0, 0, 1]);
    let socket = new_sctp_socket(Type::RAW);
    socket.bind(&socket_address(CLIENT_IP_ON_NIC, 0)).unwrap();
    socket
        .send_to(&packet, &socket_address(paths::NIC.vip, 0))
        .unwrap();
}

/// Returns the `SctpChecksumErrors` counter of each backend's network namespace.
fn checksum_error_counts(network: &TestNetwork) -> [u64; 2] {
    backend_namespaces(network).map(|namespace| {
        let text = run_in_netns(namespace, || {
            fs::read_to_string("/proc/thread-self/net/sctp/snmp").unwrap()
        });
        let count = text
            .lines()
            .find_map(|line| line.strip_prefix("SctpChecksumErrors"));
        count.expect("a counter").trim().parse().unwrap()
    })
}

fn new_sctp_socket(socket_type: Type) -> Socket {
    Socket::new(
        Domain::IPV4,
        socket_type,
        Some(Protocol::from(IPPROTO_SCTP)),
    )
    .expect("the sctp kernel module is loaded")
}

fn socket_address(address: Ipv4Addr, port: u16) -> socket2::SockAddr {
    SocketAddr::from((address, port)).into()
}
