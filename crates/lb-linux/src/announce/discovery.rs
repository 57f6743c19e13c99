//! A common interface to ARP (RFC 826) for IPv4 and neighbour discovery (RFC 4861) for IPv6, for
//! probing and announcing addresses.
//!
//! This module only builds and parses Ethernet frames. Sockets, timing and the set of VIPs to announce
//! are handled in [`super::speaker`].

use std::net::IpAddr;

use etherparse::EtherType;
use lb_model::Mac;
use socket2::SockFilter;

use super::{SkipReason, arp, ndp};
use crate::net::Link;

/// A protocol that resolves an IP address to a MAC address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum NeighbourProtocol {
    Arp,
    Ndp,
}

impl NeighbourProtocol {
    /// Returns ARP for an IPv4 address and NDP for an IPv6 address.
    pub(super) fn for_address(vip: IpAddr) -> Self {
        match vip {
            IpAddr::V4(_) => Self::Arp,
            IpAddr::V6(_) => Self::Ndp,
        }
    }

    /// Returns the protocol's name for logs.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Arp => "ARP",
            Self::Ndp => "NDP",
        }
    }

    /// Returns the EtherType (in host byte order) and the socket filter for the protocol's packet
    /// socket. An empty filter accepts all frames of that type.
    pub(super) fn ether_type_and_filter(self) -> (u16, &'static [SockFilter]) {
        match self {
            Self::Arp => (EtherType::ARP.0, &[]),
            Self::Ndp => (EtherType::IPV6.0, &ndp::FILTER),
        }
    }

    /// Returns the EtherType and a socket filter that accepts only replies or advertisements.
    pub(super) fn ether_type_and_reply_filter(self) -> (u16, &'static [SockFilter]) {
        match self {
            Self::Arp => (EtherType::ARP.0, &arp::REPLY_FILTER),
            Self::Ndp => (EtherType::IPV6.0, &ndp::ADVERTISEMENT_FILTER),
        }
    }

    /// Returns the reason why the link's flags rule out this protocol, if they do.
    pub(super) fn unsupported_reason(self, link: &Link) -> Option<SkipReason> {
        match self {
            _ if link.noarp => Some(SkipReason::NoArp),
            Self::Arp if !link.broadcast => Some(SkipReason::NoBroadcast),
            Self::Ndp if !link.multicast => Some(SkipReason::NoMulticast),
            _ => None,
        }
    }

    /// Returns the MAC and IP address that the sender of a frame claims as its own. The MAC address
    /// in the ARP or NDP payload takes precedence over the Ethernet header.
    ///
    /// Returns `None` if the frame belongs to another protocol, is malformed, is unicast to a MAC
    /// address other than `own_mac`, or claims no address.
    pub(super) fn parse_sender(self, own_mac: Mac, frame: &[u8]) -> Option<(Mac, IpAddr)> {
        match self {
            Self::Arp => arp::parse_sender(own_mac, frame).map(|(sender, ip)| (sender, ip.into())),
            Self::Ndp => ndp::parse_sender(own_mac, frame).map(|(sender, ip)| (sender, ip.into())),
        }
    }
}

/// Builds a probe that asks whether any host has `vip`. The probe has no sender IP address.
pub(super) fn build_conflict_probe(own_mac: Mac, vip: IpAddr) -> Vec<u8> {
    match vip {
        IpAddr::V4(vip) => arp::build_probe(own_mac, vip),
        IpAddr::V6(vip) => ndp::build_probe(own_mac, vip),
    }
}

/// Builds an ARP request or neighbour solicitation from `source` that asks for the MAC address of
/// `target`. Returns an empty frame if the two addresses are of different families.
pub(super) fn build_resolution_request(own_mac: Mac, source: IpAddr, target: IpAddr) -> Vec<u8> {
    match (source, target) {
        (IpAddr::V4(source), IpAddr::V4(target)) => arp::build_request(own_mac, source, target),
        (IpAddr::V6(source), IpAddr::V6(target)) => {
            ndp::build_solicitation(own_mac, source, target)
        }
        _ => Vec::new(),
    }
}

/// Builds the frames that announce a VIP once: gratuitous ARP for IPv4, or an unsolicited neighbour
/// advertisement for IPv6, which says whether the sender `is_router`.
pub(super) fn build_announcement(own_mac: Mac, vip: IpAddr, is_router: bool) -> Vec<Vec<u8>> {
    match vip {
        IpAddr::V4(vip) => arp::build_announcement(own_mac, vip).into(),
        IpAddr::V6(vip) => vec![ndp::build_announcement(own_mac, vip, is_router)],
    }
}

#[cfg(test)]
mod tests;
