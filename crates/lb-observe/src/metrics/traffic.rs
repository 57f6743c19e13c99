//! The metrics of each service and each backend. A large cluster has hundreds of thousands of these series, so
//! their labels are borrowed.

use std::{collections::BTreeSet, fmt, sync::Arc};

use itertools::Itertools;
use lb_api::{Backend, Service, Status, TrafficCounters};
use lb_findings::FindingId;
use prometheus_client::encoding::DescriptorEncoder;

use super::family::{MetricKind, encode_borrowed_family};

/// The part of a [`Backend`] that the metrics need.
#[derive(Debug)]
pub(super) struct BackendSample {
    service: Arc<str>,
    address: Box<str>,
    pod: Box<str>,
    node: Box<str>,
    id: Box<str>,
    is_ready: bool,
    traffic: TrafficCounters,
}

impl BackendSample {
    /// Adds the `backends` that are in the maps to `samples`.
    pub(super) fn extend_from(samples: &mut Vec<Self>, backends: Vec<Backend>) {
        for backend in backends.into_iter().filter(Backend::is_in_maps) {
            let previous = samples.last().map(|sample| &sample.service);
            let service = previous.filter(|name| ***name == backend.service).cloned();
            samples.push(Self {
                service: service.unwrap_or_else(|| backend.service.into()),
                address: backend.address.to_string().into(),
                pod: backend.name.unwrap_or_default().into(),
                node: backend.node.unwrap_or_default().into(),
                id: backend.id.into(),
                is_ready: backend.condition == "ready",
                traffic: backend.traffic,
            });
        }
    }

    fn list_labels(&self) -> [(&'static str, &str); 3] {
        [
            ("backend", &self.address),
            ("pod", &self.pod),
            ("node", &self.node),
        ]
    }
}

/// Encodes the metrics of `services`, which are sorted by name.
pub(super) fn encode_service_metrics(
    encoder: &mut DescriptorEncoder<'_>,
    services: &[Service],
    status: &Status,
) -> fmt::Result {
    let with_frontend = services.iter().map(|service| {
        let frontend = service.frontend_for_display().cloned();
        let frontend = frontend.or_else(|| service.node_port.map(|port| format!("*:{port}")));
        (service, frontend.unwrap_or_default())
    });
    let mut rows = Vec::from_iter(with_frontend);
    rows.sort_by(|left, right| (&left.0.name, &left.1).cmp(&(&right.0.name, &right.1)));
    encode_traffic_metrics(encoder, "service", &rows, |(service, frontend)| {
        (
            [("service", &service.name), ("frontend", frontend)],
            &service.traffic,
        )
    })?;
    let findings = status.list_findings();
    let unserved = findings.iter().filter(|finding| {
        finding.node == status.node_name && finding.id == FindingId::NoBackend.name()
    });
    let unserved: BTreeSet<&String> = unserved.map(|finding| &finding.subject).collect();
    // A dual-stack service has an entry for each family.
    let distinct = || {
        services
            .chunk_by(|left, right| left.name == right.name)
            .flat_map(<[_]>::last)
    };
    let without_backend = distinct().map(|service| {
        let is_unserved = unserved.contains(&service.name);
        ([("service", service.name.as_str())], is_unserved.into())
    });
    let help = "1 if no node has a backend of the service that takes new flows";
    let name = "naru_service_without_backend";
    encode_borrowed_family(encoder, MetricKind::Gauge, name, help, without_backend)?;
    let usable = distinct().map(|service| {
        (
            [("service", service.name.as_str())],
            service.ready_backends as u64,
        )
    });
    let help = "Backends that take new flows; with externalTrafficPolicy Local, those on this node";
    encode_borrowed_family(
        encoder,
        MetricKind::Gauge,
        "naru_service_backends",
        help,
        usable,
    )
}

pub(super) fn encode_backend_metrics(
    encoder: &mut DescriptorEncoder<'_>,
    backends: &[BackendSample],
) -> fmt::Result {
    // Each service that shares an endpoint lists it with the full counters, under one ID.
    let mut unique = Vec::from_iter(backends.iter().rev());
    unique.sort_by_key(|backend| &backend.id);
    unique.dedup_by_key(|backend| &backend.id);
    unique.sort_by_key(|backend| (&backend.address, &backend.pod, &backend.node));
    encode_traffic_metrics(encoder, "backend", &unique, |backend| {
        (backend.list_labels(), &backend.traffic)
    })?;
    let ready = backends.iter().map(|backend| {
        let [address, pod, node] = backend.list_labels();
        (
            [("service", &*backend.service), address, pod, node],
            backend.is_ready.into(),
        )
    });
    let help = "1 if the backend takes new flows";
    encode_borrowed_family(
        encoder,
        MetricKind::Gauge,
        "naru_backend_ready",
        help,
        ready,
    )
}

/// The end of the name, the help text and the value of each traffic counter.
type TrafficMetric = (&'static str, &'static str, fn(&TrafficCounters) -> u64);

const TRAFFIC_METRICS: [TrafficMetric; 5] = [
    ("received_packets", "Packets from clients", |traffic| {
        traffic.packets_in
    }),
    ("received_bytes", "Bytes from clients", |traffic| {
        traffic.bytes_in
    }),
    ("sent_packets", "Packets to clients", |traffic| {
        traffic.packets_out
    }),
    ("sent_bytes", "Bytes to clients", |traffic| {
        traffic.bytes_out
    }),
    ("flows", "New flows", |traffic| traffic.new_flows),
];

/// Encodes the five traffic counters. `scope` is the middle part of their names. Neighbours in `rows` that have the
/// same labels are summed.
fn encode_traffic_metrics<'a, T, const N: usize>(
    encoder: &mut DescriptorEncoder<'_>,
    scope: &str,
    rows: &'a [T],
    describe: impl Fn(&'a T) -> ([(&'static str, &'a str); N], &'a TrafficCounters),
) -> fmt::Result {
    for (name, help, value) in TRAFFIC_METRICS {
        let counts = rows
            .iter()
            .map(&describe)
            .map(|(labels, traffic)| (labels, value(traffic)));
        let sums = counts.coalesce(|left, right| match left.0 == right.0 {
            true => Ok((left.0, left.1.saturating_add(right.1))),
            false => Err((left, right)),
        });
        encode_borrowed_family(
            encoder,
            MetricKind::Counter,
            &format!("naru_{scope}_{name}"),
            help,
            sums,
        )?;
    }
    Ok(())
}
