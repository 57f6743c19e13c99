//! Defines the metrics that the agent and the controller export.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use itertools::Itertools;
use lb_api::{
    ProblemKind, Reply, Request, Selection, Service, Status, VerdictCount, server::PendingRequest,
};
use lb_common::Verdict;
use lb_ipam::{AddressCount, PoolUsage};
use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeMetric},
    metrics::{MetricType, histogram::Histogram},
};
use tokio::sync::{mpsc, oneshot};

use super::{
    bgp,
    family::{Labels, MetricKind, encode_metric_family},
    flow_table, group,
    traffic::{self, BackendSample},
};

/// The number of services whose backends one request lists. That bounds its memory, and its time in the event loop.
const SERVICES_PER_REQUEST: usize = 1000;

/// A snapshot of the agent's state, from which one scrape's metrics are encoded.
#[derive(Debug)]
pub struct AgentMetrics {
    status: Box<Status>,
    services: Vec<Service>,
    backends: Vec<BackendSample>,
    /// The usage of each pool. Empty in a cluster, where the controller exports the pool metrics.
    pools: Vec<PoolUsage>,
    /// The histogram of reconcile durations, in seconds.
    reconcile_durations: Histogram,
}

/// A snapshot of the controller's state, from which one scrape's metrics are encoded.
#[derive(Clone, Debug, Default)]
pub struct ControllerMetrics {
    /// Whether this controller is the elected leader.
    pub is_leader: bool,
    /// Whether the latest configuration was applied in full. `None` until a valid configuration has
    /// been loaded.
    pub is_latest_config_applied: Option<bool>,
    /// The usage of each pool. Only the leader reports it.
    pub pools: Vec<PoolUsage>,
    /// Number of Services without an address. Only the leader reports it.
    pub services_without_address_count: usize,
}

impl AgentMetrics {
    /// Collects a snapshot by sending control requests to the agent. Returns `None` if the agent is
    /// shutting down. `include_pools` is set if the agent allocates addresses itself.
    pub async fn collect(
        requests: mpsc::Sender<PendingRequest>,
        include_pools: bool,
        reconcile_durations: Histogram,
    ) -> Option<Self> {
        let Reply::Status(status) = send_request(&requests, Request::Status).await? else {
            return None;
        };
        let Reply::Services(services) = send_request(&requests, Request::Services).await? else {
            return None;
        };
        let (mut backends, names) = (Vec::new(), services.iter().map(|service| &service.name));
        for batch in Vec::from_iter(names.dedup()).chunks(SERVICES_PER_REQUEST) {
            let selection = Selection::Exactly(batch.iter().copied().cloned().collect());
            let Reply::Backends(listed) =
                send_request(&requests, Request::BackendsAmong(selection)).await?
            else {
                return None;
            };
            BackendSample::extend_from(&mut backends, listed);
        }
        let pools = match include_pools {
            true => send_request(&requests, Request::Pools).await?,
            false => Reply::Failed(String::new()),
        };
        Some(Self {
            status,
            services,
            backends,
            pools: match pools {
                Reply::Pools(pools) => pools.pools,
                // The request fails until the first valid configuration is loaded.
                _ => Vec::new(),
            },
            reconcile_durations,
        })
    }

    /// Returns the Services, as `namespace/name`, that have a frontend on each address.
    fn group_services_by_address(&self) -> BTreeMap<&str, BTreeSet<&str>> {
        let mut by_address: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
        for service in &self.services {
            for (host, _) in service
                .frontends
                .iter()
                .filter_map(|frontend| frontend.rsplit_once(':'))
            {
                let names = by_address.entry(host.trim_matches(['[', ']'])).or_default();
                names.extend(service.name.rsplit_once(':').map(|(name, _)| name));
            }
        }
        by_address
    }
}

async fn send_request(requests: &mpsc::Sender<PendingRequest>, request: Request) -> Option<Reply> {
    let (sender, reply) = oneshot::channel();
    requests.send((request, sender)).await.ok()?;
    reply.await.ok()
}

/// Encodes the pool usage metrics under MetalLB's metric names.
fn encode_pool_metrics(encoder: &mut DescriptorEncoder<'_>, pools: &[PoolUsage]) -> fmt::Result {
    for (infix, family) in [("", ""), ("ipv4_", "IPv4 "), ("ipv6_", "IPv6 ")] {
        let count = |counts: AddressCount| match infix {
            "ipv4_" => counts.v4,
            "ipv6_" => counts.v6,
            _ => counts.v4.saturating_add(counts.v6),
        };
        let mut encode = |name: &str, help: &str, select: fn(&PoolUsage) -> AddressCount| {
            let rows = pools
                .iter()
                .map(|pool| (vec![("pool", pool.name.clone())], count(select(pool))));
            let (name, help) = (
                format!("metallb_allocator_{infix}{name}"),
                format!("{help} {family}addresses of a pool"),
            );
            encode_metric_family(encoder, MetricKind::Gauge, &name, &help, rows)
        };
        encode("addresses_in_use_total", "Assigned", |pool| pool.in_use)?;
        encode("addresses_total", "All", |pool| pool.size)?;
    }
    Ok(())
}

/// Encodes this node's own findings. Prometheus scrapes the other nodes for theirs.
fn encode_findings(encoder: &mut DescriptorEncoder<'_>, status: &Status) -> fmt::Result {
    let findings = status.list_findings();
    let own = findings
        .iter()
        .filter(|finding| finding.node == status.node_name);
    let rows = own.map(|finding| {
        let labels = vec![
            ("id", finding.id.clone()),
            ("severity", finding.severity.name().to_owned()),
            ("subject", finding.subject.clone()),
            ("node", finding.node.clone()),
        ];
        (labels, 1)
    });
    let help = "A finding of `naru status` on this node; always 1";
    encode_metric_family(
        encoder,
        MetricKind::Gauge,
        "naru_finding",
        help,
        BTreeMap::from_iter(rows),
    )
}

/// Encodes the configuration status metrics under MetalLB's metric names.
fn encode_config_status(
    encoder: &mut DescriptorEncoder<'_>,
    loaded: bool,
    stale: bool,
) -> fmt::Result {
    let unlabelled = |value: bool| [(Labels::new(), u64::from(value))];
    encode_metric_family(
        encoder,
        MetricKind::Gauge,
        "metallb_k8s_client_config_loaded_bool",
        "1 if a valid configuration is applied",
        unlabelled(loaded),
    )?;
    encode_metric_family(
        encoder,
        MetricKind::Gauge,
        "metallb_k8s_client_config_stale_bool",
        "1 if the newest configuration was refused, or if a pool or an advertisement is invalid. In \
         manifests any invalid object sets it; in a cluster an invalid Service does not",
        unlabelled(stale),
    )
}

impl Collector for AgentMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let encoder = &mut encoder;
        let Self {
            status,
            services,
            backends,
            pools,
            reconcile_durations,
        } = self;
        let node = || ("node", status.node_name.clone());
        let build = vec![("version", status.version.clone()), node()];
        let with_commit = [build.clone(), vec![("commit", status.commit.clone())]].concat();
        encode_metric_family(
            encoder,
            MetricKind::Gauge,
            "naru_build",
            "Version and node of this agent; always 1",
            [(build, 1)],
        )?;
        encode_metric_family(
            encoder,
            MetricKind::Gauge,
            "naru_build_commit",
            "Version, node and commit of this agent; always 1",
            [(with_commit, 1)],
        )?;
        let verdicts = || status.packet_verdict_counts.iter();
        let labels = |count: &VerdictCount| {
            let fate = Verdict::from_name(&count.verdict).map(|verdict| verdict.fate().name());
            vec![
                ("hook", count.hook.clone()),
                ("verdict", count.verdict.clone()),
                ("fate", fate.unwrap_or_default().to_owned()),
            ]
        };
        let packets = verdicts().map(|count| (labels(count), count.packets));
        let help = "Packets by hook and verdict. The fate is forward, drop, refuse or pass";
        encode_metric_family(encoder, MetricKind::Counter, "naru_packets", help, packets)?;
        let bytes = verdicts().map(|count| (labels(count), count.bytes));
        let help = "Bytes by hook and verdict";
        encode_metric_family(encoder, MetricKind::Counter, "naru_bytes", help, bytes)?;

        encode_findings(encoder, status)?;
        group::encode_node_and_address_move_metrics(encoder, status)?;
        if let Some(table) = &status.flow_table {
            flow_table::encode_usage_metrics(encoder, table)?;
        }

        traffic::encode_service_metrics(encoder, services, status)?;
        traffic::encode_backend_metrics(encoder, backends)?;

        let services_by_address = self.group_services_by_address();
        let by_layer2 = status
            .announced_vips
            .iter()
            .map(|claim| (claim.vip, "layer2"));
        let by_bgp = status.advertised_routes.keys().map(|ip| (*ip, "bgp"));
        let announced = by_layer2.chain(by_bgp).flat_map(|(ip, protocol)| {
            let ip = ip.to_string();
            let services = services_by_address.get(ip.as_str());
            let labels = move |service: &str| {
                vec![
                    ("service", service.to_owned()),
                    ("protocol", protocol.to_owned()),
                    ("node", status.node_name.clone()),
                    ("ip", ip.clone()),
                ]
            };
            let labels: Vec<_> = services
                .into_iter()
                .flatten()
                .copied()
                .map(labels)
                .collect();
            labels
        });
        let announced: BTreeSet<Labels> = announced.collect();
        let announced = announced.into_iter().map(|labels| (labels, 1));
        let help = "Services whose address this node announces";
        encode_metric_family(
            encoder,
            MetricKind::Gauge,
            "metallb_speaker_announced",
            help,
            announced,
        )?;
        type ArpNdpCounterGetter = fn(&lb_api::AnnouncedVip) -> u64;
        let frames: [(&str, &str, ArpNdpCounterGetter); 3] = [
            (
                "requests_received",
                "ARP and NDP requests for an address",
                |claim| claim.arp_ndp_requests_received,
            ),
            (
                "responses_sent",
                "Replies to ARP and NDP requests for an address",
                |claim| claim.arp_ndp_replies_sent,
            ),
            (
                "gratuitous_sent",
                "Unsolicited ARP and NDP frames for an address",
                |claim| claim.gratuitous_arp_ndp_sent,
            ),
        ];
        for (name, help, value) in frames {
            let mut by_ip: BTreeMap<String, u64> = BTreeMap::new();
            for claim in &status.announced_vips {
                let sum = by_ip.entry(claim.vip.to_string()).or_default();
                *sum = sum.saturating_add(value(claim));
            }
            let rows = by_ip
                .into_iter()
                .map(|(ip, count)| (vec![("ip", ip)], count));
            let name = format!("metallb_layer2_{name}");
            encode_metric_family(encoder, MetricKind::Gauge, &name, help, rows)?;
        }

        bgp::encode_session_metrics(encoder, &status.bgp_sessions)?;

        let answered = status
            .announced_vips
            .iter()
            .map(|claim| (claim.vip.to_string(), 0));
        let unanswered = status.findings.problems.iter();
        let unanswered = unanswered.filter(|problem| problem.kind == ProblemKind::VipUnanswered);
        let unanswered = unanswered.map(|problem| (problem.affected_object.clone(), 1));
        let unanswered: BTreeMap<String, u64> = answered.chain(unanswered).collect();
        let unanswered = unanswered
            .into_iter()
            .map(|(ip, value)| (vec![("ip", ip)], value));
        let help = "1 if no node answers for an address although its service has backends; 0 on the \
                    node that answers";
        encode_metric_family(
            encoder,
            MetricKind::Gauge,
            "naru_address_unanswered",
            help,
            unanswered,
        )?;

        let help = "Time from the first notice of a change in the source to the updated maps";
        let name = "naru_reconcile_seconds";
        let histogram_encoder =
            encoder.encode_descriptor(name, help, None, MetricType::Histogram)?;
        reconcile_durations.encode(histogram_encoder)?;

        let source = &status.config_source;
        encode_config_status(
            encoder,
            source.config_age_secs.is_some(),
            !source.is_latest_config_applied || source.has_invalid_pool_or_advertisement,
        )?;
        let help = "Notes and warnings of `naru status`";
        let rows = [
            (
                vec![("kind", "note".to_owned())],
                source.non_fatal_diagnostics.len() as u64,
            ),
            (
                vec![("kind", "warning".to_owned())],
                status.findings.warnings.len() as u64,
            ),
        ];
        encode_metric_family(encoder, MetricKind::Gauge, "naru_messages", help, rows)?;
        match pools.is_empty() {
            true => Ok(()),
            false => encode_pool_metrics(encoder, pools),
        }
    }
}

impl Collector for ControllerMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let encoder = &mut encoder;
        let unlabelled = |value: u64| [(Labels::new(), value)];
        let help = "1 on the active controller";
        encode_metric_family(
            encoder,
            MetricKind::Gauge,
            "naru_controller_leads",
            help,
            unlabelled(self.is_leader.into()),
        )?;
        if !self.is_leader {
            return Ok(());
        }
        encode_config_status(
            encoder,
            self.is_latest_config_applied.is_some(),
            self.is_latest_config_applied == Some(false),
        )?;
        let help = "Services of type LoadBalancer without an address";
        let without_address = unlabelled(self.services_without_address_count as u64);
        encode_metric_family(
            encoder,
            MetricKind::Gauge,
            "naru_services_without_address",
            help,
            without_address,
        )?;
        encode_pool_metrics(encoder, &self.pools)
    }
}
