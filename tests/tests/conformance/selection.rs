//! Which of the upstream tests concern what Naru does, and why others are left out.

use naru_lab::{IpFamilies, PodNetwork};

/// What a load balancer and a proxy of Services do.
pub(crate) const FOCUS: &str = r"\[sig-network\] (Services?|LoadBalancers|Networking|Conntrack|Connectivity|EndpointSlice|DNS|HostPort|NoSNAT|Topology Hints|Traffic Distribution|LocalhostNodePorts|Proxy|KubeProxy|\[Feature:IPv6DualStack\])";

/// Tests that match the selection and do not run, with the reason.
pub(crate) const LEFT_OUT: [(&str, &str); 6] = [
    (
        r"\[Feature:SCTPConnectivity\]|sctp|SCTP",
        "the kernel asks no program when a socket of SCTP connects, so cluster IPs cannot be served",
    ),
    (
        r"\[Disruptive\]|\[Feature:Networking-Performance\]",
        "they restart servers by the means of a cloud, or measure the network alone",
    ),
    (
        r"switch session affinity for LoadBalancer service with Local traffic policy",
        "it wants answers from several nodes, but one node announces an address, and with policy Local its pods alone answer",
    ),
    (
        r"load balancer cleanup finalizer",
        "Naru keeps nothing outside of the cluster that a finalizer would have to protect",
    ),
    (
        r"kube-proxy urls|KubeProxyNFAcct|KubeProxy should set TCP CLOSE_WAIT",
        "it asks kube-proxy's own ports, or reads its metrics or connection tracking",
    ),
    (
        r"Internet connection|forward PTR records",
        "the lab has no way to the internet",
    ),
];

/// The same where there is no IPv4.
pub(crate) const LEFT_OUT_OF_IPV6: (&str, &str) = (
    r"Local.*should work from pods",
    "it takes what is before the first colon for the client's address",
);

/// The test that is left out where pods are behind a tunnel, with the reason.
pub(crate) const LEFT_OUT_OF_TUNNELS: (&str, &str) = (
    r"NodePort and HealthCheckNodePort correctly",
    "it wants a node's LAN address as the source at a pod of another node, but the pod network masquerades that to the tunnel's address; on Flannel it fails with kube-proxy, too",
);

/// A regular expression for those that do not run in a cluster of these families and this pod network.
pub(crate) fn skipped(families: IpFamilies, network: PodNetwork) -> String {
    let mut left_out = LEFT_OUT.map(|(pattern, _)| pattern).join("|");
    if network != PodNetwork::Lab {
        left_out = format!("{left_out}|{}", LEFT_OUT_OF_TUNNELS.0);
    }
    let dual_stack = r"\[Feature:IPv6DualStack\]";
    match families {
        IpFamilies::Ipv4 => format!("{left_out}|{dual_stack}"),
        IpFamilies::DualStack => left_out,
        IpFamilies::Ipv6 => format!("{left_out}|{dual_stack}|{}", LEFT_OUT_OF_IPV6.0),
    }
}
