//! The nodes, with the addresses and the backends on each.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
};

use maud::{Markup, html};

use super::{
    services::{Choice, backend_sign},
    sign,
};
use crate::{
    control::Backend,
    observe::dashboard::{Picture, format::counted},
};

/// So many addresses of a node are listed at most.
const LISTED: usize = 8;
/// So many backends of a node are drawn one by one.
const DRAWN: usize = 12;

#[derive(Default)]
struct Node<'a> {
    /// What gossip says of it.
    state: Option<&'a str>,
    gossips: Option<SocketAddr>,
    announces: Vec<IpAddr>,
    backends: BTreeMap<SocketAddr, &'a Backend>,
}

fn nodes(of: &Picture) -> BTreeMap<&str, Node<'_>> {
    let status = &of.sample.status.is;
    let mut nodes: BTreeMap<&str, Node<'_>> = BTreeMap::new();
    nodes.entry(&status.node).or_default().state = Some("ready");
    if let Some(gossip) = &status.gossip {
        for (name, it) in &gossip.members {
            let node = nodes.entry(name).or_default();
            (node.state, node.gossips) = (Some(it.state.as_str()), Some(it.address));
        }
        for name in &gossip.lost {
            nodes.entry(name).or_default().state = Some("lost");
        }
    }
    for (ip, held) in &of.owners {
        if let Some(owner) = &held.owner {
            nodes.entry(owner).or_default().announces.push(*ip);
        }
    }
    for it in &of.sample.backends.is {
        if let Some(name) = &it.node {
            let node = nodes.entry(name).or_default();
            node.backends.insert(it.address, it);
        }
    }
    nodes
}

pub(super) fn section(of: &Picture, here: Option<SocketAddr>) -> Markup {
    let nodes = nodes(of);
    let this = of.sample.status.is.node.as_str();
    // The agents of a cluster have the same flags, so each serves its page at the same port.
    let port = here.filter(|it| !it.ip().is_loopback()).map(|it| it.port());
    let none = match of.sample.status.is.routers.is_empty() {
        true => "no address",
        // What other nodes tell their routers is not known here.
        false => "no address by ARP or NDP",
    };
    let page = |it: &Node<'_>| Some(SocketAddr::new(it.gossips?.ip(), port?));
    html! {
        section aria-labelledby="nodes" {
            h2 #nodes { "Nodes " span.soft { (nodes.len()) } }
            ul.nodes {
                @for (name, it) in &nodes {
                    li data-key=(name) { (card(name, it, *name == this, page(it), none)) }
                }
            }
        }
    }
}

fn card(name: &str, it: &Node<'_>, is_this: bool, page: Option<SocketAddr>, none: &str) -> Markup {
    let (mark, state) = match it.state {
        Some(state @ "ready") => ("ready", state),
        Some("lost") => ("fails", "does not answer"),
        Some(state @ "leaving") => ("leaves", state),
        Some(state) => ("waits", state),
        None => ("waits", "no agent seen"),
    };
    let more = it.announces.len().saturating_sub(LISTED);
    html! {
        h3 {
            (sign(mark))
            @match page.filter(|_| !is_this) {
                Some(at) => a href={ "http://" (at) "/" } { (name) },
                None => (name),
            }
            " " span.soft { (state) @if is_this { ", this node" } }
        }
        p {
            span.soft { "announces " @if it.announces.is_empty() { (none) } }
            @for ip in it.announces.iter().take(LISTED) { span.address { (ip) } " " }
            @if more > 0 { a href=(Choice::of(name)) { "and " (more) " more" } }
        }
        p { (backends(it)) }
    }
}

/// The backends on a node, those that fail first: one by one, or how many there are of each kind.
fn backends(it: &Node<'_>) -> Markup {
    let mut kinds: BTreeMap<&str, usize> = BTreeMap::new();
    for it in it.backends.values() {
        *kinds.entry(backend_sign(it)).or_default() += 1;
    }
    let all = it.backends.len();
    let failing = kinds.get("fails").copied().unwrap_or_default();
    html! {
        @for (mark, count) in &kinds {
            @if all > DRAWN { (sign(mark)) (count) " " }
            @else { @for _ in 0..*count { (sign(mark)) } }
        }
        span.soft {
            @if all == 0 { "no backends" }
            @else if all > DRAWN { "of " (counted(all as u64, "backend")) }
            @else { (counted(all as u64, "backend")) }
            @if failing > 0 { ", " strong { (failing) " failing" } }
        }
    }
}
