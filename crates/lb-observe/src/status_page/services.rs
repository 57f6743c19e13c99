//! The status page's table of services, with filtering, sorting and pagination.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use form_urlencoded::Serializer;
use lb_api::{Backend, Service};
use lb_findings::Severity;
use lb_model::Frontend;
use maud::{Html, html};

use super::{
    overview::{format_bit_rate, format_rate},
    render_icon,
};
use crate::dashboard::{Dashboard, TrafficRates, format::format_count, service_vips};

/// Number of services on one page.
const SERVICES_PER_PAGE: usize = 25;
/// Maximum number of nodes whose backend icons are shown in a service's row.
const MAX_NODES_PER_ROW: usize = 6;
/// Maximum number of backend icons for each node in a service's row.
const MAX_ICONS_PER_NODE: usize = 8;
/// Maximum number of backends in a service's expanded list.
const MAX_LISTED_BACKENDS: usize = 20;

/// The filter, sort order and page number of the service table, parsed from the URL's query string.
#[derive(Clone, Debug, Default)]
pub(super) struct ServiceQuery {
    /// The text that a service must contain to be shown.
    filter: String,
    /// Whether to sort by traffic, instead of listing services with problems first.
    busiest_first: bool,
    /// The zero-based index of the page to show.
    page_index: usize,
}

/// The data for one row of the service table: the agent's entries for one service name (two for a
/// dual-stack service), and their backends.
#[derive(Default)]
struct ServiceRow<'a> {
    service_entries: Vec<&'a Service>,
    /// The summed rates of the service. `None` until two samples have been taken.
    rates: Option<TrafficRates>,
    backends: Vec<(&'a Backend, Option<TrafficRates>)>,
    /// Whether a problem prevents the service's clients from being served.
    has_problem: bool,
}

// === impl ServiceQuery ===

impl ServiceQuery {
    pub(super) fn parse(query_string: &str) -> Self {
        let mut query = Self::default();
        for (name, value) in form_urlencoded::parse(query_string.as_bytes()) {
            match &*name {
                "q" => query.filter = value.trim().to_owned(),
                "sort" => query.busiest_first = value == "busiest",
                // An invalid page number selects the first page.
                "page" => query.page_index = value.parse::<usize>().unwrap_or(1).saturating_sub(1),
                _ => {}
            }
        }
        query
    }

    /// Returns the URL of the service table filtered by `filter`.
    pub(super) fn url_for_filter(filter: &str) -> String {
        let filter = filter.to_owned();
        let query = Self {
            filter,
            ..Self::default()
        };
        query.to_url()
    }

    fn to_url(&self) -> String {
        let mut query = Serializer::for_suffix(String::from("/?"), 2);
        if !self.filter.is_empty() {
            query.append_pair("q", &self.filter);
        }
        if self.busiest_first {
            query.append_pair("sort", "busiest");
        }
        if self.page_index > 0 {
            query.append_pair("page", &(self.page_index + 1).to_string());
        }
        query.finish() + "#services"
    }

    fn url_with_order_and_page(&self, busiest_first: bool, page_index: usize) -> String {
        let filter = self.filter.clone();
        let query = Self {
            filter,
            busiest_first,
            page_index,
        };
        query.to_url()
    }
}

// === impl ServiceRow ===

impl<'a> ServiceRow<'a> {
    /// Builds the rows of all services, keyed by service name.
    fn build_all(dashboard: &'a Dashboard) -> BTreeMap<&'a str, Self> {
        let mut rows: BTreeMap<&str, Self> = BTreeMap::new();
        let sample = &dashboard.latest_sample;
        let findings = sample.status.value.list_findings();
        let troubles = findings
            .iter()
            .filter(|finding| finding.severity == Severity::Trouble);
        let problem_subjects: BTreeSet<&str> =
            troubles.map(|finding| finding.subject.as_str()).collect();
        for (service, rates) in sample.services.value.iter().zip(&dashboard.service_rates) {
            let row = rows.entry(&service.name).or_default();
            row.service_entries.push(service);
            let rates = row.rates.into_iter().chain(*rates);
            row.rates = dashboard
                .total_rates
                .is_some()
                .then(|| TrafficRates::sum(rates));
            row.has_problem |= service.no_address_reason.is_some()
                || problem_subjects.contains(service.name.as_str())
                || service_vips(service)
                    .iter()
                    .any(|ip| problem_subjects.contains(ip.to_string().as_str()));
        }
        for (backend, rates) in sample.backends.value.iter().zip(&dashboard.backend_rates) {
            if let Some(row) = rows.get_mut(backend.service.as_str()) {
                row.backends.push((backend, *rates));
            }
        }
        for row in rows.values_mut() {
            row.backends
                .sort_by_key(|(backend, _)| (backend_icon(backend), backend.address));
        }
        rows
    }

    /// Returns the service's VIP frontends, each with the node that announces it.
    fn frontends_with_announcing_nodes(
        &self,
        dashboard: &'a Dashboard,
    ) -> Vec<(&'a str, Option<&'a str>)> {
        let vip_frontends = self.service_entries.iter().flat_map(|service| {
            let is_node_port =
                |frontend: &Frontend| Some(frontend.addr.port()) == service.node_port;
            let parsed = service.frontends.iter();
            let parsed = parsed.filter_map(|text| Some((text.as_str(), Frontend::parse(text)?)));
            parsed.filter(move |(_, vip)| !is_node_port(vip))
        });
        vip_frontends
            .map(|(text, frontend)| {
                let ownership = dashboard.vip_owners.get(&frontend.addr.ip());
                let owner = ownership.and_then(|ownership| ownership.owner.as_deref());
                (text.strip_suffix("/tcp").unwrap_or(text), owner)
            })
            .collect()
    }

    /// Returns the service's bits per second, summed over both directions.
    fn total_bit_rate(&self) -> f64 {
        self.rates.map_or(0.0, |rates| {
            rates.bits_in_per_second + rates.bits_out_per_second
        })
    }

    fn failing_backend_count(&self) -> usize {
        let icons = self
            .backends
            .iter()
            .map(|(backend, _)| backend_icon(backend));
        icons.filter(|icon| *icon == "fails").count()
    }

    /// Checks whether the service's name, or one of its addresses, pods or nodes, contains the
    /// lower-case `filter`.
    fn matches_filter(&self, name: &str, filter: &str, dashboard: &Dashboard) -> bool {
        let contains = |text: &str| text.to_lowercase().contains(filter);
        let mut backends = self.backends.iter();
        let mut frontends = self
            .service_entries
            .iter()
            .flat_map(|service| &service.frontends);
        contains(name)
            || frontends.any(|frontend| contains(frontend))
            || self
                .frontends_with_announcing_nodes(dashboard)
                .iter()
                .any(|(_, owner)| owner.is_some_and(contains))
            || backends.any(|(backend, _)| {
                let names = [&backend.name, &backend.node].into_iter().flatten();
                contains(&backend.address.to_string())
                    || names.into_iter().any(|name| contains(name))
            })
    }
}

/// Returns the name of the icon for a backend's condition. The name for a failing backend, `fails`,
/// is alphabetically first, so callers sort by name to list failing backends first.
pub(super) fn backend_icon(backend: &Backend) -> &'static str {
    match backend.condition.as_str() {
        "ready" => "ready",
        "backup" => "waits",
        "draining" | "drained" | "removed" => "leaves",
        _ => "fails",
    }
}

pub(super) fn render_services_section(dashboard: &Dashboard, query: &ServiceQuery) -> Html {
    let mut rows: Vec<_> = ServiceRow::build_all(dashboard).into_iter().collect();
    let total = rows.len();
    let filter = query.filter.to_lowercase();
    rows.retain(|(name, row)| filter.is_empty() || row.matches_filter(name, &filter, dashboard));
    match query.busiest_first {
        true => rows.sort_by(|(_, a), (_, b)| b.total_bit_rate().total_cmp(&a.total_bit_rate())),
        false => {
            rows.sort_by_key(|(_, row)| {
                Reverse((row.has_problem, row.failing_backend_count() > 0))
            });
        }
    }
    let max_bit_rate = rows
        .iter()
        .map(|(_, row)| row.total_bit_rate())
        .fold(0.0, f64::max);
    let pages = rows.len().div_ceil(SERVICES_PER_PAGE).max(1);
    let page_index = query.page_index.min(pages - 1);
    let match_count = rows.len();
    let page_rows = rows
        .into_iter()
        .skip(page_index * SERVICES_PER_PAGE)
        .take(SERVICES_PER_PAGE);
    html! {
        section aria-labelledby="services" {
            h2 #services { "Services " span.soft { (format_count(total as u64, "port")) } }
            @if total == 0 { (render_no_services_hint(dashboard)) } @else {
                (render_filter_and_sort_controls(query))
                @if match_count == 0 { p { "None of them has “" (query.filter) "”. "
                    a href=(ServiceQuery::default().to_url()) { "Show all" } } }
                @else { (render_table(page_rows, max_bit_rate, dashboard)) }
                @if pages > 1 { (render_pagination(query, page_index, pages, match_count)) }
            }
        }
    }
}

/// Renders the hint that is shown if there are no services.
fn render_no_services_hint(dashboard: &Dashboard) -> Html {
    let source = &dashboard.latest_sample.status.value.config_source;
    html! {
        p { "No services yet. Add one to the source (" (source.description) "), and it appears here. " code { "naru check" }
            " finds mistakes in files." }
    }
}

fn render_filter_and_sort_controls(query: &ServiceQuery) -> Html {
    let order_link = |busiest_first: bool, name: &str| {
        let current = (query.busiest_first == busiest_first).then_some("true");
        html! { a href=(query.url_with_order_and_page(busiest_first, 0)) aria-current=[current] { (name) } }
    };
    html! {
        div.controls {
            form role="search" action="/" {
                label for="q" { "Filter" }
                input #q type="search" name="q" value=(query.filter)
                    placeholder="name, address, pod or node";
                @if query.busiest_first { input type="hidden" name="sort" value="busiest"; }
                button { "Show" }
            }
            p { "Order: " (order_link(false, "problems first")) " " (order_link(true, "busiest first")) }
        }
    }
}

/// Renders the links to the previous and next page.
fn render_pagination(
    query: &ServiceQuery,
    page_index: usize,
    pages: usize,
    match_count: usize,
) -> Html {
    let first = page_index * SERVICES_PER_PAGE;
    html! {
        nav aria-label="Pages of services" {
            @if page_index > 0 {
                a rel="prev" href=(query.url_with_order_and_page(query.busiest_first, page_index - 1)) { "← Previous" }
            }
            span { (first + 1) " to " (match_count.min(first + SERVICES_PER_PAGE)) " of " (match_count) }
            @if page_index + 1 < pages {
                a rel="next" href=(query.url_with_order_and_page(query.busiest_first, page_index + 1)) { "Next →" }
            }
        }
    }
}

/// Renders the service table. The ARIA roles are explicit because the CSS for narrow screens
/// removes the table semantics.
fn render_table<'a>(
    page_rows: impl Iterator<Item = (&'a str, ServiceRow<'a>)>,
    max_bit_rate: f64,
    dashboard: &Dashboard,
) -> Html {
    let node = &dashboard.latest_sample.status.value.node_name;
    html! {
        table role="table" aria-describedby="rates" {
            thead role="rowgroup" {
                tr role="row" {
                    @for name in ["Service", "Address → node", "Backends", "New flows", "Traffic"] {
                        th role="columnheader" scope="col" { (name) }
                    }
                }
            }
            tbody role="rowgroup" { @for (name, row) in page_rows { (render_row(name, &row, max_bit_rate, dashboard)) } }
        }
        p #rates .soft {
            "Flows and traffic are those of " (node) " alone. Clients' packets arrive at the node "
            "that announces the address, and that node counts them."
        }
    }
}

fn render_row(name: &str, row: &ServiceRow<'_>, max_bit_rate: f64, dashboard: &Dashboard) -> Html {
    let frontends = row.frontends_with_announcing_nodes(dashboard);
    let local_node = dashboard.latest_sample.status.value.node_name.as_str();
    // If another node receives the packets, name that node instead of showing a misleading zero.
    let remote_owner = frontends.iter().filter_map(|(_, owner)| *owner);
    let remote_owner = remote_owner.min_by_key(|owner| *owner != local_node);
    let remote_owner =
        remote_owner.filter(|owner| *owner != local_node && row.total_bit_rate() == 0.0);
    html! {
        tr role="row" data-key=(name) {
            th role="rowheader" scope="row" {
                @if row.has_problem { (render_icon("fails")) } (lb_model::label_service(name))
                @for reason in row.service_entries.iter().filter_map(|service| service.no_address_reason.as_ref()) {
                    " " small { "has no address: " (reason) }
                }
            }
            td role="cell" { (render_frontends(row, &frontends, !dashboard.latest_sample.status.value.bgp_sessions.is_empty())) }
            td role="cell" { (render_backends(row)) }
            @if let Some(node) = remote_owner {
                td.number.soft role="cell" colspan="2" { "counted on " (node) }
            } @else {
                td.number role="cell" { (format_rate(row.rates.map(|rates| rates.new_flows_per_second), "flows")) }
                td.number role="cell" {
                    (format_bit_rate(row.rates.map(|_| row.total_bit_rate()))) (render_fraction_bar(row.total_bit_rate() / max_bit_rate.max(1.0)))
                }
            }
        }
    }
}

/// Renders a horizontal bar for a fraction from 0 to 1.
fn render_fraction_bar(share: f64) -> Html {
    html! {
        svg.bar viewBox="0 0 100 1" preserveAspectRatio="none" aria-hidden="true" {
            rect width=(format!("{:.0}", 100.0 * share)) height="1" {}
        }
    }
}

fn render_frontends(
    row: &ServiceRow<'_>,
    frontends: &[(&str, Option<&str>)],
    has_bgp_peers: bool,
) -> Html {
    let internal_frontend = row
        .service_entries
        .iter()
        .flat_map(|service| &service.in_cluster_frontends)
        .next();
    let node_port = row
        .service_entries
        .iter()
        .find_map(|service| service.node_port);
    html! {
        @for (frontend, owner) in frontends.iter().take(2) {
            div {
                (frontend)
                span.soft aria-hidden="true" { " → " }
                span.hidden { " announced by " }
                @match owner {
                    Some(node) => strong { (node) },
                    None => span.soft {
                        // This node does not know which other nodes advertise a VIP by BGP.
                        @if has_bgp_peers { "no node by ARP or NDP" } @else { "no node" }
                    },
                }
            }
        }
        @if frontends.len() > 2 { div.soft { "and " (frontends.len() - 2) " more" } }
        @if frontends.is_empty() {
            @match (node_port, internal_frontend) {
                (Some(port), _) => { "port " (port) " of each node" }
                (None, Some(frontend)) => { (frontend) span.soft { " inside the cluster" } }
                (None, None) => span.soft { "none" },
            }
        }
    }
}

/// Renders a service's backends as icons grouped by node, which expand into a detailed list.
fn render_backends(row: &ServiceRow<'_>) -> Html {
    let mut by_node: BTreeMap<&str, Vec<&'static str>> = BTreeMap::new();
    for (backend, _) in &row.backends {
        let icons = by_node.entry(backend.node.as_deref().unwrap_or_default());
        icons.or_default().push(backend_icon(backend));
    }
    let ready = row
        .backends
        .iter()
        .filter(|(backend, _)| backend.condition == "ready");
    let (ready, total) = (ready.count(), row.backends.len());
    let flows: f64 = row
        .backends
        .iter()
        .flat_map(|(_, rates)| rates)
        .map(|rates| rates.new_flows_per_second)
        .sum();
    if total == 0 {
        return html! { span.soft { "no backends" } };
    }
    html! {
        details {
            summary {
                span.whole { (ready) " of " (total) " ready" } " "
                span.picture aria-hidden="true" {
                    @for (node, icons) in by_node.iter().take(MAX_NODES_PER_ROW) {
                        span.on { (node) " " @for icon in icons.iter().take(MAX_ICONS_PER_NODE) { (render_icon(icon)) }
                            @if icons.len() > MAX_ICONS_PER_NODE { "+" (icons.len() - MAX_ICONS_PER_NODE) } }
                    }
                    @if by_node.len() > MAX_NODES_PER_ROW { "and " (by_node.len() - MAX_NODES_PER_ROW) " more nodes" }
                }
            }
            ul.river {
                @for (backend, rates) in row.backends.iter().take(MAX_LISTED_BACKENDS) {
                    li { (render_backend_item(backend, rates.filter(|_| flows > 0.0).map(|rates| rates.new_flows_per_second / flows))) }
                }
                @if total > MAX_LISTED_BACKENDS { li { "and " (total - MAX_LISTED_BACKENDS) " more; " code { "naru backends" }
                    " lists all" } }
            }
        }
    }
}

fn render_backend_item(backend: &Backend, share: Option<f64>) -> Html {
    let error = backend
        .health
        .as_ref()
        .and_then(|health| health.error.as_ref());
    // The bar's thickness is proportional to the backend's share of new flows.
    let thickness = 14.0 * share.unwrap_or_default();
    html! {
        svg.branch viewBox="0 0 24 16" preserveAspectRatio="none" aria-hidden="true" {
            rect width="24" y=(format!("{:.1}", 8.0 - thickness / 2.0)) height=(format!("{thickness:.1}")) {}
        }
        (render_icon(backend_icon(backend)))
        @if let Some(name) = &backend.name { (name) " " }
        span.soft { (backend.address) }
        @if let Some(node) = &backend.node { " on " (node) }
        ": " (backend.condition)
        @if let Some(error) = error { " (" (error) ")" }
        @if let Some(share) = share {
            ", " (format!("{:.0}", 100.0 * share)) " % of flows"
        }
    }
}
