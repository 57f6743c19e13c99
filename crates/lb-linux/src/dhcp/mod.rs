//! A DHCP client for VIPs, which are not configured on any interface.
//!
//! An exchange needs no other state than the lease, so any node can extend a lease that another
//! node acquired.

mod error;
mod exchange;
mod lease;
mod message;

use std::{
    hash::{BuildHasher, RandomState},
    io,
    net::{Ipv4Addr, SocketAddrV4},
    time::Instant,
};

use etherparse::{EtherType, IpNumber, NetSlice, PacketBuilder, SlicedPacket, TransportSlice};
use lb_model::{GrantedLease, Mac, derive_client_mac};
use nix::libc::{ETH_P_ALL, IPPROTO_RAW};
use socket2::{Domain, SockFilter, Socket, Type};
use tokio::time::timeout_at;

pub use self::{
    error::DhcpError,
    exchange::{ExchangeOutcome, LeaseGoal, LeaseGrant},
    lease::LeaseTimers,
    message::Reply,
};
use self::{
    exchange::{Action, Exchange},
    message::{DECLINE, RELEASE, Request},
};
use crate::{announce::LinkSocket, net::Link};

const SERVER_PORT: u16 = 67;
const CLIENT_PORT: u16 = 68;
const TTL: u8 = 64;
/// The maximum length of a DNS label, which limits the host name option.
const MAX_DNS_LABEL_LEN: usize = 63;

/// A socket filter that accepts only UDP packets to the DHCP client port, so that no other packet
/// is copied to userspace.
const CLIENT_PORT_FILTER: [SockFilter; 9] = [
    // ldh [12]; jeq #0x800, else reject
    SockFilter::new(0x28, 0, 0, 12),
    SockFilter::new(0x15, 0, 5, EtherType::IPV4.0 as u32),
    // ldb [23]; jeq #17, else reject
    SockFilter::new(0x30, 0, 0, 23),
    SockFilter::new(0x15, 0, 3, IpNumber::UDP.0 as u32),
    // ldxb 4*([14]&0xf); ldh [x+16]; jeq #68
    SockFilter::new(0xb1, 0, 0, 14),
    SockFilter::new(0x48, 0, 0, 16),
    SockFilter::new(0x15, 1, 0, CLIENT_PORT as u32),
    // reject, accept
    SockFilter::new(0x06, 0, 0, 0),
    SockFilter::new(0x06, 0, 0, u32::MAX),
];

/// One DHCP client identity on one interface.
pub struct DhcpClient {
    socket: LinkSocket,
    interface_name: String,
    /// The interface's MAC address, used as the Ethernet source address.
    interface_mac: Mac,
    client_mac: Mac,
    host_name: String,
}

impl DhcpClient {
    /// Opens the DHCP client called `name` on `link`. Needs CAP_NET_RAW.
    pub fn open_on_link(name: &str, link: &Link) -> Result<Self, DhcpError> {
        let host = name.replace(|character: char| !character.is_ascii_alphanumeric(), "-");
        Ok(Self {
            // A socket for all protocols gets frames before TC ingress, which drops a unicast reply
            // to the VIP.
            socket: LinkSocket::open(
                &link.name,
                link.index,
                (ETH_P_ALL as u16, &CLIENT_PORT_FILTER),
            )?,
            interface_name: link.name.clone(),
            interface_mac: link.mac.ok_or(io::Error::other("no hardware address"))?,
            client_mac: derive_client_mac(name),
            host_name: host[..host.len().min(MAX_DNS_LABEL_LEN)]
                .trim_matches('-')
                .to_owned(),
        })
    }

    /// Acquires or extends a lease. A new address must satisfy `is_acceptable`.
    pub async fn run_exchange(
        &self,
        goal: LeaseGoal,
        is_acceptable: impl Fn(Ipv4Addr) -> bool,
    ) -> ExchangeOutcome {
        let mut exchange = Exchange::new(
            self.start_transaction(),
            goal,
            is_acceptable,
            Instant::now(),
        );
        let mut frame = [0; 1518];
        loop {
            match exchange.next_action(Instant::now(), random_number()) {
                Action::Send(request, server) => self.send_request(&request, server)?,
                Action::Receive(until) => {
                    let received = timeout_at(until.into(), self.socket.receive(&mut frame)).await;
                    if let Ok(length) = received
                        && let Ok(packet) = SlicedPacket::from_ethernet(&frame[..length?])
                        && let Some(NetSlice::Ipv4(ip)) = packet.net
                        && let Some(TransportSlice::Udp(udp)) = packet.transport
                    {
                        let sender = ip.header().source_addr();
                        exchange.handle_reply(udp.payload(), sender, Instant::now());
                    }
                }
                Action::Finish(outcome) => return outcome,
            }
        }
    }

    /// Gives up a lease: sends DHCPDECLINE if another host uses the address (`in_use`), and
    /// DHCPRELEASE otherwise. Servers reply to neither.
    pub fn release_or_decline(&self, lease: &GrantedLease, in_use: bool) -> Result<(), DhcpError> {
        let request = Request {
            message_type: if in_use { DECLINE } else { RELEASE },
            requested_address: in_use.then_some(lease.address),
            client_address: (!in_use).then_some(lease.address),
            server: Some(lease.server),
            ..self.start_transaction()
        };
        Ok(self.send_request(&request, (!in_use).then_some(lease.server))?)
    }

    fn start_transaction(&self) -> Request<'_> {
        Request::new(self.client_mac.0, &self.host_name, random_number())
    }

    /// Sends a message to `server`, or broadcasts it.
    fn send_request(&self, request: &Request<'_>, server: Option<Ipv4Addr>) -> io::Result<()> {
        let source = request.client_address.unwrap_or(Ipv4Addr::UNSPECIFIED);
        let destination = server.unwrap_or(Ipv4Addr::BROADCAST);
        let mut packet = Vec::new();
        PacketBuilder::ipv4(source.octets(), destination.octets(), TTL)
            .udp(CLIENT_PORT, SERVER_PORT)
            .write(&mut packet, &request.to_bytes())
            .map_err(io::Error::other)?;
        if server.is_none() {
            let (to, from) = (Mac::BROADCAST.0, self.interface_mac.0);
            let frame = [&to[..], &from, &EtherType::IPV4.0.to_be_bytes(), &packet];
            return self.socket.send(&frame.concat());
        }
        // The kernel finds the next hop, which is a router if the server is behind a relay.
        let socket = Socket::new(Domain::IPV4, Type::RAW, Some(IPPROTO_RAW.into()))?;
        socket.bind_device(Some(self.interface_name.as_bytes()))?;
        let sent = socket.send_to(&packet, &SocketAddrV4::new(destination, 0).into());
        sent.map(drop)
    }
}

fn random_number() -> u32 {
    RandomState::new().hash_one(()) as u32
}
