//! Checks that a client can reach the lab's pod server at a given address, over TCP and UDP.
//!
//! The checks run in `naru-lab reach`, so that the client can be a process in a pod or in a node's
//! cgroup.

use std::{
    collections::BTreeSet,
    io::{self, Read, Write},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream, UdpSocket},
    time::Duration,
};

use serde::{Deserialize, Serialize};

use crate::client::http_get;

/// The number of TCP connections and of small datagrams per check: two rounds through three
/// backends.
const REQUEST_COUNT: usize = 6;
/// The size of the HTTP body in the bulk echo check.
const BULK_BYTES: usize = 1 << 20;
/// Payload sizes of the large datagrams. The first fits the LAN's MTU but not a tunnel's, and the
/// second is fragmented on every path.
const LARGE_DATAGRAMS: [usize; 2] = [1460, 4000];
/// A large datagram may be lost once in each direction while the senders learn the path MTU.
const LARGE_ATTEMPTS: usize = 3;

/// Traffic whose delivery depends on the path MTU.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub enum LargeTraffic {
    /// 1 MiB in each direction.
    Tcp,
    /// Datagrams that need fragmentation.
    Udp,
}

/// The result of a TCP and UDP reachability check of one address.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Reachability {
    /// The names of the pods that responded.
    pub pods: BTreeSet<String>,
    /// The client's source IP addresses as the pods saw them.
    #[serde(rename = "sources")]
    pub source_ips: BTreeSet<IpAddr>,
    /// The first error from each failed check (TCP, UDP, bulk transfer, large datagrams).
    pub errors: Vec<String>,
}

impl Reachability {
    /// Sends HTTP requests and small UDP datagrams to `address`, and then the `large` traffic.
    pub fn check(address: SocketAddr, large: Option<LargeTraffic>, timeout: Duration) -> Self {
        let mut reach = Self::default();
        let tcp = (0..REQUEST_COUNT).try_for_each(|_| reach.send_http_request(address, timeout));
        reach.record_error("TCP", tcp);
        let udp = (0..REQUEST_COUNT).try_for_each(|_| {
            reach
                .pods
                .insert(exchange_datagram(address, 1, 1, timeout)?);
            Ok(())
        });
        reach.record_error("UDP", udp);
        match large.filter(|_| reach.errors.is_empty()) {
            Some(LargeTraffic::Tcp) => {
                reach.record_error("1 MiB over TCP", check_bulk_echo(address, timeout));
            }
            Some(LargeTraffic::Udp) => {
                for size in LARGE_DATAGRAMS {
                    let echoed = exchange_datagram(address, size, LARGE_ATTEMPTS, timeout / 2);
                    reach.record_error(&format!("UDP of {size} bytes"), echoed.map(drop));
                }
            }
            None => {}
        }
        reach
    }

    fn record_error(&mut self, check: &str, result: io::Result<()>) {
        self.errors
            .extend(result.err().map(|error| format!("{check}: {error}")));
    }

    fn send_http_request(&mut self, address: SocketAddr, timeout: Duration) -> io::Result<()> {
        let response =
            http_get(&format!("http://{address}/ip"), timeout).map_err(io::Error::other)?;
        let source: SocketAddr = response.body.parse().map_err(io::Error::other)?;
        self.pods.insert(response.pod);
        self.source_ips.insert(source.ip());
        Ok(())
    }
}

fn make_payload(size: usize) -> Vec<u8> {
    (0..=250).cycle().take(size).collect()
}

fn check_bulk_echo(address: SocketAddr, timeout: Duration) -> io::Result<()> {
    let mut stream = TcpStream::connect_timeout(&address, timeout)?;
    stream.set_read_timeout(Some(timeout))?;
    stream.set_write_timeout(Some(timeout))?;
    let head = format!("POST /echo HTTP/1.0\r\ncontent-length: {BULK_BYTES}\r\n\r\n");
    let body = make_payload(BULK_BYTES);
    stream.write_all(&[head.as_bytes(), &body].concat())?;
    let mut response = Vec::new();
    stream.read_to_end(&mut response)?;
    match response.ends_with(&body) {
        true => Ok(()),
        false => Err(io::Error::other("the echo differs")),
    }
}

/// Sends a datagram from a new socket until it is answered, and returns the pod's name.
fn exchange_datagram(
    address: SocketAddr,
    size: usize,
    attempts: usize,
    timeout: Duration,
) -> io::Result<String> {
    let any: IpAddr = match address {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0))?;
    socket.set_read_timeout(Some(timeout))?;
    // A connected socket accepts only replies from the address that it sent to.
    socket.connect(address)?;
    let (sent, mut reply) = (make_payload(size), vec![0; 1 << 16]);
    let mut attempt = || socket.send(&sent).and_then(|_| socket.recv(&mut reply));
    let mut received = attempt();
    for _ in 1..attempts {
        received = received.or_else(|_| attempt());
    }
    let mut parts = reply[..received?].splitn(2, |byte| *byte == b'\n');
    let pod = String::from_utf8_lossy(parts.next().unwrap_or_default()).into_owned();
    // The server echoes only large datagrams.
    match LARGE_DATAGRAMS.contains(&size) && parts.next() != Some(&sent) {
        true => Err(io::Error::other("the echo differs")),
        false => Ok(pod),
    }
}
