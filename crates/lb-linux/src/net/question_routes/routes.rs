//! The routes for questions. Each has Naru's protocol, and is added beside those of the host, never in their place.

use std::{collections::BTreeSet, io, net::IpAddr};

use ipnet::IpNet;
use lb_common::{
    firewall::{Asker, HIDDEN_CANARY, QUESTION_TOS},
    internal::LOOPBACK_IFINDEX,
};
use nix::libc::ENOENT;
use rtnetlink::{
    packet_core::{NLM_F_ACK, NLM_F_APPEND, NLM_F_CREATE, NLM_F_REQUEST},
    packet_route::{
        AddressFamily, RouteNetlinkMessage,
        route::{RouteAddress, RouteAttribute, RouteMessage, RouteScope, RouteType},
    },
    sys::protocols::NETLINK_ROUTE,
};

use super::rules::{LOCAL_TABLE, QUESTION_TABLE};
use crate::net::{
    blocking_request::{send_blocking_request, send_filtered_dump},
    floating::NARU_PROTOCOL,
};

/// The table that the kernel's last IPv4 rule looks up.
const DEFAULT_TABLE: u32 = 253;
/// The metric of the routes. The kernel's route for an address of the host has 0, and so comes first.
const METRIC: u32 = 9999;
const METRIC_OF_API_SERVER: u32 = 9998;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct OwnRoute {
    table: u32,
    destination: IpNet,
    tos: u8,
    metric: u32,
    /// The interface of a local route, and `None` for a blackhole.
    interface: Option<u32>,
}

impl OwnRoute {
    /// Returns the routes that take the questions for `vips` to INPUT.
    pub(super) fn list_for_questions(
        asker: Asker,
        vips: impl Iterator<Item = IpAddr>,
    ) -> BTreeSet<Self> {
        let mut routes = BTreeSet::new();
        for vip in vips {
            let route = Self::build(asker, LOCAL_TABLE, vip, Some(LOOPBACK_IFINDEX));
            if vip.is_ipv4() {
                let canary = Self::build(asker, DEFAULT_TABLE, HIDDEN_CANARY.into(), None);
                routes.extend([
                    canary,
                    Self {
                        tos: QUESTION_TOS,
                        ..route
                    },
                ]);
            } else {
                routes.insert(Self {
                    table: QUESTION_TABLE,
                    ..route
                });
            }
        }
        routes
    }

    /// Returns the hidden routes of `vips` and of the canary, which lead to `interface`.
    pub(super) fn list_hidden(
        asker: Asker,
        vips: impl Iterator<Item = IpAddr>,
        interface: u32,
    ) -> impl Iterator<Item = Self> {
        let addresses = vips.chain([HIDDEN_CANARY.into()]);
        addresses.map(move |ip| Self::build(asker, LOCAL_TABLE, ip, Some(interface)))
    }

    pub(super) fn list_installed(family: AddressFamily) -> io::Result<BTreeSet<Self>> {
        let mut routes = BTreeSet::new();
        for table in [LOCAL_TABLE, QUESTION_TABLE, DEFAULT_TABLE] {
            let mut filter = RouteMessage::default();
            filter.header.address_family = family;
            filter.header.protocol = NARU_PROTOCOL.into();
            filter.attributes.push(RouteAttribute::Table(table));
            let request = RouteNetlinkMessage::GetRoute(filter);
            let answers = match send_filtered_dump(NETLINK_ROUTE, request) {
                // The table does not exist.
                Err(error) if error.raw_os_error() == Some(ENOENT) => Vec::new(),
                answers => answers?,
            };
            routes.extend(answers.iter().filter_map(|answer| match answer {
                // A kernel without IPv6 answers with the routes of all families.
                RouteNetlinkMessage::NewRoute(route) if route.header.address_family == family => {
                    Self::parse(table, route)
                }
                _ => None,
            }));
        }
        Ok(routes)
    }

    pub(super) fn add(&self) -> io::Result<()> {
        let flags = NLM_F_REQUEST | NLM_F_ACK | NLM_F_CREATE | NLM_F_APPEND;
        let request = RouteNetlinkMessage::NewRoute(self.encode());
        send_blocking_request(NETLINK_ROUTE, flags, request).map(drop)
    }

    pub(super) fn delete(&self) -> io::Result<()> {
        let request = RouteNetlinkMessage::DelRoute(self.encode());
        send_blocking_request(NETLINK_ROUTE, NLM_F_REQUEST | NLM_F_ACK, request).map(drop)
    }

    pub(super) const fn find_asker(&self) -> Asker {
        Asker::new(self.metric == METRIC_OF_API_SERVER)
    }

    /// Returns whether this is a hidden route, or one for IPv6.
    pub(super) const fn needs_rule(&self) -> bool {
        self.tos == 0 && self.interface.is_some()
    }

    fn build(asker: Asker, table: u32, destination: IpAddr, interface: Option<u32>) -> Self {
        Self {
            table,
            destination: destination.into(),
            tos: 0,
            metric: match asker {
                Asker::Services => METRIC,
                Asker::ApiServer => METRIC_OF_API_SERVER,
            },
            interface,
        }
    }

    fn parse(table: u32, message: &RouteMessage) -> Option<Self> {
        let (mut destination, mut metric, mut interface) = (None, 0, None);
        for attribute in &message.attributes {
            match *attribute {
                RouteAttribute::Destination(RouteAddress::Inet(ip)) => {
                    destination = Some(ip.into());
                }
                RouteAttribute::Destination(RouteAddress::Inet6(ip)) => {
                    destination = Some(ip.into());
                }
                RouteAttribute::Priority(priority) => metric = priority,
                RouteAttribute::Oif(index) => interface = Some(index),
                _ => {}
            }
        }
        let destination =
            IpNet::new(destination?, message.header.destination_prefix_length).ok()?;
        Some(Self {
            table,
            destination,
            tos: message.header.tos,
            metric,
            interface,
        })
    }

    fn encode(&self) -> RouteMessage {
        let mut route = RouteMessage::default();
        let header = &mut route.header;
        header.address_family = match self.destination {
            IpNet::V4(_) => AddressFamily::Inet,
            IpNet::V6(_) => AddressFamily::Inet6,
        };
        header.destination_prefix_length = self.destination.prefix_len();
        (header.tos, header.protocol) = (self.tos, NARU_PROTOCOL.into());
        (header.kind, header.scope) = match self.interface {
            Some(_) => (RouteType::Local, RouteScope::Host),
            None => (RouteType::BlackHole, RouteScope::Universe),
        };
        route.attributes = vec![
            RouteAttribute::Table(self.table),
            RouteAttribute::Destination(self.destination.addr().into()),
            RouteAttribute::Priority(self.metric),
        ];
        route
            .attributes
            .extend(self.interface.map(RouteAttribute::Oif));
        route
    }
}
