//! Metrics of the sessions with routers, by MetalLB's names.

use std::{fmt, net::SocketAddr};

use prometheus_client::encoding::DescriptorEncoder;

use super::family::{
    Kind::{self, Counter, Gauge},
    Labels, metric,
};
use crate::bgp::{SessionStatus, bfd::DetectionStatus};

/// Name, meaning and value of a metric.
type Metrics<T> = &'static [(Kind, &'static str, &'static str, fn(&T) -> u64)];

const BGP: Metrics<SessionStatus> = &[
    (
        Gauge,
        "session_up",
        "1 if a router exchanges routes with this node",
        |it| it.established.into(),
    ),
    (
        Gauge,
        "announced_prefixes_total",
        "Routes that a router has from this node",
        |it| it.routes as u64,
    ),
    (Counter, "updates", "UPDATE messages to a router", |it| {
        it.messages.sent.updates
    }),
    (
        Gauge,
        "updates_total_received",
        "UPDATE messages of a router",
        |it| it.messages.received.updates,
    ),
    (Gauge, "opens_sent", "OPEN messages to a router", |it| {
        it.messages.sent.opens
    }),
    (Gauge, "opens_received", "OPEN messages of a router", |it| {
        it.messages.received.opens
    }),
    (
        Gauge,
        "keepalives_sent",
        "KEEPALIVE messages to a router",
        |it| it.messages.sent.keepalives,
    ),
    (
        Gauge,
        "keepalives_received",
        "KEEPALIVE messages of a router",
        |it| it.messages.received.keepalives,
    ),
    (
        Gauge,
        "notifications_sent",
        "NOTIFICATION messages to a router",
        |it| it.messages.sent.notifications,
    ),
    (Gauge, "total_sent", "All messages to a router", |it| {
        it.messages.sent.total
    }),
    (Gauge, "total_received", "All messages of a router", |it| {
        it.messages.received.total
    }),
];

const BFD: Metrics<DetectionStatus> = &[
    (
        Gauge,
        "session_up",
        "1 if a router and this node hear each other by BFD",
        |it| it.up.into(),
    ),
    (
        Gauge,
        "control_packet_input",
        "Packets of BFD from a router",
        |it| it.packets_received,
    ),
    (
        Gauge,
        "control_packet_output",
        "Packets of BFD to a router",
        |it| it.packets_sent,
    ),
    (
        Gauge,
        "session_up_events",
        "How often BFD with a router began",
        |it| it.times_up,
    ),
    (
        Gauge,
        "session_down_events",
        "How often BFD with a router ended",
        |it| it.times_down,
    ),
];

/// Writes all of them.
pub(super) fn write(encoder: &mut DescriptorEncoder<'_>, routers: &[SessionStatus]) -> fmt::Result {
    let labels = |it: &SessionStatus, peer: String| -> Labels {
        let vrf = it.vrf.clone().unwrap_or_else(|| "default".to_owned());
        vec![("peer", peer), ("vrf", vrf)]
    };
    for (kind, name, help, value) in BGP {
        let rows = routers.iter();
        let rows = rows.map(|it| (labels(it, it.address.clone()), value(it)));
        metric(encoder, *kind, &format!("metallb_bgp_{name}"), help, rows)?;
    }
    for (kind, name, help, value) in BFD {
        let rows = routers.iter().filter_map(|it| {
            // MetalLB names the port of BGP's metrics alone.
            let address = it.address.parse::<SocketAddr>();
            let peer = address.map_or(it.address.clone(), |it| it.ip().to_string());
            let labels = labels(it, peer);
            Some((labels, value(it.bfd.as_ref()?)))
        });
        metric(encoder, *kind, &format!("metallb_bfd_{name}"), help, rows)?;
    }
    Ok(())
}
