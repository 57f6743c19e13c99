//! Adds and removes floating addresses: IP addresses that move between nodes, and are configured on an
//! interface of the node that has them.
//!
//! Each address has a lifetime, so the kernel removes it if the agent stops renewing it. It is marked
//! with [`NARU_PROTOCOL`], by which snapshots and events tell it from the host's own addresses. A kernel
//! without `IFA_PROTO`, such as that of RHEL 9, drops that mark in silence. There the short lifetime and
//! the metric identify the address.

use std::{fs, io, net::IpAddr, time::Duration};

use ipnet::IpNet;
use nix::{errno::Errno, net::if_::if_indextoname};
use rtnetlink::{
    packet_core::{NLM_F_ACK, NLM_F_CREATE, NLM_F_DUMP, NLM_F_REPLACE, NLM_F_REQUEST, Parseable},
    packet_route::{
        AddressFamily, RouteNetlinkMessage,
        address::{AddressAttribute, AddressFlags, AddressMessage, CacheInfo},
    },
    sys::protocols::NETLINK_ROUTE,
};

use super::{
    blocking_request::send_blocking_request,
    ipv4_settings::{Ipv4Setting, write_ipv4_setting},
};

/// Naru's value of `IFA_PROTO` (Linux 5.18), which names the creator of an address, and of its routes. The kernel's own values
/// end at 3.
pub(super) const NARU_PROTOCOL: u8 = 78;
/// The longest lifetime of a floating address, in seconds. A DHCP lease is renewed before so little is left.
const MAX_LIFETIME_SECS: u32 = 60;

/// A floating address: an IP address that Naru adds to an interface of whichever node is elected for it,
/// so that the host itself serves it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct FloatingAddress {
    /// The address and its prefix length. A prefix shorter than the address adds an on-link route.
    pub address: IpNet,
    /// The index of the interface.
    pub ifindex: u32,
}

/// Turns the error for an address or an interface that is gone into a success.
fn ignore_absence(outcome: io::Result<()>) -> io::Result<()> {
    outcome.or_else(|error| match error.raw_os_error().map(Errno::from_raw) {
        Some(Errno::EADDRNOTAVAIL | Errno::ENODEV | Errno::ENXIO) => Ok(()),
        _ => Err(error),
    })
}

impl FloatingAddress {
    /// Returns the floating addresses that are on the interfaces of this network namespace.
    ///
    /// # Errors
    ///
    /// Fails if the kernel rejects the request.
    pub fn list_installed() -> io::Result<Vec<Self>> {
        let request = RouteNetlinkMessage::GetAddress(AddressMessage::default());
        let answers = send_blocking_request(NETLINK_ROUTE, NLM_F_REQUEST | NLM_F_DUMP, request)?;
        let addresses = answers.iter().filter_map(|answer| match answer {
            RouteNetlinkMessage::NewAddress(message) if is_floating(message) => {
                Self::from_message(message)
            }
            _ => None,
        });
        Ok(addresses.collect())
    }

    /// Removes the address. It is not an error if the address or its interface is gone.
    ///
    /// # Errors
    ///
    /// Fails if the kernel rejects the request.
    pub fn remove(self) -> io::Result<()> {
        if !self.would_remove_secondaries() {
            return self.send_removal();
        }
        let promote = |value| {
            let written = write_ipv4_setting(self.ifindex, Ipv4Setting::PromoteSecondaries, value);
            ignore_absence(written)
        };
        // The address must go even if the others go with it. The agent then adds those again.
        let (promoted, removed) = (promote(1), self.send_removal());
        removed.and(promoted).and(promote(0))
    }

    /// Returns whether the kernel would remove the other IPv4 addresses of the subnet together with this one.
    fn would_remove_secondaries(self) -> bool {
        self.address.addr().is_ipv4()
            && if_indextoname(self.ifindex).is_ok_and(|name| {
                let name = name.to_string_lossy();
                let path = format!("/proc/sys/net/ipv4/conf/{name}/promote_secondaries");
                fs::read_to_string(path).is_ok_and(|value| value.trim() == "0")
            })
    }

    fn send_removal(self) -> io::Result<()> {
        let request = RouteNetlinkMessage::DelAddress(self.build_message());
        let outcome = send_blocking_request(NETLINK_ROUTE, NLM_F_REQUEST | NLM_F_ACK, request);
        ignore_absence(outcome.map(drop))
    }

    /// Adds the address for `lifetime`, in whole seconds and at most a minute, or restarts its lifetime.
    ///
    /// # Errors
    ///
    /// Fails if the kernel rejects the address.
    pub fn install(self, lifetime: Duration) -> io::Result<()> {
        let mut message = self.build_message();
        let mut lifetimes = CacheInfo::default();
        lifetimes.ifa_valid = lifetime.as_secs().min(MAX_LIFETIME_SECS.into()) as u32;
        let mut address_flags = AddressFlags::empty();
        match self.address {
            IpNet::V4(_) => lifetimes.ifa_preferred = lifetimes.ifa_valid,
            // The preferred lifetime stays 0, so that the host's own connections do not take the
            // address as their source (RFC 6724, rule 3). The agent has done the conflict detection.
            IpNet::V6(_) => address_flags |= AddressFlags::Nodad,
        }
        if self.address.prefix_len() == self.address.max_prefix_len() {
            address_flags |= AddressFlags::Noprefixroute;
        }
        message.attributes.extend([
            AddressAttribute::CacheInfo(lifetimes),
            AddressAttribute::Flags(address_flags),
            AddressAttribute::Protocol(NARU_PROTOCOL.into()),
            build_metric_mark(message.header.family),
        ]);
        let flags = NLM_F_REQUEST | NLM_F_ACK | NLM_F_CREATE | NLM_F_REPLACE;
        let request = RouteNetlinkMessage::NewAddress(message);
        send_blocking_request(NETLINK_ROUTE, flags, request).map(drop)
    }

    fn build_message(self) -> AddressMessage {
        let ip = self.address.addr();
        let mut message = AddressMessage::default();
        message.header.family = match ip {
            IpAddr::V4(_) => AddressFamily::Inet,
            IpAddr::V6(_) => AddressFamily::Inet6,
        };
        message.header.prefix_len = self.address.prefix_len();
        message.header.index = self.ifindex;
        message.attributes = vec![AddressAttribute::Local(ip), AddressAttribute::Address(ip)];
        message
    }

    fn from_message(message: &AddressMessage) -> Option<Self> {
        let mut attributes = message.attributes.iter();
        let ip = attributes.find_map(|attribute| match attribute {
            AddressAttribute::Address(ip) => Some(*ip),
            _ => None,
        })?;
        Some(Self {
            address: IpNet::new(ip, message.header.prefix_len).ok()?,
            ifindex: message.header.index,
        })
    }
}

/// Returns the metric that marks a floating address. It leaves the on-link route at the rank that the default
/// gives it: IPv6 has the default 256, and IPv4 has 0, which the kernel would not report.
const fn build_metric_mark(family: AddressFamily) -> AddressAttribute {
    AddressAttribute::RoutePriority(match family {
        AddressFamily::Inet6 => 256,
        _ => 1,
    })
}

/// Returns whether Naru has added the address in `message`.
pub(super) fn is_floating(message: &AddressMessage) -> bool {
    let attributes = &message.attributes;
    let expires_soon = attributes.iter().any(|attribute| {
        matches!(attribute, AddressAttribute::CacheInfo(lifetimes) if lifetimes.ifa_valid <= MAX_LIFETIME_SECS)
    });
    attributes.contains(&AddressAttribute::Protocol(NARU_PROTOCOL.into()))
        || expires_soon && attributes.contains(&build_metric_mark(message.header.family))
}

/// Returns whether Naru has added the address in the unparsed payload of an address message.
pub(super) fn is_floating_address_payload(payload: &[u8]) -> bool {
    AddressMessage::parse(payload).is_ok_and(|message| is_floating(&message))
}
