//! The per-packet measurements that can be taken of a candidate.

use anyhow::Result;
use lb_common::{Family, Hook, Mode};

use super::candidate::{Candidate, Direction};
use crate::kind::CandidateKind;

/// A kind of per-packet measurement. Each yields nanoseconds per packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Measurement {
    /// The full packet path for established flows, with the given frame size on the wire in bytes.
    FullPath(Direction, usize),
    /// Naru's BPF program in isolation, minus the time of a stub program.
    ProgramOnly(Hook, Direction),
    /// The full packet path for the first packet of new flows.
    NewFlows,
}

/// Number of flows created in each round of [`Measurement::NewFlows`].
pub(crate) const NEW_FLOWS_PER_ROUND: u32 = 1 << 15;

// === impl Measurement ===

impl Measurement {
    /// Returns all measurements of established flows, with one full-path measurement per direction
    /// and frame size.
    pub(crate) fn all_for_established_flows(frame_sizes: &[u16]) -> Vec<Self> {
        let (forward, reply) = (Direction::Forward, Direction::Reply);
        let path = |direction| {
            let sizes = frame_sizes.iter().map(|size| usize::from(*size));
            sizes.map(move |size| Self::FullPath(direction, size))
        };
        let mut all: Vec<Self> = path(forward).chain(path(reply)).collect();
        all.extend([
            Self::ProgramOnly(Hook::Xdp, forward),
            Self::ProgramOnly(Hook::Xdp, reply),
            Self::ProgramOnly(Hook::TcIngress, forward),
            Self::ProgramOnly(Hook::TcEgress, reply),
        ]);
        all
    }

    /// Returns whether this measurement applies to the given candidate.
    pub(crate) fn applies_to(self, kind: CandidateKind) -> bool {
        match self {
            Self::FullPath(Direction::Forward, _) | Self::NewFlows => true,
            Self::FullPath(Direction::Reply, _) => kind.forwards_replies(),
            Self::ProgramOnly(Hook::Xdp, Direction::Forward) => {
                matches!(kind, CandidateKind::Naru(..) | CandidateKind::NaruNonVip)
            }
            Self::ProgramOnly(Hook::Xdp, Direction::Reply) => {
                matches!(kind, CandidateKind::Naru(_, Mode::Nat))
            }
            Self::ProgramOnly(Hook::TcIngress | Hook::TcEgress, _) => {
                matches!(
                    kind,
                    CandidateKind::Naru(_, Mode::Local) | CandidateKind::NaruNonVip
                )
            }
        }
    }

    /// Takes one sample of this measurement. Returns nanoseconds per packet.
    pub(crate) fn take_sample(
        self,
        candidate: &mut Candidate,
        flows: u32,
        packets: u32,
    ) -> Result<f64> {
        match self {
            Self::FullPath(direction, size) => {
                candidate.time_full_path(direction, size, flows, packets)
            }
            Self::ProgramOnly(hook, direction) => {
                candidate.time_bpf_program(hook, direction, flows, packets)
            }
            Self::NewFlows => candidate.time_new_flows(NEW_FLOWS_PER_ROUND),
        }
    }

    /// Returns the file name of this measurement's chart, or `None` if it has no chart.
    pub(crate) fn chart_file_name(self, family: Family) -> Option<String> {
        let family = family_name(family).trim_start_matches("IP");
        match self {
            Self::FullPath(Direction::Forward, size) => {
                Some(format!("forward-{family}-{size}.svg"))
            }
            Self::FullPath(Direction::Reply, size) => Some(format!("reply-{family}-{size}.svg")),
            Self::ProgramOnly(..) | Self::NewFlows => None,
        }
    }

    /// Returns the title of this measurement's result table.
    pub(crate) fn table_title(self, family: Family) -> String {
        let family = family_name(family);
        let towards = |direction| match direction {
            Direction::Forward => "to the pods",
            Direction::Reply => "replies",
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
