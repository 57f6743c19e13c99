//! A DHCP client for VIPs, which are not configured on any interface.
//!
//! Every message is broadcast, and a lease is renewed as in the INIT-REBOOT state (RFC 2131,
//! section 3.2). An exchange therefore needs no stored state, and any node can renew a lease that
//! another node acquired.

mod message;

use std::{
    hash::{BuildHasher, RandomState},
    io,
    net::Ipv4Addr,
    time::Duration,
};

use etherparse::{EtherType, IpNumber, PacketBuilder, SlicedPacket, TransportSlice};
use lb_common::hash::bytes_hash;
use socket2::SockFilter;
use tokio::time::timeout;

use self::message::{ACK, DECLINE, DISCOVER, NAK, OFFER, RELEASE, REQUEST, Reply, Request};
use crate::{
    announce::LinkSocket,
    net::{Link, Mac},
};

const SERVER_PORT: u16 = 67;
const CLIENT_PORT: u16 = 68;
/// The time to wait for a reply after each attempt, in seconds. A server may probe an address for 3
/// s before it offers it.
const ATTEMPT_TIMEOUTS_SECS: [u64; 2] = [4, 4];
/// The total time after which an unanswered request fails, in seconds.
pub const REQUEST_TIMEOUT_SECS: u64 = ATTEMPT_TIMEOUTS_SECS[0] + ATTEMPT_TIMEOUTS_SECS[1];
/// The maximum length of a DNS label, which limits the host name option.
const MAX_DNS_LABEL_LEN: usize = 63;

/// A socket filter that accepts only UDP packets to the DHCP client port, so that no other packet
/// is copied to userspace.
const CLIENT_PORT_FILTER: [SockFilter; 7] = [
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

/// A lease that a DHCP server has granted.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize,
)]
pub struct GrantedLease {
    /// The leased address.
    pub address: Ipv4Addr,
    /// The address of the DHCP server that granted the lease.
    pub server: Ipv4Addr,
    /// The lease time, in seconds.
    #[serde(rename = "seconds")]
    pub lease_secs: u32,
    /// The time until the lease should be renewed (T1), in seconds.
    #[serde(rename = "renewal")]
    pub renew_after_secs: u32,
}

/// The reason why a lease could not be acquired or renewed.
#[derive(Debug, thiserror::Error)]
pub enum DhcpError {
    /// No server replied in time.
    #[error("no DHCP server answers; check that one runs and has free addresses")]
    Timeout,
    /// The server refused the requested address with a DHCPNAK.
    #[error("the DHCP server refuses {0}; Naru asks for another address")]
    Refused(Ipv4Addr),
    /// The server offered only addresses outside the pool.
    #[error(
        "the DHCP server offers {0}, which is not in the pool; write the server's range into \
         spec.addresses"
    )]
    OfferOutsidePool(Ipv4Addr),
    /// Sending or receiving on the interface failed.
    #[error("{0}; DHCP needs an Ethernet interface that is up")]
    Link(#[from] io::Error),
}

/// One DHCP client identity on one interface.
pub struct DhcpClient {
    socket: LinkSocket,
    /// The interface's MAC address, used as the Ethernet source address.
    interface_mac: Mac,
    client_mac: Mac,
    host_name: String,
}

/// Derives the client's hardware address and client ID from its name, so that they are the same on
/// every node. Many servers identify clients by the hardware address alone.
pub fn derive_client_mac(name: &str) -> Mac {
    let [a, b, c, d, e, ..] = bytes_hash(name.as_bytes(), 0).to_be_bytes();
    // The first byte marks the address as locally administered.
    Mac([2, a, b, c, d, e])
}

impl DhcpClient {
    /// Opens the DHCP client called `name` on `link`. Needs CAP_NET_RAW.
    pub fn open(name: &str, link: &Link) -> Result<Self, DhcpError> {
        let host = name.replace(|character: char| !character.is_ascii_alphanumeric(), "-");
        Ok(Self {
            socket: LinkSocket::open(
                &link.name,
                link.index,
                (EtherType::IPV4.0, &CLIENT_PORT_FILTER),
            )?,
            interface_mac: link.mac.ok_or(io::Error::other("no hardware address"))?,
            client_mac: derive_client_mac(name),
            host_name: host[..host.len().min(MAX_DNS_LABEL_LEN)]
                .trim_matches('-')
                .to_owned(),
        })
    }

    /// Acquires a lease for an address that satisfies `is_acceptable`. Requests `preferred`, but
    /// the server may offer another address.
    pub async fn acquire(
        &self,
        preferred: Option<Ipv4Addr>,
        is_acceptable: impl Fn(Ipv4Addr) -> bool,
    ) -> Result<GrantedLease, DhcpError> {
        let discover = self.build_request(DISCOVER, preferred, None);
        let mut failure = DhcpError::Timeout;
        let offer = self.send_and_await_reply(&discover, |reply| {
            let offer = (reply.message_type == OFFER).then_some(reply)?;
            failure = DhcpError::OfferOutsidePool(offer.offered_address);
            is_acceptable(offer.offered_address).then_some(offer)
        });
        let offer = offer.await?.ok_or(failure)?;
        let request = Request {
            transaction_id: discover.transaction_id,
            ..self.build_request(REQUEST, Some(offer.offered_address), offer.server)
        };
        self.request_lease(&request, offer.offered_address).await
    }

    /// Renews the lease of `address`.
    pub async fn renew(&self, address: Ipv4Addr) -> Result<GrantedLease, DhcpError> {
        let request = self.build_request(REQUEST, Some(address), None);
        self.request_lease(&request, address).await
    }

    /// Gives up a lease: sends DHCPDECLINE if another host uses the address (`in_use`), and
    /// DHCPRELEASE otherwise. Servers reply to neither.
    pub fn release_or_decline(&self, lease: &GrantedLease, in_use: bool) -> Result<(), DhcpError> {
        let kind = if in_use { DECLINE } else { RELEASE };
        Ok(self.send(&self.build_request(kind, Some(lease.address), Some(lease.server)))?)
    }

    async fn request_lease(
        &self,
        request: &Request<'_>,
        address: Ipv4Addr,
    ) -> Result<GrantedLease, DhcpError> {
        let answer = self.send_and_await_reply(request, |reply| match reply.message_type {
            NAK => Some(Err(DhcpError::Refused(address))),
            ACK if reply.offered_address == address => {
                let seconds = reply.lease_secs?;
                Some(Ok(GrantedLease {
                    address,
                    server: reply.server?,
                    lease_secs: seconds,
                    renew_after_secs: reply.renew_after_secs.unwrap_or(seconds).min(seconds / 2),
                }))
            }
            _ => None,
        });
        answer.await?.ok_or(DhcpError::Timeout)?
    }

    fn build_request(
        &self,
        kind: u8,
        address: Option<Ipv4Addr>,
        server: Option<Ipv4Addr>,
    ) -> Request<'_> {
        Request {
            message_type: kind,
            transaction_id: RandomState::new().hash_one(self.client_mac) as u32,
            client_mac: self.client_mac.0,
            host_name: &self.host_name,
            requested_address: address,
            server,
        }
    }

    /// Sends `request`, with retries, until `accept` returns a value for a reply. Returns `None` on
    /// timeout.
    async fn send_and_await_reply<T>(
        &self,
        request: &Request<'_>,
        mut accept: impl FnMut(Reply) -> Option<T>,
    ) -> io::Result<Option<T>> {
        let mut frame = [0; 1518];
        for timeout_secs in ATTEMPT_TIMEOUTS_SECS {
            self.send(request)?;
            let listen = async {
                loop {
                    let length = self.socket.receive(&mut frame).await?;
                    if let Ok(packet) = SlicedPacket::from_ethernet(&frame[..length])
                        && let Some(TransportSlice::Udp(udp)) = packet.transport
                        && let Some(accepted) =
                            request.parse_reply(udp.payload()).and_then(&mut accept)
                    {
                        return Ok(Some(accepted));
                    }
                }
            };
            if let Ok(outcome) = timeout(Duration::from_secs(timeout_secs), listen).await {
                return outcome;
            }
        }
        Ok(None)
    }

    fn send(&self, request: &Request<'_>) -> io::Result<()> {
        let mut frame = Vec::new();
        PacketBuilder::ethernet2(self.interface_mac.0, Mac::BROADCAST.0)
            .ipv4([0; 4], Ipv4Addr::BROADCAST.octets(), 64)
            .udp(CLIENT_PORT, SERVER_PORT)
            .write(&mut frame, &request.to_bytes())
            .map_err(io::Error::other)?;
        self.socket.send(&frame)
    }
}
