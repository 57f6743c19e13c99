//! A DHCP client for addresses that no interface has.
//!
//! Every message is a broadcast, and a lease is extended as after a reboot (RFC 2131, section 3.2). So
//! an exchange needs no state, and any node can go on with a lease that another one got.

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
/// Seconds to wait after each attempt. A server may test an address for 3 s before it offers it.
const WAITS: [u64; 2] = [4, 4];
/// Seconds after which a request has failed.
pub const PATIENCE: u64 = WAITS[0] + WAITS[1];
/// The longest label of DNS.
const LABEL: usize = 63;

/// UDP to the client's port, so that no other packet is copied.
const FILTER: [SockFilter; 7] = [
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

/// An address that a server has granted.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize,
)]
pub struct Grant {
    /// The address.
    pub address: Ipv4Addr,
    /// The server.
    pub server: Ipv4Addr,
    /// How long it is valid.
    pub seconds: u32,
    /// Seconds until it is to be extended.
    pub renewal: u32,
}

/// Why there is no grant.
#[derive(Debug, thiserror::Error)]
pub enum DhcpError {
    /// No answer.
    #[error("no DHCP server answers; check that one runs and has free addresses")]
    Silent,
    /// DHCPNAK.
    #[error("the DHCP server refuses {0}; Naru asks for another address")]
    Refused(Ipv4Addr),
    /// The only offers were of no use.
    #[error(
        "the DHCP server offers {0}, which is not in the pool; write the server's range into \
         spec.addresses"
    )]
    Unfit(Ipv4Addr),
    /// The interface does not work.
    #[error("{0}; DHCP needs an Ethernet interface that is up")]
    Link(#[from] io::Error),
}

/// One client on one interface.
pub struct Client {
    socket: LinkSocket,
    /// The interface's address, which frames come from.
    source: Mac,
    mac: Mac,
    host: String,
}

/// The hardware address and client id that servers know a client by, the same on every node. Many
/// servers tell clients apart by their hardware address alone.
pub fn mac_of(name: &str) -> Mac {
    let [a, b, c, d, e, ..] = bytes_hash(name.as_bytes(), 0).to_be_bytes();
    // Locally administered.
    Mac([2, a, b, c, d, e])
}

impl Client {
    /// The client of this name. Needs CAP_NET_RAW.
    pub fn open(name: &str, link: &Link) -> Result<Self, DhcpError> {
        let host = name.replace(|it: char| !it.is_ascii_alphanumeric(), "-");
        Ok(Self {
            socket: LinkSocket::open(&link.name, link.index, (EtherType::IPV4.0, &FILTER))?,
            source: link.mac.ok_or(io::Error::other("no hardware address"))?,
            mac: mac_of(name),
            host: host[..host.len().min(LABEL)].trim_matches('-').to_owned(),
        })
    }

    /// Gets an address that `fits`: the `wish`, if the server agrees.
    pub async fn acquire(
        &self,
        wish: Option<Ipv4Addr>,
        fits: impl Fn(Ipv4Addr) -> bool,
    ) -> Result<Grant, DhcpError> {
        let discover = self.message(DISCOVER, wish, None);
        let mut failure = DhcpError::Silent;
        let offer = self.exchange(&discover, |reply| {
            let offer = (reply.kind == OFFER).then_some(reply)?;
            failure = DhcpError::Unfit(offer.address);
            fits(offer.address).then_some(offer)
        });
        let offer = offer.await?.ok_or(failure)?;
        let request = Request {
            transaction: discover.transaction,
            ..self.message(REQUEST, Some(offer.address), offer.server)
        };
        self.request(&request, offer.address).await
    }

    /// Extends the lease of an address.
    pub async fn extend(&self, address: Ipv4Addr) -> Result<Grant, DhcpError> {
        let request = self.message(REQUEST, Some(address), None);
        self.request(&request, address).await
    }

    /// Gives an address back, and says whether another host uses it. Servers do not answer that.
    pub fn give_back(&self, grant: &Grant, in_use: bool) -> Result<(), DhcpError> {
        let kind = if in_use { DECLINE } else { RELEASE };
        Ok(self.send(&self.message(kind, Some(grant.address), Some(grant.server)))?)
    }

    async fn request(&self, request: &Request<'_>, address: Ipv4Addr) -> Result<Grant, DhcpError> {
        let answer = self.exchange(request, |reply| match reply.kind {
            NAK => Some(Err(DhcpError::Refused(address))),
            ACK if reply.address == address => {
                let seconds = reply.seconds?;
                Some(Ok(Grant {
                    address,
                    server: reply.server?,
                    seconds,
                    renewal: reply.renewal.unwrap_or(seconds).min(seconds / 2),
                }))
            }
            _ => None,
        });
        answer.await?.ok_or(DhcpError::Silent)?
    }

    fn message(
        &self,
        kind: u8,
        address: Option<Ipv4Addr>,
        server: Option<Ipv4Addr>,
    ) -> Request<'_> {
        Request {
            kind,
            transaction: RandomState::new().hash_one(self.mac) as u32,
            mac: self.mac.0,
            host: &self.host,
            address,
            server,
        }
    }

    /// Sends a request until `take` takes a reply.
    async fn exchange<T>(
        &self,
        request: &Request<'_>,
        mut take: impl FnMut(Reply) -> Option<T>,
    ) -> io::Result<Option<T>> {
        let mut frame = [0; 1518];
        for wait in WAITS {
            self.send(request)?;
            let listen = async {
                loop {
                    let length = self.socket.receive(&mut frame).await?;
                    if let Ok(packet) = SlicedPacket::from_ethernet(&frame[..length])
                        && let Some(TransportSlice::Udp(udp)) = packet.transport
                        && let Some(taken) = request.reply(udp.payload()).and_then(&mut take)
                    {
                        return Ok(Some(taken));
                    }
                }
            };
            if let Ok(outcome) = timeout(Duration::from_secs(wait), listen).await {
                return outcome;
            }
        }
        Ok(None)
    }

    fn send(&self, request: &Request<'_>) -> io::Result<()> {
        let mut frame = Vec::new();
        PacketBuilder::ethernet2(self.source.0, Mac::BROADCAST.0)
            .ipv4([0; 4], Ipv4Addr::BROADCAST.octets(), 64)
            .udp(CLIENT_PORT, SERVER_PORT)
            .write(&mut frame, &request.bytes())
            .map_err(io::Error::other)?;
        self.socket.send(&frame)
    }
}
