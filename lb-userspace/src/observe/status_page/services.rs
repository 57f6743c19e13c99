//! The services, a page of them at a time.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use form_urlencoded::Serializer;
use lb_source::flags::Vip;
use maud::{Markup, html};

use super::{
    overview::{bits, count},
    sign,
};
use crate::{
    control::{Backend, Service},
    observe::dashboard::{Picture, Rates, addresses, format::counted},
};

/// Services on a page.
const PAGE: usize = 25;
/// Nodes whose backends are drawn beside a service.
const NODES: usize = 6;
/// Backends that are drawn of each of these.
const DRAWN: usize = 8;
/// Backends that are listed of a service.
const LISTED: usize = 20;

/// Which services to show: the query of the page's address.
#[derive(Clone, Debug, Default)]
pub(super) struct Choice {
    /// Text that they have.
    text: String,
    /// Whether the busiest come first, rather than those in trouble.
    busiest: bool,
    /// Pages before this one.
    skipped: usize,
}

/// All that is known under one name.
#[derive(Default)]
struct Group<'a> {
    ports: Vec<&'a Service>,
    /// None before there are any.
    rates: Option<Rates>,
    backends: Vec<(&'a Backend, Option<Rates>)>,
    /// No client is served.
    in_trouble: bool,
}

// === impl Choice ===

impl Choice {
    pub(super) fn read(query: &str) -> Self {
        let mut choice = Self::default();
        for (name, value) in form_urlencoded::parse(query.as_bytes()) {
            match &*name {
                "q" => choice.text = value.trim().to_owned(),
                "sort" => choice.busiest = value == "busiest",
                // Who writes nonsense gets the first page.
                "page" => choice.skipped = value.parse::<usize>().unwrap_or(1).saturating_sub(1),
                _ => {}
            }
        }
        choice
    }

    /// The address of all services with this text.
    pub(super) fn of(text: &str) -> String {
        let text = text.to_owned();
        let choice = Self {
            text,
            ..Self::default()
        };
        choice.link()
    }

    fn link(&self) -> String {
        let mut query = Serializer::for_suffix(String::from("/?"), 2);
        if !self.text.is_empty() {
            query.append_pair("q", &self.text);
        }
        if self.busiest {
            query.append_pair("sort", "busiest");
        }
        if self.skipped > 0 {
            query.append_pair("page", &(self.skipped + 1).to_string());
        }
        query.finish() + "#services"
    }

    fn with(&self, busiest: bool, skipped: usize) -> String {
        let text = self.text.clone();
        let choice = Self {
            text,
            busiest,
            skipped,
        };
        choice.link()
    }
}

// === impl Group ===

impl<'a> Group<'a> {
    /// All, by name.
    fn all(of: &'a Picture) -> BTreeMap<&'a str, Self> {
        let mut groups: BTreeMap<&str, Self> = BTreeMap::new();
        let sample = &of.sample;
        let troubled = sample.status.is.troubles.iter();
        let troubled: BTreeSet<&str> = troubled.map(|it| it.subject.as_str()).collect();
        for (it, rates) in sample.services.is.iter().zip(&of.services) {
            let group = groups.entry(&it.name).or_default();
            group.ports.push(it);
            let rates = group.rates.into_iter().chain(*rates);
            group.rates = Some(Rates::sum(rates)).filter(|_| of.total.is_some());
            group.in_trouble |= it.without_address.is_some()
                || troubled.contains(it.name.as_str())
                || addresses(it)
                    .iter()
                    .any(|ip| troubled.contains(ip.to_string().as_str()));
        }
        for (it, rates) in sample.backends.is.iter().zip(&of.backends) {
            if let Some(group) = groups.get_mut(it.service.as_str()) {
                group.backends.push((it, *rates));
            }
        }
        for group in groups.values_mut() {
            group
                .backends
                .sort_by_key(|(it, _)| (backend_sign(it), it.address));
        }
        groups
    }

    /// Where clients reach it, and which node announces that.
    fn frontends(&self, of: &'a Picture) -> Vec<(&'a str, Option<&'a str>)> {
        let own = self.ports.iter().flat_map(|service| {
            let on_node = |Vip(it): &Vip| Some(it.addr.port()) == service.node_port;
            let parsed = service.frontends.iter();
            let parsed = parsed.filter_map(|it| Some((it.as_str(), it.parse::<Vip>().ok()?)));
            parsed.filter(move |(_, it)| !on_node(it))
        });
        own.map(|(text, Vip(it))| {
            let held = of.owners.get(&it.addr.ip());
            let owner = held.and_then(|it| it.owner.as_deref());
            (text.strip_suffix("/tcp").unwrap_or(text), owner)
        })
        .collect()
    }

    /// Both ways, in a second.
    fn bits(&self) -> f64 {
        self.rates.map_or(0.0, |it| it.bits_in + it.bits_out)
    }

    fn failing(&self) -> usize {
        let signs = self.backends.iter().map(|(it, _)| backend_sign(it));
        signs.filter(|it| *it == "fails").count()
    }

    /// Whether a name, an address or a node has the text, in lower case.
    fn has(&self, name: &str, text: &str, of: &Picture) -> bool {
        let has = |it: &str| it.to_lowercase().contains(text);
        let mut backends = self.backends.iter();
        let mut frontends = self.ports.iter().flat_map(|it| &it.frontends);
        has(name)
            || frontends.any(|it| has(it))
            || self
                .frontends(of)
                .iter()
                .any(|(_, owner)| owner.is_some_and(has))
            || backends.any(|(it, _)| {
                let words = [&it.name, &it.node].into_iter().flatten();
                has(&it.address.to_string()) || words.into_iter().any(|it| has(it))
            })
    }
}

/// The [`super::symbols`] of a backend. Those that fail come first in the order of names.
pub(super) fn backend_sign(it: &Backend) -> &'static str {
    match it.condition.as_str() {
        "ready" => "ready",
        "backup" => "waits",
        "draining" | "drained" => "leaves",
        _ => "fails",
    }
}

pub(super) fn section(of: &Picture, choice: &Choice) -> Markup {
    let mut groups: Vec<_> = Group::all(of).into_iter().collect();
    let all = groups.len();
    let text = choice.text.to_lowercase();
    groups.retain(|(name, it)| text.is_empty() || it.has(name, &text, of));
    match choice.busiest {
        true => groups.sort_by(|(_, a), (_, b)| b.bits().total_cmp(&a.bits())),
        false => groups.sort_by_key(|(_, it)| Reverse((it.in_trouble, it.failing() > 0))),
    }
    let most = groups.iter().map(|(_, it)| it.bits()).fold(0.0, f64::max);
    let pages = groups.len().div_ceil(PAGE).max(1);
    let skipped = choice.skipped.min(pages - 1);
    let found = groups.len();
    let shown = groups.into_iter().skip(skipped * PAGE).take(PAGE);
    html! {
        section aria-labelledby="services" {
            h2 #services { "Services " span.soft { (counted(all as u64, "port")) } }
            @if all == 0 { (nothing(of)) } @else {
                (controls(choice))
                @if found == 0 { p { "None of them has “" (choice.text) "”. "
                    a href=(Choice::default().link()) { "Show all" } } }
                @else { (table(shown, most, of)) }
                @if pages > 1 { (turn(choice, skipped, pages, found)) }
            }
        }
    }
}

/// What to do where there are no services.
fn nothing(of: &Picture) -> Markup {
    let source = &of.sample.status.is.source;
    html! {
        p { "No services yet. Add one to the source (" (source.from) "), and it appears here. " code { "naru check" }
            " finds mistakes in files." }
    }
}

fn controls(choice: &Choice) -> Markup {
    let order = |busiest: bool, name: &str| {
        let current = (choice.busiest == busiest).then_some("true");
        html! { a href=(choice.with(busiest, 0)) aria-current=[current] { (name) } }
    };
    html! {
        div.controls {
            form role="search" action="/" {
                label for="q" { "Filter" }
                input #q type="search" name="q" value=(choice.text)
                    placeholder="name, address, pod or node";
                @if choice.busiest { input type="hidden" name="sort" value="busiest"; }
                button { "Show" }
            }
            p { "Order: " (order(false, "problems first")) " " (order(true, "busiest first")) }
        }
    }
}

/// Links to the pages beside this one.
fn turn(choice: &Choice, skipped: usize, pages: usize, found: usize) -> Markup {
    let first = skipped * PAGE;
    html! {
        nav aria-label="Pages of services" {
            @if skipped > 0 {
                a rel="prev" href=(choice.with(choice.busiest, skipped - 1)) { "← Previous" }
            }
            span { (first + 1) " to " (found.min(first + PAGE)) " of " (found) }
            @if skipped + 1 < pages {
                a rel="next" href=(choice.with(choice.busiest, skipped + 1)) { "Next →" }
            }
        }
    }
}

/// Roles stand there explicitly: on a narrow screen rows are no table rows to CSS.
fn table<'a>(shown: impl Iterator<Item = (&'a str, Group<'a>)>, most: f64, of: &Picture) -> Markup {
    let node = &of.sample.status.is.node;
    html! {
        table role="table" aria-describedby="rates" {
            thead role="rowgroup" {
                tr role="row" {
                    @for name in ["Service", "Address → node", "Backends", "New flows", "Traffic"] {
                        th role="columnheader" scope="col" { (name) }
                    }
                }
            }
            tbody role="rowgroup" { @for (name, it) in shown { (row(name, &it, most, of)) } }
        }
        p #rates .soft {
            "Flows and traffic are those of " (node) " alone. Clients' packets arrive at the node "
            "that announces the address, and that node counts them."
        }
    }
}

fn row(name: &str, it: &Group<'_>, most: f64, of: &Picture) -> Markup {
    let frontends = it.frontends(of);
    let this = of.sample.status.is.node.as_str();
    // Zero would mislead where another node gets the packets.
    let elsewhere = frontends.iter().filter_map(|(_, owner)| *owner);
    let elsewhere = elsewhere.min_by_key(|owner| *owner != this);
    let elsewhere = elsewhere.filter(|owner| *owner != this && it.bits() == 0.0);
    html! {
        tr role="row" data-key=(name) {
            th role="rowheader" scope="row" {
                @if it.in_trouble { (sign("fails")) } (name)
                @for why in it.ports.iter().filter_map(|it| it.without_address.as_ref()) {
                    " " small { "has no address: " (why) }
                }
            }
            td role="cell" { (reached_at(it, &frontends, !of.sample.status.is.routers.is_empty())) }
            td role="cell" { (backends(it)) }
            @if let Some(node) = elsewhere {
                td.number.soft role="cell" colspan="2" { "counted on " (node) }
            } @else {
                td.number role="cell" { (count(it.rates.map(|it| it.flows), "flows")) }
                td.number role="cell" {
                    (bits(it.rates.map(|_| it.bits()))) (bar(it.bits() / most.max(1.0)))
                }
            }
        }
    }
}

/// A share of 1, drawn.
fn bar(share: f64) -> Markup {
    html! {
        svg.bar viewBox="0 0 100 1" preserveAspectRatio="none" aria-hidden="true" {
            rect width=(format!("{:.0}", 100.0 * share)) height="1" {}
        }
    }
}

fn reached_at(it: &Group<'_>, frontends: &[(&str, Option<&str>)], by_bgp: bool) -> Markup {
    let inside = it.ports.iter().flat_map(|it| &it.internal).next();
    let on_nodes = it.ports.iter().find_map(|it| it.node_port);
    html! {
        @for (at, owner) in frontends.iter().take(2) {
            div {
                (at)
                span.soft aria-hidden="true" { " → " }
                span.hidden { " announced by " }
                @match owner {
                    Some(node) => strong { (node) },
                    None => span.soft {
                        // Which nodes tell routers of an address is known to each of them alone.
                        @if by_bgp { "no node by ARP or NDP" } @else { "no node" }
                    },
                }
            }
        }
        @if frontends.len() > 2 { div.soft { "and " (frontends.len() - 2) " more" } }
        @if frontends.is_empty() {
            @match (on_nodes, inside) {
                (Some(port), _) => { "port " (port) " of each node" }
                (None, Some(at)) => { (at) span.soft { " inside the cluster" } }
                (None, None) => span.soft { "none" },
            }
        }
    }
}

/// The backends by node, as a picture that opens into a list.
fn backends(it: &Group<'_>) -> Markup {
    let mut by_node: BTreeMap<&str, Vec<&'static str>> = BTreeMap::new();
    for (backend, _) in &it.backends {
        let signs = by_node.entry(backend.node.as_deref().unwrap_or_default());
        signs.or_default().push(backend_sign(backend));
    }
    let ready = it.backends.iter().filter(|(it, _)| it.condition == "ready");
    let (ready, all) = (ready.count(), it.backends.len());
    let flows: f64 = it
        .backends
        .iter()
        .flat_map(|(_, rates)| rates)
        .map(|it| it.flows)
        .sum();
    if all == 0 {
        return html! { span.soft { "no backends" } };
    }
    html! {
        details {
            summary {
                span.whole { (ready) " of " (all) " ready" } " "
                span.picture aria-hidden="true" {
                    @for (node, signs) in by_node.iter().take(NODES) {
                        span.on { (node) " " @for mark in signs.iter().take(DRAWN) { (sign(mark)) }
                            @if signs.len() > DRAWN { "+" (signs.len() - DRAWN) } }
                    }
                    @if by_node.len() > NODES { "and " (by_node.len() - NODES) " more nodes" }
                }
            }
            ul.river {
                @for (backend, rates) in it.backends.iter().take(LISTED) {
                    li { (listed(backend, rates.filter(|_| flows > 0.0).map(|it| it.flows / flows))) }
                }
                @if all > LISTED { li { "and " (all - LISTED) " more; " code { "naru backends" }
                    " lists all" } }
            }
        }
    }
}

fn listed(it: &Backend, share: Option<f64>) -> Markup {
    let error = it.health.as_ref().and_then(|it| it.error.as_ref());
    // The river that parts: as broad as the share.
    let broad = 14.0 * share.unwrap_or_default();
    html! {
        svg.branch viewBox="0 0 24 16" preserveAspectRatio="none" aria-hidden="true" {
            rect width="24" y=(format!("{:.1}", 8.0 - broad / 2.0)) height=(format!("{broad:.1}")) {}
        }
        (sign(backend_sign(it)))
        @if let Some(name) = &it.name { (name) " " }
        span.soft { (it.address) }
        @if let Some(node) = &it.node { " on " (node) }
        ": " (it.condition)
        @if let Some(error) = error { " (" (error) ")" }
        @if let Some(share) = share {
            ", " (format!("{:.0}", 100.0 * share)) " % of flows"
        }
    }
}
