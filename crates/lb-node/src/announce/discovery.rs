//! What claiming an address on a link takes beside answering for it, whatever the
//! protocol: ARP (RFC 826) does it for IPv4, neighbour discovery (RFC 4861) for IPv6.
//!
//! Pure: whole Ethernet frames in, whole Ethernet frames out. Sockets, timing and what is
//! claimed belong to [`super::speaker`].

use std::net::IpAddr;

use etherparse::EtherType;
use socket2::SockFilter;

use super::{SkipReason, arp, ndp};
use crate::net::{Link, Mac};

/// A protocol that finds the station behind an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Protocol {
    Arp,
    Ndp,
}

impl Protocol {
    /// The one for an address.
    pub(super) fn of(vip: IpAddr) -> Self {
        match vip {
            IpAddr::V4(_) => Self::Arp,
            IpAddr::V6(_) => Self::Ndp,
        }
    }

    /// What it calls itself in logs.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Arp => "ARP",
            Self::Ndp => "NDP",
        }
    }

    /// The Ethernet type of its frames, in host order, and which frames of that type are its own,
    /// for packet(7); all where it is empty.
    pub(super) fn frames(self) -> (u16, &'static [SockFilter]) {
        match self {
            Self::Arp => (EtherType::ARP.0, &[]),
            Self::Ndp => (EtherType::IPV6.0, &ndp::FILTER),
        }
    }

    /// Why it cannot work on this interface, beyond what holds for all protocols.
    pub(super) fn refuses(self, link: &Link) -> Option<SkipReason> {
        match self {
            _ if link.noarp => Some(SkipReason::NoArp),
            Self::Arp if !link.broadcast => Some(SkipReason::NoBroadcast),
            Self::Ndp if !link.multicast => Some(SkipReason::NoMulticast),
            _ => None,
        }
    }

    /// Reads a frame that an interface with this address has received: the station that speaks, by
    /// what the protocol says and not the Ethernet header, and the address that it says is its own.
    /// `None` for what is none of its frames, malformed, or sent to another station, and for one
    /// that says of no address whose it is.
    pub(super) fn hear(self, own: Mac, frame: &[u8]) -> Option<(Mac, IpAddr)> {
        match self {
            Self::Arp => arp::hear(own, frame).map(|(sender, ip)| (sender, ip.into())),
            Self::Ndp => ndp::hear(own, frame).map(|(sender, ip)| (sender, ip.into())),
        }
    }
}

/// The frame that asks who has the address, from somebody who has none yet.
pub(super) fn probe(own: Mac, vip: IpAddr) -> Vec<u8> {
    match vip {
        IpAddr::V4(vip) => arp::probe(own, vip),
        IpAddr::V6(vip) => ndp::probe(own, vip),
    }
}

/// The frames of one round in which the address is announced, unasked.
pub(super) fn announcement(own: Mac, vip: IpAddr) -> Vec<Vec<u8>> {
    match vip {
        IpAddr::V4(vip) => arp::announcement(own, vip).into(),
        IpAddr::V6(vip) => vec![ndp::announcement(own, vip)],
    }
}

#[cfg(test)]
mod tests;
