//! The metrics of BGP and BFD sessions, under MetalLB's metric names.

use std::{fmt, net::SocketAddr};

use lb_model::{BfdStatus, SessionStatus};
use prometheus_client::encoding::DescriptorEncoder;

use super::family::{
    Labels,
    MetricKind::{self, Counter, Gauge},
    encode_metric_family,
};

/// A table of metric definitions: type, name suffix, help text, and a function that reads the
/// value.
type MetricDefinitions<T> = &'static [(MetricKind, &'static str, &'static str, fn(&T) -> u64)];

const BGP_METRICS: MetricDefinitions<SessionStatus> = &[
    (
        Gauge,
        "session_up",
        "1 if a router exchanges routes with this node",
        |session| session.established.into(),
    ),
    (
        Gauge,
        "announced_prefixes_total",
        "Routes that a router has from this node",
        |session| session.advertised_routes as u64,
    ),
    (
        Counter,
        "updates",
        "UPDATE messages to a router",
        |session| session.message_counts.sent.updates,
    ),
    (
        Gauge,
        "updates_total_received",
        "UPDATE messages from a router",
        |session| session.message_counts.received.updates,
    ),
    (
        Gauge,
        "opens_sent",
        "OPEN messages to a router",
        |session| session.message_counts.sent.opens,
    ),
    (
        Gauge,
        "opens_received",
        "OPEN messages from a router",
        |session| session.message_counts.received.opens,
    ),
    (
        Gauge,
        "keepalives_sent",
        "KEEPALIVE messages to a router",
        |session| session.message_counts.sent.keepalives,
    ),
    (
        Gauge,
        "keepalives_received",
        "KEEPALIVE messages from a router",
        |session| session.message_counts.received.keepalives,
    ),
    (
        Gauge,
        "notifications_sent",
        "NOTIFICATION messages to a router",
        |session| session.message_counts.sent.notifications,
    ),
    (Gauge, "total_sent", "All messages to a router", |session| {
        session.message_counts.sent.total
    }),
    (
        Gauge,
        "total_received",
        "All messages from a router",
        |session| session.message_counts.received.total,
    ),
];

const BFD_METRICS: MetricDefinitions<BfdStatus> = &[
    (
        Gauge,
        "session_up",
        "1 if the BFD session with a router is up",
        |session| session.up.into(),
    ),
    (
        Gauge,
        "control_packet_input",
        "BFD control packets from a router",
        |session| session.packets_received,
    ),
    (
        Gauge,
        "control_packet_output",
        "BFD control packets to a router",
        |session| session.packets_sent,
    ),
    (
        Gauge,
        "session_up_events",
        "Number of times the BFD session with a router came up",
        |session| session.times_up,
    ),
    (
        Gauge,
        "session_down_events",
        "Number of times the BFD session with a router went down",
        |session| session.times_down,
    ),
];

/// Encodes the BGP and BFD metrics of all sessions.
pub(super) fn encode_session_metrics(
    encoder: &mut DescriptorEncoder<'_>,
    sessions: &[SessionStatus],
) -> fmt::Result {
    let labels = |session: &SessionStatus, peer: String| -> Labels {
        let vrf = session.vrf.clone().unwrap_or_else(|| "default".to_owned());
        vec![("peer", peer), ("vrf", vrf)]
    };
    for (kind, name, help, value) in BGP_METRICS {
        let rows = sessions.iter();
        let rows = rows.map(|session| {
            (
                labels(session, session.peer_address.clone()),
                value(session),
            )
        });
        encode_metric_family(encoder, *kind, &format!("metallb_bgp_{name}"), help, rows)?;
    }
    for (kind, name, help, value) in BFD_METRICS {
        let rows = sessions.iter().filter_map(|session| {
            // MetalLB includes the port in the `peer` label only for the BGP metrics.
            let address = session.peer_address.parse::<SocketAddr>();
            let peer = address.map_or(session.peer_address.clone(), |address| {
                address.ip().to_string()
            });
            let labels = labels(session, peer);
            Some((labels, value(session.bfd.as_ref()?)))
        });
        encode_metric_family(encoder, *kind, &format!("metallb_bfd_{name}"), help, rows)?;
    }
    Ok(())
}
