//! The networking software that real clusters run beside Naru: a pod network, kube-proxy and a
//! NetworkPolicy controller.

mod calico;
mod daemon_set;
mod flannel;
mod kube_proxy;
mod policies;

pub use self::kube_proxy::KubeProxy;
use super::{Kube, KubeOptions};
use crate::{
    error::{Error, Result},
    ip_families::IpFamilies,
    lab::Lab,
    topology::{Node, PodRoutes},
};

/// The software that connects the pods of a cluster.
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
    /// Returns its name on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Self::Lab => "lab",
            Self::Flannel => "flannel",
            Self::CalicoImitation => "calico-imitation",
        }
    }
}

/// Refuses combinations that the lab cannot build.
pub(super) fn check_options(options: &KubeOptions) -> Result<()> {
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
    let (topology, namespace) = (lab.topology(), lab.node(&node.name));
    // Without a default route, a node cannot send to a cluster IP that kube-proxy would translate.
    if !lab.is_routed() {
        let router = topology.clients[0].address;
        let families = match topology.ip_families {
            IpFamilies::Ipv4 => IpFamilies::Ipv4,
            _ => IpFamilies::DualStack,
        };
        for router in families.addresses(router) {
            namespace.ip(&format!("route replace default via {router}\n"))?;
        }
    }
    if network != PodNetwork::Lab {
        let lan_routes = topology.others(node).map(|other| other.pod_net);
        let commands: String = lan_routes.map(|net| format!("route del {net}\n")).collect();
        namespace.ip(&commands)?;
    }
    match network {
        PodNetwork::Lab => Ok(()),
        PodNetwork::Flannel => flannel::prepare_node(namespace),
        PodNetwork::CalicoImitation => calico::prepare_node(lab, node),
    }
}

impl Kube {
    /// Starts kube-proxy and the pod network, then calls `deploy` to install Naru.
    pub(super) fn start_neighbours(&self, deploy: impl FnOnce() -> Result<()>) -> Result<()> {
        let options = &self.options;
        let has_proxy = options.kube_proxy != KubeProxy::None;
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

    /// Waits until the nodes that have power reach each other's pods.
    pub(super) fn wait_for_pod_network(&self) -> Result<()> {
        match self.options.pod_network {
            PodNetwork::Flannel => self.wait_for_flannel(),
            PodNetwork::Lab | PodNetwork::CalicoImitation => Ok(()),
        }
    }

    /// Removes what flanneld and kube-proxy have put into a node's kernel, as a reboot does.
    pub(super) fn reset_neighbours(&self, node: &str) -> Result<()> {
        if self.options.pod_network == PodNetwork::Flannel {
            flannel::remove_tunnel(self.lab.node(node))?;
        }
        self.remove_kube_proxy_rules(node)
    }
}
