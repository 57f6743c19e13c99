//! Selects the upstream tests that are relevant to Naru, and gives the reason for each exclusion.

use naru_lab::{IpFamilies, PodNetwork};

/// The Ginkgo focus expression that selects the tests of load balancers and Service proxies.
pub(crate) const FOCUS: &str = r"\[sig-network\] (Services?|LoadBalancers|Networking|Conntrack|Connectivity|EndpointSlice|DNS|HostPort|NoSNAT|Topology Hints|Traffic Distribution|LocalhostNodePorts|Proxy|KubeProxy|\[Feature:IPv6DualStack\])";

/// Patterns of tests that match the focus but are always excluded, each with the reason.
pub(crate) const EXCLUDED: [(&str, &str); 6] = [
    (
        r"\[Feature:SCTPConnectivity\]|sctp|SCTP",
        "they need a kernel with SCTP and use a targetPort that differs from the port, which Naru cannot translate over SCTP",
    ),
    (
        r"\[Disruptive\]|\[Feature:Networking-Performance\]",
        "they restart servers through a cloud provider, or only measure network performance",
    ),
    (
        r"switch session affinity for LoadBalancer service with Local traffic policy",
        "it expects answers from several nodes, but one node announces an address, and with policy Local only that node's pods answer",
    ),
    (
        r"load balancer cleanup finalizer",
        "Naru keeps nothing outside of the cluster that a finalizer would have to protect",
    ),
    (
        r"kube-proxy urls|KubeProxyNFAcct|KubeProxy should set TCP CLOSE_WAIT",
        "they query kube-proxy's own ports, or read its metrics or connection tracking",
    ),
    (
        r"Internet connection|forward PTR records",
        "the lab has no internet access",
    ),
];

/// The pattern of the test that is excluded in IPv6-only clusters, with the reason.
pub(crate) const EXCLUDED_IF_IPV6_ONLY: (&str, &str) = (
    r"Local.*should work from pods",
    "it parses the client's address as the text before the first colon",
);

/// The pattern of the test that is excluded if the pod network uses a tunnel, with the reason.
pub(crate) const EXCLUDED_IF_TUNNELLED: (&str, &str) = (
    r"NodePort and HealthCheckNodePort correctly",
    "it wants a node's LAN address as the source at a pod of another node, but the pod network masquerades that to the tunnel's address; on Flannel it fails with kube-proxy, too",
);

/// Returns the regular expression for Ginkgo's `--skip` in a cluster with these IP families and
/// this pod network.
pub(crate) fn skip_pattern(families: IpFamilies, network: PodNetwork) -> String {
    let mut excluded = EXCLUDED.map(|(pattern, _)| pattern).join("|");
    if network != PodNetwork::Lab {
        excluded = format!("{excluded}|{}", EXCLUDED_IF_TUNNELLED.0);
    }
    let dual_stack = r"\[Feature:IPv6DualStack\]";
    match families {
        IpFamilies::Ipv4 => format!("{excluded}|{dual_stack}"),
        IpFamilies::DualStack => excluded,
        IpFamilies::Ipv6 => format!("{excluded}|{dual_stack}|{}", EXCLUDED_IF_IPV6_ONLY.0),
    }
}
