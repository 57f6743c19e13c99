//! The forwarding implementations that the benchmarks compare, and their names in reports.

use lb_common::{Algorithm, Mode};

/// A benchmark candidate: the implementation that forwards packets between clients and pods.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CandidateKind {
    /// An XDP program that returns `XDP_TX` for every frame: the lower bound.
    XdpTx,
    /// The frame generator alone: frames cross a veth pair and nothing else processes them.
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
    Naru(Algorithm, Mode),
    /// Naru, receiving packets that are not addressed to a VIP.
    NaruNonVip,
}

// === impl CandidateKind ===

impl CandidateKind {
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
    pub(crate) fn naru_variants(modes: &[Mode]) -> impl Iterator<Item = Self> {
        let algorithms = [Algorithm::Maglev, Algorithm::RoundRobin].into_iter();
        algorithms
            .flat_map(move |algorithm| modes.iter().map(move |mode| Self::Naru(algorithm, *mode)))
    }
}

/// Returns whether `name` passes the `--only` filters: it must contain one of the comma-separated
/// strings of each filter.
pub(crate) fn matches_only_filters(only: &[String], name: &str) -> bool {
    only.iter()
        .all(|filter| filter.split(',').any(|substring| name.contains(substring)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_candidate_is_selected_only_if_it_matches_every_only_option() {
        let only = ["local,nat", "maglev"].map(str::to_owned);
        let modes = [Mode::Local, Mode::Nat, Mode::Dsr];
        let names = CandidateKind::naru_variants(&modes).map(CandidateKind::name);
        let selected: Vec<String> = names
            .filter(|name| matches_only_filters(&only, name))
            .collect();
        assert_eq!(selected, ["naru-maglev-local", "naru-maglev-nat"]);
        assert!(matches_only_filters(&[], "nftables"));
    }
}
