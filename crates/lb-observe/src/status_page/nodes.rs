//! The status page's section on nodes, with the VIPs and backends of each node.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
};

use lb_api::Backend;
use maud::{Html, html};

use super::{
    render_icon,
    services::{ServiceQuery, backend_icon},
};
use crate::dashboard::{
    Dashboard,
    format::{format_count, format_duration},
};

/// Maximum number of VIPs listed for a node.
const MAX_LISTED_VIPS: usize = 8;
/// Maximum number of addresses for which the page shows when this node last started or stopped
/// announcing them.
const MAX_LISTED_ADDRESS_MOVES: usize = 5;
/// Maximum number of a node's backends that get one icon each. Above this, counts are shown
/// instead.
const MAX_BACKEND_ICONS: usize = 12;

#[derive(Default)]
struct NodeSummary<'a> {
    /// The node's gossip state, such as `ready` or `lost`. `None` if no agent is known on the node.
    gossip_state: Option<&'a str>,
    gossip_address: Option<SocketAddr>,
    announced_vips: Vec<IpAddr>,
    backends: BTreeMap<SocketAddr, &'a Backend>,
}

fn summarize_nodes(dashboard: &Dashboard) -> BTreeMap<&str, NodeSummary<'_>> {
    let status = &dashboard.latest_sample.status.value;
    let mut nodes: BTreeMap<&str, NodeSummary<'_>> = BTreeMap::new();
    nodes.entry(&status.node_name).or_default().gossip_state = Some("ready");
    if let Some(gossip) = &status.gossip {
        for (name, member) in &gossip.members {
            let node = nodes.entry(name).or_default();
            (node.gossip_state, node.gossip_address) =
                (Some(member.state.as_str()), Some(member.address));
        }
        for (name, state) in gossip.list_absent_nodes() {
            nodes.entry(name).or_default().gossip_state = Some(state);
        }
    }
    for (ip, ownership) in &dashboard.vip_owners {
        if let Some(owner) = &ownership.owner {
            nodes.entry(owner).or_default().announced_vips.push(*ip);
        }
    }
    for backend in &dashboard.latest_sample.backends.value {
        if let Some(name) = &backend.node {
            let node = nodes.entry(name).or_default();
            node.backends.insert(backend.address, backend);
        }
    }
    nodes
}

pub(super) fn render_nodes_section(dashboard: &Dashboard, local_addr: Option<SocketAddr>) -> Html {
    let nodes = summarize_nodes(dashboard);
    let local_node = dashboard.latest_sample.status.value.node_name.as_str();
    // Assume that all agents of a cluster run with the same flags, and so serve their pages on the
    // same port.
    let port = local_addr
        .filter(|address| !address.ip().is_loopback())
        .map(|address| address.port());
    let no_vips_text = match dashboard.latest_sample.status.value.bgp_sessions.is_empty() {
        true => "no address",
        // This node does not know which VIPs other nodes advertise by BGP.
        false => "no address by ARP or NDP",
    };
    let page_address =
        |node: &NodeSummary<'_>| Some(SocketAddr::new(node.gossip_address?.ip(), port?));
    html! {
        section aria-labelledby="nodes" {
            h2 #nodes { "Nodes " span.soft { (nodes.len()) } }
            ul.nodes {
                @for (name, node) in &nodes {
                    li data-key=(name) { (render_node_card(name, node, *name == local_node, page_address(node), no_vips_text)) }
                }
            }
            (render_latest_address_moves(dashboard))
        }
    }
}

/// Renders when and why this node last started or stopped announcing each address, newest first.
fn render_latest_address_moves(dashboard: &Dashboard) -> Html {
    let mut moves: Vec<_> = dashboard
        .latest_sample
        .status
        .value
        .address_moves
        .iter()
        .collect();
    moves.sort_by_key(|(_, moves)| moves.age_secs);
    html! {
        @for (ip, moves) in moves.iter().take(MAX_LISTED_ADDRESS_MOVES) {
            p {
                @if moves.gains > moves.losses { "This node gained " } @else { "This node lost " }
                span.address { (ip) } " " (format_duration(moves.age_secs)) " ago: " (moves.reason)
                span.soft { " (" (format_count(moves.gains + moves.losses, "move")) ")" }
            }
        }
    }
}

fn render_node_card(
    name: &str,
    node: &NodeSummary<'_>,
    is_local: bool,
    page_address: Option<SocketAddr>,
    no_vips_text: &str,
) -> Html {
    let (icon, state) = match node.gossip_state {
        Some(state @ "ready") => ("ready", state),
        Some("lost" | "unreachable") => ("fails", "does not answer"),
        Some(state @ ("leaving" | "maintenance" | "stopped")) => ("leaves", state),
        Some(state) => ("waits", state),
        None => ("waits", "no agent seen"),
    };
    let more = node.announced_vips.len().saturating_sub(MAX_LISTED_VIPS);
    html! {
        h3 {
            (render_icon(icon))
            @match page_address.filter(|_| !is_local) {
                Some(address) => a href={ "http://" (address) "/" } { (name) },
                None => (name),
            }
            " " span.soft { (state) @if is_local { ", this node" } }
        }
        p {
            span.soft { "announces " @if node.announced_vips.is_empty() { (no_vips_text) } }
            @for ip in node.announced_vips.iter().take(MAX_LISTED_VIPS) { span.address { (ip) } " " }
            @if more > 0 { a href=(ServiceQuery::url_for_filter(name)) { "and " (more) " more" } }
        }
        p { (render_backend_icons(node)) }
    }
}

/// Renders a node's backends, failing ones first: one icon for each, or a count for each state if
/// there are many.
fn render_backend_icons(node: &NodeSummary<'_>) -> Html {
    let mut counts_by_icon: BTreeMap<&str, usize> = BTreeMap::new();
    for backend in node.backends.values() {
        *counts_by_icon.entry(backend_icon(backend)).or_default() += 1;
    }
    let total = node.backends.len();
    let failing = counts_by_icon.get("fails").copied().unwrap_or_default();
    html! {
        @for (icon, count) in &counts_by_icon {
            @if total > MAX_BACKEND_ICONS { (render_icon(icon)) (count) " " }
            @else { @for _ in 0..*count { (render_icon(icon)) } }
        }
        span.soft {
            @if total == 0 { "no backends" }
            @else if total > MAX_BACKEND_ICONS { "of " (format_count(total as u64, "backend")) }
            @else { (format_count(total as u64, "backend")) }
            @if failing > 0 { ", " strong { (failing) " failing" } }
        }
    }
}
