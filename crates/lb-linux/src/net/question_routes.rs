//! The routes and rules that take the firewall's questions for a virtual IP to INPUT, see [`lb_common::firewall`].
//!
//! ```text
//! 0: from all to VIP goto 1               only for IPv4
//! 0: from all lookup local                has `local VIP`, only for IPv4
//! 1: from all tos 0x1c lookup 20034       has `local VIP`
//! ```
//!
//! No other packet is routed differently, so the address stays remote for ARP, for the host's own clients and for the
//! check of martians, whichever node owns it.
//!
//! Two things read the IPv4 table `local` past all rules: ufw's `-m addrtype`, which drops packets for other addresses,
//! and the check of the source of a REJECT's ICMP error. An IPv4 address therefore has a route there too, and a rule
//! that hides it from every real lookup.

use std::{collections::BTreeSet, io, net::IpAddr};

use ipnet::IpNet;
use lb_common::{firewall::QUESTION_TOS, internal::LOOPBACK_IFINDEX};
use nix::errno::Errno;
use rtnetlink::{
    packet_core::{NLM_F_ACK, NLM_F_CREATE, NLM_F_DUMP, NLM_F_REPLACE, NLM_F_REQUEST},
    packet_route::{
        AddressFamily, RouteNetlinkMessage,
        route::{RouteAddress, RouteAttribute, RouteMessage, RouteProtocol, RouteScope, RouteType},
        rule::{RuleAction, RuleAttribute, RuleMessage},
    },
    sys::protocols::NETLINK_ROUTE,
};

use super::{
    blocking_request::{send_blocking_request, send_filtered_dump},
    floating::NARU_PROTOCOL,
};

const QUESTION_TABLE: u32 = 20_034;
const LOCAL_TABLE: u32 = 255;

/// Gives exactly the addresses in `vips` a route for questions.
///
/// # Errors
///
/// Fails if the kernel has no policy routing, or the host has no plain rule for its table `local`.
pub fn sync_question_routes(vips: &BTreeSet<IpAddr>) -> io::Result<()> {
    for family in [AddressFamily::Inet, AddressFamily::Inet6] {
        let is_ipv4 = family == AddressFamily::Inet;
        let hosts = vips.iter().filter(|ip| ip.is_ipv4() == is_ipv4);
        let networks = IpNet::aggregate(&hosts.map(|ip| IpNet::from(*ip)).collect());
        let hidden = if is_ipv4 { &networks[..] } else { &[] };
        match sync_family(family, &networks, hidden) {
            Err(error) if networks.is_empty() && error.kind() == io::ErrorKind::Unsupported => {}
            synced => synced?,
        }
    }
    Ok(())
}

/// Adds rules before their routes, and removes them afterwards, so that no real lookup ever finds a route.
fn sync_family(family: AddressFamily, networks: &[IpNet], hidden: &[IpNet]) -> io::Result<()> {
    let rules = list_rules(family)?;
    let own_rules = Vec::from_iter(rules.iter().filter(|rule| is_own_rule(rule)));
    let mut wanted_rules = Vec::new();
    if !networks.is_empty() {
        let local_rule = rules.iter().find(|rule| is_local_rule(rule));
        let local_rule = local_rule
            .ok_or_else(|| io::Error::other("no plain rule looks up the table `local`"))?;
        let priority = read_priority(local_rule);
        wanted_rules.push(build_question_rule(family, priority + 1));
        wanted_rules.extend(
            hidden
                .iter()
                .map(|network| build_hiding_rule(family, *network, priority)),
        );
        for rule in &wanted_rules {
            if !own_rules.iter().any(|own| is_same_rule(own, rule)) {
                send_change(RouteNetlinkMessage::NewRule(rule.clone()), NLM_F_CREATE)?;
            }
        }
        if !hidden.is_empty() {
            move_local_rule_behind_hiding_rules(family)?;
        }
    }
    sync_table(family, QUESTION_TABLE, networks)?;
    // Until the first rule is added, this table shares its trie with `main`, which may hold a million routes.
    if !wanted_rules.is_empty() || !own_rules.is_empty() {
        sync_table(family, LOCAL_TABLE, hidden)?;
    }
    for rule in own_rules {
        if !wanted_rules.iter().any(|wanted| is_same_rule(rule, wanted)) {
            send_change(RouteNetlinkMessage::DelRule(rule.clone()), 0)?;
        }
    }
    Ok(())
}

/// The kernel puts a new rule behind those of its priority, and no priority is below that of its own. That rule is
/// therefore copied to the end, and only then deleted.
fn move_local_rule_behind_hiding_rules(family: AddressFamily) -> io::Result<()> {
    let rules = list_rules(family)?;
    let mut from_local_rule = rules.iter().skip_while(|rule| !is_local_rule(rule));
    if let Some(local_rule) = from_local_rule.next()
        && from_local_rule.any(is_hiding_rule)
    {
        send_change(
            RouteNetlinkMessage::NewRule(local_rule.clone()),
            NLM_F_CREATE,
        )?;
        send_change(RouteNetlinkMessage::DelRule(local_rule.clone()), 0)?;
    }
    Ok(())
}

fn sync_table(family: AddressFamily, table: u32, networks: &[IpNet]) -> io::Result<()> {
    let installed = list_own_routes(family, table)?;
    for &network in networks
        .iter()
        .filter(|network| !installed.contains(network))
    {
        let route = RouteNetlinkMessage::NewRoute(build_route(family, table, network));
        send_change(route, NLM_F_CREATE | NLM_F_REPLACE)?;
    }
    for network in installed
        .into_iter()
        .filter(|network| !networks.contains(network))
    {
        send_change(
            RouteNetlinkMessage::DelRoute(build_route(family, table, network)),
            0,
        )?;
    }
    Ok(())
}

fn list_own_routes(family: AddressFamily, table: u32) -> io::Result<Vec<IpNet>> {
    let mut filter = RouteMessage::default();
    filter.header.address_family = family;
    filter.header.protocol = NARU_PROTOCOL.into();
    filter.header.kind = RouteType::Local;
    filter.attributes.push(RouteAttribute::Table(table));
    let answers = match send_filtered_dump(NETLINK_ROUTE, RouteNetlinkMessage::GetRoute(filter)) {
        // The table does not exist yet.
        Err(error) if error.raw_os_error() == Some(Errno::ENOENT as i32) => Vec::new(),
        answers => answers?,
    };
    let networks = answers.iter().filter_map(|answer| {
        let RouteNetlinkMessage::NewRoute(route) = answer else {
            return None;
        };
        let ip = route
            .attributes
            .iter()
            .find_map(|attribute| match attribute {
                RouteAttribute::Destination(RouteAddress::Inet(ip)) => Some(IpAddr::from(*ip)),
                RouteAttribute::Destination(RouteAddress::Inet6(ip)) => Some(IpAddr::from(*ip)),
                _ => None,
            });
        IpNet::new(ip?, route.header.destination_prefix_length).ok()
    });
    Ok(networks.collect())
}

fn build_route(family: AddressFamily, table: u32, network: IpNet) -> RouteMessage {
    let mut route = RouteMessage::default();
    route.header.address_family = family;
    route.header.destination_prefix_length = network.prefix_len();
    route.header.protocol = NARU_PROTOCOL.into();
    route.header.scope = RouteScope::Host;
    route.header.kind = RouteType::Local;
    route.attributes = vec![
        RouteAttribute::Table(table),
        RouteAttribute::Destination(network.addr().into()),
        RouteAttribute::Oif(LOOPBACK_IFINDEX),
    ];
    route
}

fn list_rules(family: AddressFamily) -> io::Result<Vec<RuleMessage>> {
    let mut request = RuleMessage::default();
    request.header.family = family;
    let request = RouteNetlinkMessage::GetRule(request);
    let answers = send_blocking_request(NETLINK_ROUTE, NLM_F_REQUEST | NLM_F_DUMP, request)?;
    let rules = answers.into_iter().filter_map(|answer| match answer {
        RouteNetlinkMessage::NewRule(rule) if rule.header.family == family => Some(rule),
        _ => None,
    });
    Ok(rules.collect())
}

/// Builds a rule with the protocol `kernel`, because systemd-networkd deletes all others that it has not added.
fn build_rule(family: AddressFamily, priority: u32, action: RuleAction) -> RuleMessage {
    let mut rule = RuleMessage::default();
    (rule.header.family, rule.header.action) = (family, action);
    rule.attributes = vec![
        RuleAttribute::Priority(priority),
        RuleAttribute::Protocol(RouteProtocol::Kernel),
    ];
    rule
}

fn build_question_rule(family: AddressFamily, priority: u32) -> RuleMessage {
    let mut rule = build_rule(family, priority, RuleAction::ToTable);
    rule.header.tos = QUESTION_TOS;
    rule.attributes.push(RuleAttribute::Table(QUESTION_TABLE));
    rule
}

fn build_hiding_rule(family: AddressFamily, network: IpNet, priority: u32) -> RuleMessage {
    let mut rule = build_rule(family, priority, RuleAction::Goto);
    rule.header.dst_len = network.prefix_len();
    rule.attributes.extend([
        RuleAttribute::Destination(network.addr()),
        RuleAttribute::Goto(priority + 1),
    ]);
    rule
}

/// Returns whether the kernel's `rule` is the one that was `built` here.
fn is_same_rule(rule: &RuleMessage, built: &RuleMessage) -> bool {
    let is_present = |attribute: &RuleAttribute| {
        matches!(attribute, RuleAttribute::Priority(_)) || rule.attributes.contains(attribute)
    };
    (read_priority(rule), rule.header.dst_len) == (read_priority(built), built.header.dst_len)
        && built.attributes.iter().all(is_present)
}

fn is_own_rule(rule: &RuleMessage) -> bool {
    is_hiding_rule(rule)
        || rule
            .attributes
            .contains(&RuleAttribute::Table(QUESTION_TABLE))
}

/// The kernel itself adds no rule with `goto`.
fn is_hiding_rule(rule: &RuleMessage) -> bool {
    let has = |attribute| rule.attributes.contains(&attribute);
    has(RuleAttribute::Goto(read_priority(rule).wrapping_add(1)))
        && has(RuleAttribute::Protocol(RouteProtocol::Kernel))
}

/// Returns whether `rule` is `from all lookup local`.
fn is_local_rule(rule: &RuleMessage) -> bool {
    let is_no_selector = |attribute: &RuleAttribute| {
        matches!(
            attribute,
            RuleAttribute::Table(_)
                | RuleAttribute::Priority(_)
                | RuleAttribute::Protocol(_)
                | RuleAttribute::SuppressPrefixLen(u32::MAX)
        )
    };
    rule.attributes.contains(&RuleAttribute::Table(LOCAL_TABLE))
        && rule.attributes.iter().all(is_no_selector)
        && rule.header.tos == 0
}

/// The kernel omits the priority 0.
fn read_priority(rule: &RuleMessage) -> u32 {
    let priority = rule
        .attributes
        .iter()
        .find_map(|attribute| match attribute {
            RuleAttribute::Priority(priority) => Some(*priority),
            _ => None,
        });
    priority.unwrap_or_default()
}

fn send_change(mut request: RouteNetlinkMessage, flags: u16) -> io::Result<()> {
    // Without a priority, the kernel would choose one for a new rule, and delete the first similar one.
    if let RouteNetlinkMessage::NewRule(rule) | RouteNetlinkMessage::DelRule(rule) = &mut request {
        let priority = RuleAttribute::Priority(read_priority(rule));
        if !rule.attributes.contains(&priority) {
            rule.attributes.push(priority);
        }
        rule.header.flags = Default::default();
    }
    send_blocking_request(NETLINK_ROUTE, NLM_F_REQUEST | NLM_F_ACK | flags, request).map(drop)
}
