//! The forwarding implementations that the benchmarks compare, and their names in reports.

use lb_common::{Algorithm, ForwardingMode};

/// A benchmark candidate: an implementation that forwards packets between clients and pods, such as
/// Naru, kube-proxy's rules or plain kernel forwarding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ForwarderKind {
    /// An XDP program that returns `XDP_TX` for every frame, measured as the lower bound of the
    /// per-packet time.
    XdpTx,
    /// No forwarder at all: generated frames only cross a veth pair, which measures the frame
    /// generator's own cost.
    GeneratorOnly,
    /// Plain kernel IP forwarding, without load balancing.
    KernelForwarding,
    /// Kernel IP forwarding behind an XDP program that passes every frame.
    KernelWithXdpPass,
    /// kube-proxy's rules in nftables mode.
    Nftables,
    /// kube-proxy's rules in iptables mode.
    Iptables,
    /// HAProxy as a userspace TCP proxy.
    Haproxy,
    /// Naru with the given load-balancing algorithm and forwarding mode.
    Naru(Algorithm, ForwardingMode),
    /// Naru, receiving packets that are not addressed to a VIP.
    NaruNonVip,
}

// === impl CandidateKind ===

impl ForwarderKind {
    /// Returns the candidate's name as used in tables, in JSON and by `--only`.
    pub(crate) fn name(self) -> String {
        let name = match self {
            Self::XdpTx => "xdp_tx",
            Self::GeneratorOnly => "generator",
            Self::KernelForwarding => "kernel-forwarding",
            Self::KernelWithXdpPass => "kernel-empty-xdp",
            Self::Nftables => "nftables",
            Self::Iptables => "iptables",
            Self::Haproxy => "haproxy",
            Self::Naru(algorithm, mode) => {
                return format!("naru-{}-{}", algorithm.name(), mode.name());
            }
            Self::NaruNonVip => "naru-no-vip",
        };
        name.to_owned()
    }

    /// Returns a Naru candidate for every combination of algorithm and one of `modes`.
    pub(crate) fn naru_variants(modes: &[ForwardingMode]) -> impl Iterator<Item = Self> {
        let algorithms = [Algorithm::Maglev, Algorithm::RoundRobin].into_iter();
        algorithms
            .flat_map(move |algorithm| modes.iter().map(move |mode| Self::Naru(algorithm, *mode)))
    }
}

/// Returns whether `name` passes the `--only` filters: it must contain one of the comma-separated
/// strings of each filter.
pub(crate) fn name_matches_all_filters(only: &[String], name: &str) -> bool {
    only.iter()
        .all(|filter| filter.split(',').any(|substring| name.contains(substring)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_benchmark_candidate_runs_only_if_its_name_matches_each_filter_of_the_only_flag() {
        let only = ["local,nat", "maglev"].map(str::to_owned);
        let modes = [
            ForwardingMode::Local,
            ForwardingMode::Nat,
            ForwardingMode::Dsr,
        ];
        let names = ForwarderKind::naru_variants(&modes).map(ForwarderKind::name);
        let selected: Vec<String> = names
            .filter(|name| name_matches_all_filters(&only, name))
            .collect();
        assert_eq!(selected, ["naru-maglev-local", "naru-maglev-nat"]);
        assert!(name_matches_all_filters(&[], "nftables"));
    }
}
