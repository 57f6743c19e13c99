//! What the cluster has before a change, as plain data.

use std::{collections::BTreeSet, net::IpAddr};

use k8s_openapi::api::{
    apps::v1::DaemonSet,
    core::v1::{Node, NodeSystemInfo, Pod, Service},
};
use kube::ResourceExt;
use lb_source::{
    gateway::types::{Gateway, GatewayClass},
    holders::AddressHolder,
    kubernetes::TranslateOptions,
    metallb::types::IpAddressPool,
};

use super::objects::{HELPER_IMAGE_ANNOTATION, Object};
use crate::remote::agents::{self, NAMESPACE};

/// The state of a cluster, as far as an installation depends on it.
#[derive(Default)]
pub(super) struct Survey {
    /// The API server's version, as in `v1.37.2+k3s1`.
    pub(super) version: String,
    pub(super) nodes: Vec<Node>,
    /// The DaemonSets of all namespaces.
    pub(super) daemon_sets: Vec<DaemonSet>,
    /// The pods of the agents in [`NAMESPACE`].
    pub(super) agent_pods: Vec<Pod>,
    pub(super) objects: Vec<Object>,
    /// The pools of all namespaces, and those of MetalLB's ConfigMap.
    pub(super) pools: Vec<IpAddressPool>,
    pub(super) services: Vec<Service>,
    pub(super) gateways: Vec<Gateway>,
    pub(super) gateway_classes: Vec<GatewayClass>,
}

impl Survey {
    /// Returns the workload of this kind, if the cluster has it.
    pub(super) fn find_installed(&self, kind: &str) -> Option<&Object> {
        let mut objects = self.objects.iter();
        objects.find(|object| object.kind() == kind && object.live.is_some())
    }

    /// Returns the value of a flag at the last installation, from its `annotation`.
    pub(super) fn recall(&self, annotation: &str) -> Option<String> {
        let value = self
            .find_installed("DaemonSet")?
            .read_annotation(annotation);
        value.map(str::to_owned)
    }

    pub(super) fn select_helper_image(&self, flag: Option<String>) -> Option<String> {
        let image = flag.or_else(|| self.recall(HELPER_IMAGE_ANNOTATION));
        image.filter(|name| !name.is_empty())
    }

    /// Returns the nodes that the `nodeSelector` of the workload of this kind admits.
    pub(super) fn list_nodes_of(&self, kind: &str) -> impl Iterator<Item = &Node> {
        let selector = self.find_installed(kind).map(Object::read_pod_spec);
        let selector = selector.and_then(|pod| pod["nodeSelector"].as_object());
        self.nodes.iter().filter(move |node| {
            let mut wanted = selector.into_iter().flatten();
            wanted.all(|(key, value)| node.labels().get(key).is_some_and(|label| value == label))
        })
    }

    /// Returns the nodes on which an agent or a controller may run.
    pub(super) fn list_nodes_needing_image(&self) -> Vec<&Node> {
        let nodes = self
            .list_nodes_of("DaemonSet")
            .chain(self.list_nodes_of("Deployment"));
        let names: BTreeSet<String> = nodes.map(ResourceExt::name_any).collect();
        let nodes = self.nodes.iter();
        nodes
            .filter(|node| names.contains(&node.name_any()))
            .collect()
    }

    /// Returns the image of the agent that has been started on `node`.
    pub(super) fn find_running_image(&self, node: &str) -> Option<&str> {
        let pod = self.agent_pods.iter().find(|pod| {
            let phase = pod
                .status
                .as_ref()
                .and_then(|status| status.phase.as_deref());
            agents::read_node_name(pod) == node && phase == Some("Running")
        })?;
        let mut containers = pod.spec.iter().flat_map(|spec| &spec.containers);
        containers
            .find(|container| container.name == agents::CONTAINER)?
            .image
            .as_deref()
    }

    /// Returns the Services and Gateways whose addresses the controller manages. `added_args` are those that it
    /// does not have yet.
    pub(super) fn list_address_holders(&self, added_args: &[String]) -> Vec<AddressHolder> {
        let controller = self.find_installed("Deployment");
        let args = controller.into_iter().flat_map(Object::list_args);
        let args = args.chain(added_args.iter().map(String::as_str));
        let options = TranslateOptions {
            load_balancer_class: find_flag_value(args, "--load-balancer-class").map(str::to_owned),
            ..TranslateOptions::default()
        };
        let (services, gateways) = (self.services.iter(), self.gateways.iter());
        let gateways = gateways.filter_map(|gateway| {
            AddressHolder::from_gateway(gateway, self.gateway_classes.iter())
        });
        services
            .filter_map(|service| AddressHolder::from_service(service, &options))
            .chain(gateways)
            .collect()
    }

    /// Returns the namespace of agents that are not in [`NAMESPACE`].
    pub(super) fn find_foreign_namespace(&self) -> Option<String> {
        let agents = self
            .daemon_sets
            .iter()
            .filter(|daemon_set| daemon_set.name_any() == "naru-agent");
        agents
            .filter_map(ResourceExt::namespace)
            .find(|namespace| namespace != NAMESPACE)
    }

    /// Returns the arguments of MetalLB's speakers, if they run.
    pub(super) fn find_speaker_args(&self) -> Option<Vec<String>> {
        self.daemon_sets.iter().find_map(|daemon_set| {
            let runs = daemon_set.status.as_ref()?.desired_number_scheduled > 0;
            let labels = ["app", "app.kubernetes.io/name"].map(|key| daemon_set.labels().get(key));
            let has_label = labels.into_iter().flatten().any(|name| name == "metallb");
            let containers = &daemon_set.spec.template.spec.as_ref()?.containers;
            let speaker = containers.iter().find(|container| {
                let image = container.image.as_deref().unwrap_or_default();
                image.contains("metallb") && image.contains("speaker")
                    || has_label && container.name.contains("speaker")
            })?;
            runs.then(|| speaker.args.clone().unwrap_or_default())
        })
    }
}

/// Returns the value of `flag` in a container's `args`, whether it follows a `=` or is the next argument.
pub(super) fn find_flag_value<'a>(
    args: impl Iterator<Item = &'a str>,
    flag: &str,
) -> Option<&'a str> {
    let words = args.flat_map(|arg| arg.splitn(2, '='));
    words.skip_while(|word| *word != flag).nth(1)
}

pub(super) fn list_node_addresses(node: &Node) -> impl Iterator<Item = IpAddr> {
    let addresses = node
        .status
        .iter()
        .flat_map(|status| &status.addresses)
        .flatten();
    addresses.filter_map(|entry| entry.address.parse().ok())
}

/// Returns what the kubelet reports of its machine.
pub(super) fn read_system_info(node: &Node) -> Option<&NodeSystemInfo> {
    node.status.as_ref()?.node_info.as_ref()
}

/// Returns whether the node's kubelet is silent. One that only waits for a pod network runs pods on the
/// host's network.
pub(super) fn is_down(node: &Node) -> bool {
    let mut conditions = node
        .status
        .iter()
        .flat_map(|status| &status.conditions)
        .flatten();
    !conditions.any(|condition| condition.type_ == "Ready" && condition.status != "Unknown")
}

/// Returns the first two numbers of a version such as `6.1.0-18-amd64` or `v1.37.2`.
pub(super) fn parse_version(text: &str) -> Option<(u32, u32)> {
    let mut numbers = text
        .trim_start_matches('v')
        .split(|c: char| !c.is_ascii_digit());
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}
