//! The per-packet measurements that can be taken of a candidate.

use anyhow::Result;
use lb_common::{Family, ForwardingMode, Hook};

use super::candidate::{ForwarderUnderTest, TrafficDirection};
use crate::kind::ForwarderKind;

/// A kind of per-packet measurement. All but one yield nanoseconds per packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PacketTimeMeasurement {
    /// The full packet path for established flows, with the given frame size on the wire in bytes.
    FullPath(TrafficDirection, usize),
    /// Naru's BPF program in isolation, minus the time of a stub program.
    ProgramOnly(Hook, TrafficDirection),
    /// Naru's XDP program behind its dispatcher, as a percentage of the program alone.
    Dispatcher,
    /// The full packet path for the first packet of new flows.
    NewFlows,
}

/// Number of flows created in each round when measuring the time for the first packet of a flow.
pub(crate) const NEW_FLOWS_PER_ROUND: u32 = 1 << 15;

// === impl Measurement ===

impl PacketTimeMeasurement {
    /// Returns all measurements of established flows, with one full-path measurement per direction
    /// and frame size.
    pub(crate) fn all_for_established_flows(frame_sizes: &[u16]) -> Vec<Self> {
        let (forward, reply) = (TrafficDirection::Forward, TrafficDirection::Reply);
        let path = |direction| {
            let sizes = frame_sizes.iter().map(|size| usize::from(*size));
            sizes.map(move |size| Self::FullPath(direction, size))
        };
        let mut all: Vec<Self> = path(forward).chain(path(reply)).collect();
        all.extend([
            Self::ProgramOnly(Hook::Xdp, forward),
            Self::Dispatcher,
            Self::ProgramOnly(Hook::Xdp, reply),
            Self::ProgramOnly(Hook::TcIngress, forward),
            Self::ProgramOnly(Hook::TcEgress, reply),
        ]);
        all
    }

    /// Returns whether this measurement applies to the given candidate.
    pub(crate) fn applies_to(self, kind: ForwarderKind) -> bool {
        match self {
            Self::FullPath(TrafficDirection::Forward, _) | Self::NewFlows => true,
            Self::FullPath(TrafficDirection::Reply, _) => kind.forwards_replies(),
            Self::ProgramOnly(Hook::Xdp, TrafficDirection::Forward) | Self::Dispatcher => {
                matches!(kind, ForwarderKind::Naru(..) | ForwarderKind::NaruNonVip)
            }
            Self::ProgramOnly(Hook::Xdp, TrafficDirection::Reply) => {
                matches!(kind, ForwarderKind::Naru(_, ForwardingMode::Nat))
            }
            Self::ProgramOnly(Hook::TcIngress | Hook::TcEgress, _) => {
                matches!(
                    kind,
                    ForwarderKind::Naru(_, ForwardingMode::Local) | ForwarderKind::NaruNonVip
                )
            }
        }
    }

    /// Takes one sample of this measurement. Returns nanoseconds per packet.
    pub(crate) fn take_sample(
        self,
        candidate: &mut ForwarderUnderTest,
        flows: u32,
        packets: u32,
    ) -> Result<f64> {
        match self {
            Self::FullPath(direction, size) => {
                candidate.time_end_to_end_forwarding(direction, size, flows, packets)
            }
            Self::ProgramOnly(hook, direction) => {
                candidate.time_bpf_program(hook, direction, flows, packets)
            }
            Self::Dispatcher => candidate.compare_dispatcher_with_program(flows, packets),
            Self::NewFlows => candidate.time_new_flows(NEW_FLOWS_PER_ROUND),
        }
    }

    /// Returns the file name of this measurement's chart, or `None` if it has no chart.
    pub(crate) fn chart_file_name(self, family: Family) -> Option<String> {
        let family = family_name(family).trim_start_matches("IP");
        match self {
            Self::FullPath(TrafficDirection::Forward, size) => {
                Some(format!("forward-{family}-{size}.svg"))
            }
            Self::FullPath(TrafficDirection::Reply, size) => {
                Some(format!("reply-{family}-{size}.svg"))
            }
            Self::ProgramOnly(..) | Self::Dispatcher | Self::NewFlows => None,
        }
    }

    /// Returns the title of this measurement's result table.
    pub(crate) fn table_title(self, family: Family) -> String {
        let family = family_name(family);
        let towards = |direction| match direction {
            TrafficDirection::Forward => "to the pods",
            TrafficDirection::Reply => "replies",
        };
        match self {
            Self::FullPath(direction, size) => {
                let towards = towards(direction);
                format!("The whole path, {towards}: {family}, {size} bytes")
            }
            Self::ProgramOnly(hook, direction) => {
                let hook = match hook {
                    Hook::Xdp => "XDP",
                    Hook::TcIngress => "TC ingress",
                    Hook::TcEgress => "TC egress",
                };
                let towards = towards(direction);
                format!("The program alone at {hook}, {towards}: {family}")
            }
            Self::Dispatcher => {
                format!("The XDP program with its dispatcher, in % of the program alone: {family}")
            }
            Self::NewFlows => format!("The whole path, first packets of flows: {family}, 64 bytes"),
        }
    }
}

/// Returns the name of an address family: `IPv4` or `IPv6`.
pub(crate) const fn family_name(family: Family) -> &'static str {
    match family {
        Family::V4 => "IPv4",
        Family::V6 => "IPv6",
    }
}
