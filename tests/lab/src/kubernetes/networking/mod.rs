//! The networking software that real clusters run beside Naru: a pod network, kube-proxy and a
//! NetworkPolicy controller.

mod calico;
mod daemon_set;
mod flannel;
mod kube_proxy;
mod policies;

pub use self::kube_proxy::KubeProxyMode;
use super::{KubeCluster, KubeOptions};
use crate::{
    error::{Error, Result},
    ip_families::IpFamilies,
    lab::Lab,
    topology::{Node, PodRoutes},
};

/// The pod network (CNI) of a cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum PodNetwork {
    /// A bridge on each node and static routes, without packet filter rules
    #[default]
    Lab,
    /// Flannel with its VXLAN backend
    Flannel,
    /// The interfaces, routes and iptables rules of Calico with VXLAN, without Calico's programs
    CalicoImitation,
}

impl PodNetwork {
    /// Returns the value of `--pod-network` that selects this variant.
    pub fn name(self) -> &'static str {
        match self {
            Self::Lab => "lab",
            Self::Flannel => "flannel",
            Self::CalicoImitation => "calico-imitation",
        }
    }
}

/// Rejects combinations of pod network and topology that the lab does not support.
pub(super) fn validate_options(options: &KubeOptions) -> Result<()> {
    let topology = &options.topology;
    let problem = match options.pod_network {
        PodNetwork::Lab => return Ok(()),
        _ if topology.ip_families != IpFamilies::Ipv4 => "has only IPv4 in the lab",
        _ if topology.pod_routes != PodRoutes::Lan => "brings its own tunnel: use the topology nuc",
        _ => return Ok(()),
    };
    let subject = format!("the pod network {}", options.pod_network.name());
    Err(Error::new(subject, problem))
}

/// Configures a node's kernel before its kubelet starts.
pub(super) fn prepare_node(lab: &Lab, node: &Node, network: PodNetwork) -> Result<()> {
    let (topology, namespace) = (lab.topology(), lab.netns(&node.name));
    // Without a default route, a node cannot send to a cluster IP that kube-proxy would translate.
    if !lab.is_routed() {
        let router = topology.clients[0].address;
        let families = match topology.ip_families {
            IpFamilies::Ipv4 => IpFamilies::Ipv4,
            _ => IpFamilies::DualStack,
        };
        for router in families.map_address(router) {
            namespace.run_ip_batch(&format!("route replace default via {router}\n"))?;
        }
    }
    if network != PodNetwork::Lab {
        let lan_routes = topology.other_nodes(node).map(|other| other.pod_cidr);
        let commands: String = lan_routes.map(|net| format!("route del {net}\n")).collect();
        namespace.run_ip_batch(&commands)?;
    }
    match network {
        PodNetwork::Lab => Ok(()),
        PodNetwork::Flannel => flannel::prepare_node(namespace),
        PodNetwork::CalicoImitation => calico::prepare_node(lab, node),
    }
}

impl KubeCluster {
    /// Starts kube-proxy and the pod network, then calls `deploy` to install Naru.
    pub(super) fn start_networking(&self, deploy: impl FnOnce() -> Result<()>) -> Result<()> {
        let options = &self.options;
        let has_proxy = options.kube_proxy != KubeProxyMode::None;
        if has_proxy {
            self.set_kube_proxy(options.kube_proxy)?;
        }
        if options.pod_network == PodNetwork::Flannel {
            self.apply_flannel()?;
        }
        // flanneld reaches the API server by its cluster IP, so without kube-proxy it needs Naru.
        if has_proxy {
            self.wait_for_pod_network()?;
        }
        deploy()?;
        self.wait_for_pod_network()?;
        if options.network_policies {
            self.enforce_network_policies()?;
        }
        Ok(())
    }

    /// Waits until all powered-on nodes have routes to each other's pods.
    pub(super) fn wait_for_pod_network(&self) -> Result<()> {
        match self.options.pod_network {
            PodNetwork::Flannel => self.wait_for_flannel(),
            PodNetwork::Lab | PodNetwork::CalicoImitation => Ok(()),
        }
    }

    /// Removes flanneld's VXLAN device and kube-proxy's rules from a node, as a reboot would.
    pub(super) fn reset_node_networking(&self, node: &str) -> Result<()> {
        if self.options.pod_network == PodNetwork::Flannel {
            flannel::remove_tunnel(self.lab.netns(node))?;
        }
        self.remove_kube_proxy_rules(node)
    }
}
