//! The routing that takes the firewall's questions for a virtual IP to INPUT, see [`lb_common::firewall`].
//!
//! ```text
//! IPv4   local VIP tos 0x1c dev lo table local
//! IPv6   local VIP dev lo table 20034              and the rule `tos 0x1c lookup 20034`
//! ```
//!
//! No other packet is routed differently, so the address stays remote for ARP, for the host's own clients and for the
//! check of martians, whichever node owns it.
//!
//! Two things read the IPv4 table `local` past all rules, and without a type of service: a filter's test of the address
//! type, as in ufw, and the check of the source of a REJECT's ICMP error. On a host with such rules, an address gets
//! a *hidden route* too, which the host's own rule keeps from every real lookup:
//!
//! ```text
//! local VIP dev naru-hidden table local            and the rule `lookup local suppress_ifgroup 20034`
//! ```
//!
//! The routes of two agents on one host differ in their metric. They share the rules, which stay while either needs them.

mod routes;
mod rules;

use std::{collections::BTreeSet, io, net::IpAddr};

use lb_common::firewall::{Asker, QUESTION_TOS};
use nix::net::if_::if_nametoindex;
use rtnetlink::{
    LinkUnspec, LinkVeth,
    packet_core::{NLM_F_ACK, NLM_F_CREATE, NLM_F_DUMP, NLM_F_EXCL, NLM_F_REQUEST},
    packet_route::{
        AddressFamily, RouteNetlinkMessage,
        link::{InfoData, InfoVeth},
        rule::RuleMessage,
    },
    sys::protocols::NETLINK_ROUTE,
};

use self::routes::OwnRoute;
use super::{
    blocking_request::send_blocking_request, route::RouteKind, route_lookup::look_up_route_with_tos,
};

/// The veth pair whose first end has the hidden routes. It stays down, because only its group matters. Not every kernel
/// has dummy devices.
const HIDING_VETH: [&str; 2] = ["naru-hidden", "naru-hidden1"];

/// The virtual IPs that the host must route for questions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct QuestionRoutes {
    /// The agent that asks.
    pub asker: Asker,
    /// The addresses whose questions must reach INPUT.
    pub vips: BTreeSet<IpAddr>,
    /// Whether the IPv4 addresses need hidden routes too.
    pub needs_hidden_routes: bool,
}

impl QuestionRoutes {
    /// Gives the host these routes and their rules, and removes all others that this agent has added for questions.
    ///
    /// # Errors
    ///
    /// Fails with [`io::ErrorKind::Unsupported`] if the kernel or the host's rules cannot hold them.
    pub fn sync_routes_and_rules(&self) -> io::Result<()> {
        self.for_each_family(Self::sync_family)
    }

    /// Gives the rules their places again, after the host's have changed. Unlike the routes, they are cheap to list on
    /// a router with a full table.
    ///
    /// # Errors
    ///
    /// Fails as [`Self::sync_routes_and_rules`] does.
    pub fn sync_rules(&self) -> io::Result<()> {
        self.for_each_family(Self::sync_rules_of_family)
    }

    fn for_each_family(&self, sync: fn(&Self, AddressFamily) -> io::Result<()>) -> io::Result<()> {
        let [ipv4, ipv6] =
            [AddressFamily::Inet, AddressFamily::Inet6].map(|family| sync(self, family));
        ipv4.and(ipv6)
    }

    /// Hides a route before it is added and until it is gone, so that no real lookup ever finds it.
    fn sync_family(&self, family: AddressFamily) -> io::Result<()> {
        let is_ipv4 = family == AddressFamily::Inet;
        let vips = self
            .vips
            .iter()
            .copied()
            .filter(|vip| vip.is_ipv4() == is_ipv4);
        let mut wanted = OwnRoute::list_for_questions(self.asker, vips.clone());
        if is_ipv4 && self.needs_rule(family) {
            edit_rules(family, rules::hide_routes)?;
            wanted.extend(OwnRoute::list_hidden(
                self.asker,
                vips,
                ensure_hiding_veth()?,
            ));
        }
        let mut installed = OwnRoute::list_installed(family)?;
        installed.retain(|route| route.find_asker() == self.asker);
        for route in wanted.difference(&installed) {
            route.add()?;
        }
        for route in installed.difference(&wanted) {
            route.delete()?;
        }
        self.sync_rules_of_family(family)?;
        match if_nametoindex(HIDING_VETH[0]) {
            Ok(index)
                if is_ipv4
                    && !self.needs_rule(family)
                    && !self.does_other_agent_need_rule(family)? =>
            {
                let link = LinkUnspec::new_with_index(index).build();
                send_change(RouteNetlinkMessage::DelLink(link), 0)
            }
            _ => Ok(()),
        }
    }

    fn sync_rules_of_family(&self, family: AddressFamily) -> io::Result<()> {
        edit_rules(family, |current| {
            let of_host = rules::restore_rules_of_host(current);
            let is_needed = self.needs_rule(family)
                || of_host != current && self.does_other_agent_need_rule(family)?;
            match (is_needed, family) {
                (false, _) => Ok(of_host),
                (true, AddressFamily::Inet) => rules::hide_routes(&of_host),
                (true, _) => rules::insert_question_rule(&of_host),
            }
        })
    }

    fn does_other_agent_need_rule(&self, family: AddressFamily) -> io::Result<bool> {
        let installed = OwnRoute::list_installed(family)?;
        Ok((installed.iter()).any(|route| route.find_asker() != self.asker && route.needs_rule()))
    }

    fn needs_rule(&self, family: AddressFamily) -> bool {
        match family {
            AddressFamily::Inet => {
                self.needs_hidden_routes && self.vips.iter().any(IpAddr::is_ipv4)
            }
            _ => self.vips.iter().any(IpAddr::is_ipv6),
        }
    }
}

/// Asks the kernel whether it takes a question for `vip` to INPUT. `client` is its source, with the index of the
/// interface on which it arrives.
///
/// # Errors
///
/// Fails if the kernel cannot be asked.
pub fn is_question_delivered(vip: IpAddr, client: Option<(IpAddr, u32)>) -> io::Result<bool> {
    let (source, ingress) = client.unzip();
    Ok(look_up_route_with_tos(source, vip, ingress, QUESTION_TOS)?.kind == RouteKind::Local)
}

/// Returns the index of the interface for the hidden routes, which it creates if necessary.
fn ensure_hiding_veth() -> io::Result<u32> {
    let [name, peer] = HIDING_VETH;
    if if_nametoindex(name).is_err() {
        // Without ARP, a DHCP client that takes every interface gives them no link-local address and route.
        let peer_end = LinkUnspec::new_with_name(peer).arp(false).build();
        let pair = LinkVeth::new(name, peer)
            .arp(false)
            .link_group(rules::HIDING_GROUP);
        let pair = pair.set_info_data(InfoData::Veth(InfoVeth::Peer(peer_end)));
        let request = RouteNetlinkMessage::NewLink(pair.build());
        send_change(request, NLM_F_CREATE | NLM_F_EXCL)?;
    }
    Ok(if_nametoindex(name)?)
}

/// Replaces the rules of `family` by those that `edit` makes of them.
fn edit_rules(
    family: AddressFamily,
    edit: impl FnOnce(&[RuleMessage]) -> io::Result<Vec<RuleMessage>>,
) -> io::Result<()> {
    let mut request = RuleMessage::default();
    request.header.family = family;
    let request = RouteNetlinkMessage::GetRule(request);
    let answers = send_blocking_request(NETLINK_ROUTE, NLM_F_REQUEST | NLM_F_DUMP, request)?;
    let current = Vec::from_iter(answers.into_iter().filter_map(|answer| match answer {
        RouteNetlinkMessage::NewRule(rule) if rule.header.family == family => {
            Some(rules::normalise(rule))
        }
        _ => None,
    }));
    let changes = rules::plan_changes(&current, &edit(&current)?);
    for rule in changes.additions {
        send_change(RouteNetlinkMessage::NewRule(rule), NLM_F_CREATE)?;
    }
    for rule in changes.deletions {
        send_change(RouteNetlinkMessage::DelRule(rule), 0)?;
    }
    Ok(())
}

fn send_change(request: RouteNetlinkMessage, flags: u16) -> io::Result<()> {
    send_blocking_request(NETLINK_ROUTE, NLM_F_REQUEST | NLM_F_ACK | flags, request).map(drop)
}
