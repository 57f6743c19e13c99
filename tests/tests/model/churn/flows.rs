//! The simulated client connections, and the check that each keeps its backend.

use std::{
    collections::BTreeMap,
    net::{Ipv4Addr, SocketAddr},
};

use crate::{
    lan::{Lan, PORT, VIP},
    rng::Rng,
};
use etherparse::PacketBuilder;

/// The reason why a connection is not guaranteed to keep its backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Exemption {
    /// The connection's pod is no longer an endpoint.
    BackendRemoved,
    /// The connection sent nothing for a whole drain window.
    IdleForDrainWindow,
}

struct Connection {
    number: u32,
    backend: SocketAddr,
    exemption: Option<Exemption>,
    lost_backend: bool,
}

#[derive(Default)]
pub(crate) struct Connections {
    open_connections: Vec<Connection>,
    opened_count: u32,
    packets_sent: u64,
    replies_checked: u64,
    /// For each exemption: the number of exempt connections, and how many of them lost their
    /// backend.
    exempt_counts: BTreeMap<Exemption, (u64, u64)>,
    /// The number of closed connections that were covered by the guarantee and kept their backend.
    preserved_count: u64,
}

impl Connections {
    /// Opens new connections until `count` connections are open.
    pub(crate) fn open_up_to(&mut self, lan: &mut Lan, count: usize) -> Result<(), String> {
        while self.open_connections.len() < count {
            let number = self.opened_count;
            self.opened_count += 1;
            self.packets_sent += 1;
            let pod = lan.deliver_request(&mut build_request_frame(number, true));
            let pod =
                pod.map_err(|reason| format!("connection {number} failed to open: {reason}"))?;
            self.open_connections.push(Connection {
                number,
                backend: pod,
                exemption: None,
                lost_backend: false,
            });
        }
        Ok(())
    }

    /// Forgets `count` random connections without sending a FIN or RST.
    pub(crate) fn abandon_random(&mut self, rng: &mut Rng, count: usize) {
        for _ in 0..count.min(self.open_connections.len()) {
            let connection = self
                .open_connections
                .swap_remove(rng.next_below(self.open_connections.len()));
            self.record_outcome(&connection);
        }
    }

    fn record_outcome(&mut self, connection: &Connection) {
        match connection.exemption {
            None => self.preserved_count += 1,
            Some(exemption) => {
                let (total, broken) = self.exempt_counts.entry(exemption).or_default();
                *total += 1;
                *broken += u64::from(connection.lost_backend);
            }
        }
    }

    /// Exempts the connections whose backend is no longer an endpoint.
    pub(crate) fn exempt_removed_backends(&mut self, lan: &Lan) {
        for connection in &mut self.open_connections {
            if !lan.has_endpoint(connection.backend) {
                connection
                    .exemption
                    .get_or_insert(Exemption::BackendRemoved);
            }
        }
    }

    /// Sends a packet on about 95 % of the connections and checks that each reaches the same
    /// backend as its SYN did. If the drain window ends after this round, the connections that sent
    /// nothing become exempt.
    pub(crate) fn send_and_check_backends(
        &mut self,
        lan: &mut Lan,
        rng: &mut Rng,
        window_ends: bool,
    ) -> Result<(), String> {
        for connection in &mut self.open_connections {
            if rng.one_in(20) {
                if window_ends {
                    connection
                        .exemption
                        .get_or_insert(Exemption::IdleForDrainWindow);
                }
                continue;
            }
            self.packets_sent += 1;
            let delivered_to =
                lan.deliver_request(&mut build_request_frame(connection.number, false));
            if delivered_to.as_ref() != Ok(&connection.backend) {
                if connection.exemption.is_none() {
                    let (number, pod) = (connection.number, connection.backend);
                    let flow_entries = lan.describe_flow_entries(client_address(number));
                    return Err(format!(
                        "connection {number} moved from backend {pod} to {delivered_to:?}; {flow_entries}"
                    ));
                }
                connection.lost_backend = true;
                continue;
            }
            if connection.number % 16 == 0
                && let Some(source) = lan
                    .reply_source_after_egress(connection.backend, &build_reply_frame(connection))
            {
                self.replies_checked += 1;
                let expected = SocketAddr::new(VIP.into(), PORT);
                if source != expected && connection.exemption.is_none() {
                    return Err(format!(
                        "a reply on connection {} has source {source} instead of the VIP",
                        connection.number
                    ));
                }
            }
        }
        Ok(())
    }

    pub(crate) fn print_summary(&mut self) {
        for connection in std::mem::take(&mut self.open_connections) {
            self.record_outcome(&connection);
        }
        let Self {
            packets_sent,
            replies_checked,
            ..
        } = self;
        println!("{packets_sent} packets, {replies_checked} replies");
        println!(
            "{} connections covered by the guarantee: all kept their backend",
            self.preserved_count
        );
        for (exemption, (total, broken)) in &self.exempt_counts {
            println!("{exemption:?}: {total} connections, {broken} broken");
        }
    }
}

fn client_address(number: u32) -> (Ipv4Addr, u16) {
    let addr = Ipv4Addr::from(0x0a40_0000 + number / 16_384);
    (addr, 1024 + (number % 16_384) as u16)
}

fn build_request_frame(number: u32, is_syn: bool) -> Vec<u8> {
    let (addr, port) = client_address(number);
    let builder = PacketBuilder::ethernet2([0; 6], [0; 6])
        .ipv4(addr.octets(), VIP.octets(), 64)
        .tcp(port, PORT, 1, 1024);
    let builder = if is_syn {
        builder.syn()
    } else {
        builder.ack(1)
    };
    let mut bytes = Vec::with_capacity(64);
    builder
        .write(&mut bytes, &[])
        .expect("cannot build the frame");
    bytes
}

fn build_reply_frame(connection: &Connection) -> Vec<u8> {
    let (addr, port) = client_address(connection.number);
    let std::net::IpAddr::V4(pod) = connection.backend.ip() else {
        return Vec::new();
    };
    let builder = PacketBuilder::ethernet2([2, 0, 0, 0, 0, 1], [2, 0, 0, 0, 9, 9])
        .ipv4(pod.octets(), addr.octets(), 64)
        .tcp(connection.backend.port(), port, 1, 1024)
        .ack(1);
    let mut bytes = Vec::with_capacity(64);
    builder
        .write(&mut bytes, &[])
        .expect("cannot build the frame");
    bytes
}
