//! The views of `naru top`. Each builds a table from the dashboard data.

use std::{
    collections::{HashMap, HashSet},
    net::IpAddr,
};

use clap::ValueEnum;
use lb_api::{Backend, ElectionReport, Service};
use lb_common::verdict::PacketAction;
use lb_model::label_service;
use lb_observe::dashboard::{
    Dashboard, TrafficRates, VipOwnership, service_key, service_vips, verdict_by_name,
};
use lb_source::flags::Vip;

use super::view_table::{Cell, Column, Row, Severity, ViewTable};
use crate::cli::{election_report, show};

/// A view of `naru top`, shown as one tab.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum View {
    /// Services, with the owner of each address
    Services,
    /// Backends, with their share of the new flows
    Backends,
    /// Virtual IPs, with the node that announces each
    Owners,
    /// Packet counters for each verdict
    Verdicts,
}

static SERVICE_COLUMNS: [Column; 10] = [
    Column::text("SERVICE", 0),
    Column::text("FRONTENDS", 1),
    Column::text("OWNER", 2),
    Column::text("ALGORITHM", 5),
    Column::numeric("READY", 0),
    Column::numeric("FLOWS/S", 0),
    Column::numeric("PPS-IN", 0),
    Column::numeric("PPS-OUT", 0),
    Column::numeric("BPS-IN", 4),
    Column::numeric("BPS-OUT", 3),
];
static BACKEND_COLUMNS: [Column; 13] = [
    Column::text("SERVICE", 1),
    Column::text("BACKEND", 0),
    Column::text("ADDRESS", 4),
    Column::text("NODE", 2),
    Column::text("MODE", 7),
    Column::text("STATE", 0),
    Column::numeric("WEIGHT", 6),
    Column::numeric("SHARE", 0),
    Column::numeric("FLOWS/S", 0),
    Column::numeric("PPS-IN", 0),
    Column::numeric("PPS-OUT", 3),
    Column::numeric("BPS-IN", 8),
    Column::numeric("BPS-OUT", 5),
];
static OWNER_COLUMNS: [Column; 6] = [
    Column::text("VIP", 0),
    Column::text("OWNER", 0),
    Column::text("HERE", 1),
    Column::text("SERVICES", 2),
    Column::numeric("FOR", 0),
    Column::numeric("CONFLICTS", 3),
];
static VERDICT_COLUMNS: [Column; 6] = [
    Column::text("VERDICT", 0),
    Column::text("FATE", 0),
    Column::text("HOOK", 1),
    Column::numeric("PACKETS", 2),
    Column::numeric("PPS", 0),
    Column::numeric("BPS", 3),
];

impl View {
    /// All views, in the order of the keys 1 to 4.
    pub(super) const ALL: [Self; 4] =
        [Self::Services, Self::Backends, Self::Owners, Self::Verdicts];

    /// Returns the title of the view's tab.
    pub(super) const fn title(self) -> &'static str {
        match self {
            Self::Services => "Services",
            Self::Backends => "Backends",
            Self::Owners => "Owners",
            Self::Verdicts => "Verdicts",
        }
    }

    /// Returns the view's column definitions.
    pub(super) fn columns(self) -> &'static [Column] {
        match self {
            Self::Services => &SERVICE_COLUMNS,
            Self::Backends => &BACKEND_COLUMNS,
            Self::Owners => &OWNER_COLUMNS,
            Self::Verdicts => &VERDICT_COLUMNS,
        }
    }

    /// Returns the index of the initial sort column: the packet rate for services and verdicts,
    /// otherwise the first column.
    pub(super) fn default_sort_column(self) -> usize {
        let name = match self {
            Self::Services => "PPS-IN",
            Self::Verdicts => "PPS",
            Self::Backends | Self::Owners => return 0,
        };
        let index = self.columns().iter().position(|column| column.name == name);
        index.unwrap_or_default()
    }

    /// Builds the view's table, ordered by name. `service` restricts the backends view to one
    /// service. `election` adds details to the row of its VIP in the owners view.
    pub(super) fn build_table(
        self,
        dashboard: &Dashboard,
        service: Option<&str>,
        election: Option<&ElectionReport>,
    ) -> ViewTable {
        let rows = match self {
            Self::Services => service_rows(dashboard),
            Self::Backends => backend_rows(dashboard, service),
            Self::Owners => vip_owner_rows(dashboard, election),
            Self::Verdicts => packet_verdict_rows(dashboard),
        };
        let columns = self.columns();
        ViewTable { columns, rows }
    }
}

fn service_rows(dashboard: &Dashboard) -> Vec<Row> {
    let mut backend_counts: HashMap<(&str, bool), usize> = HashMap::new();
    for backend in &dashboard.latest_sample.backends.value {
        let family = (backend.service.as_str(), backend.address.is_ipv6());
        *backend_counts.entry(family).or_default() += 1;
    }
    let row = |(service, rates): (&Service, &Option<TrafficRates>)| {
        let total = backend_counts.get(&(service.name.as_str(), is_ipv6_service(service)));
        // The slot table may still count backends that are being removed.
        let total = total
            .copied()
            .unwrap_or_default()
            .max(service.ready_backends);
        let mut detail = show::format_frontends(service);
        if let Some(reason) = &service.no_address_reason {
            detail = format!("{detail}; no address: {reason}");
        }
        Row {
            key: service_key(service),
            cells: vec![
                Cell::Text(label_service(&service.name).to_owned()),
                Cell::Text(format_frontend_summary(service)),
                Cell::Text(format_vip_owner_nodes(service, dashboard)),
                Cell::Text(service.algorithm.clone()),
                Cell::CountOfTotal(service.ready_backends, total),
                Cell::Rate(rates.map(|rates| rates.new_flows_per_second)),
                Cell::Rate(rates.map(|rates| rates.packets_in_per_second)),
                Cell::Rate(rates.map(|rates| rates.packets_out_per_second)),
                Cell::Rate(rates.map(|rates| rates.bits_in_per_second)),
                Cell::Rate(rates.map(|rates| rates.bits_out_per_second)),
            ],
            severity: match service.ready_backends {
                0 => Severity::Critical,
                ready if ready < total => Severity::Warning,
                _ => Severity::Normal,
            },
            detail_text_when_selected: detail,
        }
    };
    let services = dashboard.latest_sample.services.value.iter();
    services.zip(&dashboard.service_rates).map(row).collect()
}

fn is_ipv6_service(service: &Service) -> bool {
    let first = service
        .frontends
        .first()
        .or(service.in_cluster_frontends.first());
    let first = first.and_then(|frontend| frontend.parse::<Vip>().ok());
    first.is_some_and(|Vip(frontend)| frontend.addr.is_ipv6())
}

/// Formats one address and port of a service, preferably a VIP, followed by the number of its other
/// frontends. The default `/tcp` is omitted.
fn format_frontend_summary(service: &Service) -> String {
    let Some(first) = service.frontend_for_display() else {
        return "-".to_owned();
    };
    let first = first.strip_suffix("/tcp").unwrap_or(first);
    match service.frontends.len() + service.in_cluster_frontends.len() {
        1 => first.to_owned(),
        count => format!("{first} +{}", count - 1),
    }
}

fn format_vip_owner_nodes(service: &Service, dashboard: &Dashboard) -> String {
    let addresses = service_vips(service);
    let owners = addresses
        .iter()
        .filter_map(|ip| dashboard.vip_owners.get(ip));
    let mut owners: Vec<&str> = owners
        .filter_map(|ownership| ownership.owner.as_deref())
        .collect();
    owners.sort_unstable();
    owners.dedup();
    match owners.as_slice() {
        [] => "-".to_owned(),
        names => names.join(","),
    }
}

fn backend_rows(dashboard: &Dashboard, service: Option<&str>) -> Vec<Row> {
    let backends_with_rates = || {
        dashboard
            .latest_sample
            .backends
            .value
            .iter()
            .zip(&dashboard.backend_rates)
    };
    let mut flows: HashMap<&str, f64> = HashMap::new();
    for (backend, rates) in backends_with_rates() {
        *flows.entry(&backend.service).or_default() +=
            rates.map_or(0.0, |rates| rates.new_flows_per_second);
    }
    let row = |(backend, rates): (&Backend, &Option<TrafficRates>)| {
        let service_flows = flows
            .get(backend.service.as_str())
            .filter(|total| **total > 0.0);
        let share =
            rates.and_then(|rates| service_flows.map(|total| rates.new_flows_per_second / total));
        let or_dash = |text: &Option<String>| text.clone().unwrap_or_else(|| "-".to_owned());
        let address = backend.address.to_string();
        let health = backend.health.as_ref().map(show::format_health);
        let health = health.map(|text| format!(", {text}")).unwrap_or_default();
        Row {
            key: format!("{} {address}", backend.service),
            cells: vec![
                Cell::Text(label_service(&backend.service).to_owned()),
                Cell::Text(backend.name.clone().unwrap_or_else(|| address.clone())),
                Cell::Text(address.clone()),
                Cell::Text(or_dash(&backend.node)),
                Cell::Text(backend.forwarding_mode.clone()),
                Cell::Text(backend.condition.clone()),
                Cell::Count(backend.weight.into()),
                Cell::Share(share),
                Cell::Rate(rates.map(|rates| rates.new_flows_per_second)),
                Cell::Rate(rates.map(|rates| rates.packets_in_per_second)),
                Cell::Rate(rates.map(|rates| rates.packets_out_per_second)),
                Cell::Rate(rates.map(|rates| rates.bits_in_per_second)),
                Cell::Rate(rates.map(|rates| rates.bits_out_per_second)),
            ],
            severity: match backend.condition.as_str() {
                "ready" | "backup" => Severity::Normal,
                "draining" | "drained" | "removed" => Severity::Warning,
                _ => Severity::Critical,
            },
            detail_text_when_selected: format!(
                "{} at {address} by {}, weight {}{health}",
                label_service(&backend.service),
                backend.forwarding_mode,
                backend.weight
            ),
        }
    };
    let matches_service =
        |(backend, _): &(&Backend, _)| service.is_none_or(|name| backend.service == name);
    backends_with_rates()
        .filter(matches_service)
        .map(row)
        .collect()
}

fn vip_owner_rows(dashboard: &Dashboard, election: Option<&ElectionReport>) -> Vec<Row> {
    let mut names: HashMap<IpAddr, Vec<&str>> = HashMap::new();
    for service in &dashboard.latest_sample.services.value {
        for ip in service_vips(service) {
            names
                .entry(ip)
                .or_default()
                .push(label_service(&service.name));
        }
    }
    let status = &dashboard.latest_sample.status;
    let row = |(ip, ownership): (&IpAddr, &VipOwnership)| {
        let local_claims = status
            .value
            .announced_vips
            .iter()
            .filter(|claim| claim.vip == *ip);
        let mut seen = HashSet::new();
        let states = local_claims
            .clone()
            .filter(|claim| seen.insert(&claim.state));
        let states: Vec<_> = states.map(|claim| claim.state.as_str()).collect();
        let conflicts = local_claims
            .map(|claim| claim.address_conflict_frames)
            .sum();
        let report = election.filter(|report| report.ip == *ip);
        Row {
            key: ip.to_string(),
            cells: vec![
                Cell::Ip(*ip),
                Cell::Text(
                    ownership
                        .owner
                        .clone()
                        .unwrap_or_else(|| "nobody".to_owned()),
                ),
                Cell::Text(match states.as_slice() {
                    [] => "-".to_owned(),
                    states => states.join(", "),
                }),
                Cell::Text(
                    names
                        .get(ip)
                        .map_or_else(|| "-".to_owned(), |names| names.join(", ")),
                ),
                Cell::Elapsed {
                    seconds: status
                        .received_at
                        .saturating_duration_since(ownership.owner_first_seen_at)
                        .as_secs(),
                    is_lower_bound: !ownership.owner_change_observed,
                },
                Cell::Count(conflicts),
            ],
            severity: match (&ownership.owner, conflicts) {
                (None, _) => Severity::Warning,
                (Some(_), 0) => Severity::Normal,
                (Some(_), _) => Severity::Critical,
            },
            detail_text_when_selected: report.map_or_else(
                || format!("{ip}: asking the agent"),
                election_report::format_election_summary,
            ),
        }
    };
    dashboard.vip_owners.iter().map(row).collect()
}

fn packet_verdict_rows(dashboard: &Dashboard) -> Vec<Row> {
    let counts = dashboard
        .latest_sample
        .verdict_counts
        .value
        .iter()
        .zip(&dashboard.packet_and_bit_rates_by_verdict);
    let mut rows: Vec<Row> = counts
        .map(|(count, rates)| {
            let verdict = verdict_by_name(&count.verdict);
            let (fate, severity) = match verdict.map(|verdict| verdict.fate()) {
                Some(PacketAction::Pass) => ("pass", Severity::Normal),
                Some(PacketAction::Forward) => ("forward", Severity::Normal),
                Some(PacketAction::Refuse) => ("refuse", Severity::Normal),
                Some(PacketAction::Drop) => ("drop", Severity::Warning),
                None => ("-", Severity::Normal),
            };
            let has_traffic = rates.is_some_and(|(packets, _)| packets > 0.0);
            Row {
                key: format!("{} {}", count.verdict, count.hook),
                cells: vec![
                    Cell::Text(count.verdict.clone()),
                    Cell::Text(fate.to_owned()),
                    Cell::Text(count.hook.clone()),
                    Cell::Count(count.packets),
                    Cell::Rate(rates.map(|(packets, _)| packets)),
                    Cell::Rate(rates.map(|(_, bits)| bits)),
                ],
                severity: if has_traffic {
                    severity
                } else {
                    Severity::Normal
                },
                detail_text_when_selected: verdict
                    .map_or_else(String::new, |verdict| verdict.text().to_owned()),
            }
        })
        .collect();
    rows.sort_by(|a, b| a.key.cmp(&b.key));
    rows
}
