//! The forwarding implementations that the benchmarks compare, and their names in reports.

use lb_common::{Algorithm, ForwardingMode};

/// A benchmark candidate: an implementation that forwards packets between clients and pods, such as
/// Naru, kube-proxy's rules or plain kernel forwarding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ForwarderKind {
    /// An XDP program that returns `XDP_TX` for every frame, measured as the lower bound of the
    /// per-packet time.
    XdpTx,
    /// A TC program that redirects every packet back, measured as the lower bound of the per-packet
    /// time without native XDP.
    TcRedirect,
    /// Plain kernel IP forwarding, without load balancing.
    KernelForwarding,
    /// Kernel IP forwarding behind an XDP program that passes every frame.
    KernelWithXdpPass,
    /// kube-proxy's rules in nftables mode.
    Nftables,
    /// kube-proxy's rules in nftables mode, which masquerade packets for pods on another node.
    NftablesMasquerade,
    /// kube-proxy's rules in nftables mode, receiving packets that are not addressed to a VIP.
    NftablesNonVip,
    /// kube-proxy's rules in iptables mode.
    Iptables,
    /// HAProxy as a userspace TCP proxy.
    Haproxy,
    /// Naru with the given load-balancing algorithm and forwarding mode.
    Naru(Algorithm, ForwardingMode),
    /// Naru with round robin, local pods and `--local-path stack`.
    NaruWithoutBypass,
    /// Naru, receiving packets that are not addressed to a VIP.
    NaruNonVip,
}

// === impl CandidateKind ===

impl ForwarderKind {
    /// Naru with its default settings and pods on another node.
    pub(crate) const DEFAULT_REMOTE: Self = Self::Naru(Algorithm::RoundRobin, ForwardingMode::Nat);
    /// Naru with its default settings and pods on its own node.
    pub(crate) const DEFAULT_LOCAL: Self = Self::Naru(Algorithm::RoundRobin, ForwardingMode::Local);

    /// Returns the candidate's name as used in tables, in JSON and by `--only`.
    pub(crate) fn name(self) -> String {
        let name = match self {
            Self::XdpTx => "xdp_tx",
            Self::TcRedirect => "tc_redirect",
            Self::KernelForwarding => "kernel-forwarding",
            Self::KernelWithXdpPass => "kernel-empty-xdp",
            Self::Nftables => "nftables",
            Self::NftablesMasquerade => "nftables-masquerade",
            Self::NftablesNonVip => "nftables-no-vip",
            Self::Iptables => "iptables",
            Self::Haproxy => "haproxy",
            Self::Naru(algorithm, mode) => {
                return format!("naru-{}-{}", algorithm.name(), mode.name());
            }
            Self::NaruWithoutBypass => "naru-round-robin-local-stack",
            Self::NaruNonVip => "naru-no-vip",
        };
        name.to_owned()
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
        let mut names = vec![
            "maglev-local",
            "maglev-dsr",
            "maglev-nat",
            "round-robin-nat",
        ];
        names.retain(|name| name_matches_all_filters(&only, name));
        assert_eq!(names, ["maglev-local", "maglev-nat"]);
        assert!(name_matches_all_filters(&[], "nftables"));
    }
}
