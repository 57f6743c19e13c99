//! Decides whether Naru can be installed in a cluster, and with which settings. Does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use itertools::Itertools;
use k8s_openapi::api::core::v1::{Node, NodeSystemInfo};
use kube::ResourceExt;
use lb_group::election::EXCLUDE_LB_LABEL;
use lb_model::AddressRange;
use lb_source::metallb;

use super::{
    Options, distributions,
    image::{Programs, add_default_tag},
    objects::{IMAGE_ANNOTATION, Object, Settings},
    pool::{Loss, Pools},
    survey::{Survey, find_flag_value, list_node_addresses, parse_version, read_system_info},
};
use crate::remote::agents::NAMESPACE;

/// The first version with the manifests' ValidatingAdmissionPolicy and `appArmorProfile`.
const OLDEST_KUBERNETES: (u32, u32) = (1, 30);
const ARCHITECTURES: [&str; 2] = ["amd64", "arm64"];
const IGNORE_EXCLUDE_LB: &str = "--ignore-exclude-lb";

/// The settings of an installation, and what speaks against it.
#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) settings: Settings,
    /// What cannot work, each with its remedy.
    pub(super) obstacles: Vec<String>,
    pub(super) warnings: Vec<String>,
    /// The architectures of nodes for which there is no program.
    pub(super) missing_architectures: BTreeSet<String>,
    pub(super) is_beside_metallb: bool,
    /// Whether the pool gets the ranges of `--addresses`.
    pub(super) changes_pool: bool,
    /// The ranges of `--addresses` that are not in use yet, each with its text.
    new_ranges: Vec<(String, AddressRange)>,
    pod_networks: Vec<IpNet>,
}

impl Plan {
    pub(super) fn decide(options: &Options, programs: &Programs, survey: &Survey) -> Self {
        let registry_image = match options.programs.is_empty() {
            true => options
                .image
                .clone()
                .or_else(|| survey.recall(IMAGE_ANNOTATION)),
            false => None,
        };
        let registry_image = registry_image.filter(|name| !name.is_empty());
        let nodes = survey.list_nodes_needing_image();
        let systems = nodes.iter().filter_map(|node| read_system_info(node));
        let image = match &registry_image {
            Some(name) => add_default_tag(name),
            None => programs.name_image(&systems.map(|system| &*system.architecture).collect()),
        };
        let mut plan = Self {
            settings: Settings {
                image,
                registry_image,
                helper_image: survey.select_helper_image(options.helper_image.clone()),
                addresses: options.addresses.clone(),
                ..Settings::default()
            },
            pod_networks: survey.nodes.iter().flat_map(list_pod_networks).collect(),
            obstacles: find_foreign_installation(survey).into_iter().collect(),
            ..Self::default()
        };
        if parse_version(&survey.version).is_some_and(|version| version < OLDEST_KUBERNETES) {
            let version = &survey.version;
            (plan.obstacles).push(format!(
                "Kubernetes {version} is too old; upgrade it to 1.30 or newer"
            ));
        }
        plan.check_nodes(programs, survey);
        plan.adapt_to_metallb(survey);
        plan.plan_pool(survey, options.is_forced);
        plan.check_addresses(survey);
        plan.warn_of_service_lb(survey);
        plan.warn_if_no_node_announces(survey);
        plan
    }

    fn check_nodes(&mut self, programs: &Programs, survey: &Survey) {
        let with_agent: BTreeSet<String> = survey
            .list_nodes_of("DaemonSet")
            .map(Node::name_any)
            .collect();
        if with_agent.is_empty() {
            (self.obstacles).push("no node would run an agent; join one to the cluster".to_owned());
        }
        let mut nodes_by_obstacle: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for node in survey.list_nodes_needing_image() {
            let (name, Some(system)) = (node.name_any(), read_system_info(node)) else {
                continue;
            };
            let kernel = with_agent
                .contains(&name)
                .then(|| distributions::check_kernel(&system.kernel_version));
            let image = self.check_image_support(programs, system);
            for obstacle in kernel.flatten().into_iter().chain(image) {
                nodes_by_obstacle
                    .entry(obstacle)
                    .or_default()
                    .push(name.clone());
            }
        }
        let obstacles = nodes_by_obstacle.into_iter();
        (self.obstacles)
            .extend(obstacles.map(|(text, nodes)| format!("{}: {text}", nodes.join(", "))));
        if self.settings.registry_image.is_none() {
            let nodes = survey.list_nodes_needing_image();
            self.warnings
                .extend(distributions::check_pin_support(&nodes));
        }
    }

    fn check_image_support(
        &mut self,
        programs: &Programs,
        system: &NodeSystemInfo,
    ) -> Option<String> {
        let (architecture, runtime) = (&system.architecture, &system.container_runtime_version);
        if system.operating_system != "linux" || !ARCHITECTURES.contains(&&**architecture) {
            return Some(format!(
                "Naru runs on Linux for amd64 and arm64, and not on {} for {architecture}; install the \
                 Helm chart with a nodeSelector",
                system.operating_system
            ));
        }
        if self.settings.registry_image.is_some() {
            None
        } else if !runtime.starts_with("containerd://") {
            Some(format!(
                "an image can be loaded only into containerd, and not into {runtime}; push it to a \
                 registry with `cargo xtask image`, and give --image"
            ))
        } else if distributions::is_talos(system) {
            let text = "Talos has no `ctr` to load an image; push it to a registry with `cargo xtask image`, \
                        and give --image";
            Some(text.to_owned())
        } else if !programs.supports(architecture) {
            self.missing_architectures.insert(architecture.clone());
            Some(format!(
                "this program is not statically linked for {architecture}; run `cargo xtask install`, \
                 which builds one that is, or give --program or --image"
            ))
        } else {
            None
        }
    }

    /// Decides whether the pool changes, and checks what that does to the other pools and to the addresses in use.
    fn plan_pool(&mut self, survey: &Survey, is_forced: bool) {
        let pools = Pools::new(
            survey,
            survey.list_address_holders(&self.settings.controller_args),
        );
        let addresses = &self.settings.addresses;
        let ranges = addresses
            .iter()
            .filter_map(|text| Some((text.clone(), metallb::find_range(text)?)));
        self.new_ranges = ranges
            .filter(|(_, range)| !pools.is_established(range))
            .collect();
        self.changes_pool = !addresses.is_empty() && !pools.is_applied(&addresses.join(","));
        if !self.changes_pool {
            // A controller that has run has made its pool, so the user has deleted or replaced it since.
            let controller = survey
                .find_installed("Deployment")
                .filter(|object| object.is_rolled_out());
            let present = controller.and_then(Object::read_addresses);
            self.settings.drops_addresses = present.is_some_and(|value| !pools.is_applied(value));
            self.warnings.extend(pools.find_loss(&[]).map(|Loss { holders, keeping_value }| {
                format!(
                    "no pool has the addresses of {}; to keep them, create their pools after this run, or run \
                     it again with --addresses {keeping_value}",
                    holders.iter().join(", ")
                )
            }));
            return;
        }
        self.obstacles.extend(pools.list_conflicts(addresses));
        for range in pools.list_dropped_edits(addresses) {
            (self.warnings).push(format!(
                "--addresses replaces {range}, which is from an edit of the pool"
            ));
        }
        match pools.find_loss(addresses) {
            None => {}
            Some(Loss { holders, .. }) if is_forced => {
                let describe = |holder| format!("no pool will have the address of {holder}");
                self.warnings.extend(holders.iter().map(describe));
            }
            Some(Loss {
                holders,
                keeping_value,
            }) => {
                let describe = |holder| format!("{holder} would lose its address");
                self.obstacles.extend(holders.iter().map(describe));
                self.obstacles.push(format!(
                    "to keep these addresses, give --addresses {keeping_value}; to give them up, add --force"
                ));
            }
        }
    }

    /// Returns the checks that only the helper pods can make.
    pub(super) fn list_checks_needing_pods(&self) -> Vec<&'static str> {
        if self.settings.registry_image.is_some() {
            return vec!["each node can pull the image"];
        }
        let mut checks = vec![
            "each node can pull and run the helper image",
            "each node's containerd takes the image",
        ];
        if !self.new_ranges.is_empty() {
            checks.push("--addresses is in a network of the nodes");
        }
        checks
    }

    fn check_addresses(&mut self, survey: &Survey) {
        let find_obstacle = |(text, range): &(String, AddressRange)| {
            let mut nodes = survey.nodes.iter();
            let cause = nodes.find_map(|node| describe_overlap(range, node))?;
            Some(format!(
                "--addresses {text} {cause}; choose unused addresses in the nodes' network"
            ))
        };
        (self.obstacles).extend(self.new_ranges.iter().filter_map(find_obstacle));
    }

    /// Returns an obstacle for each new range of `--addresses` that is in none of the nodes' `networks`.
    pub(super) fn check_networks(&self, networks: &BTreeSet<IpNet>) -> Vec<String> {
        let outside = self.new_ranges.iter().filter(|(_, range)| {
            let holds_range = |net: &IpNet| net.contains(&range.first) && net.contains(&range.last);
            !networks.iter().any(holds_range)
        });
        let describe = |(text, range): &(String, AddressRange)| {
            let family = networks.iter().filter(|net| {
                net.addr().is_ipv4() == range.first.is_ipv4()
                    && !self.pod_networks.iter().any(|pods| pods.contains(*net))
            });
            format!(
                "--addresses {text} is in no network of the nodes [{}], so no client would ask for \
                 these addresses; choose unused ones there. For BGP or a static route, leave the flag \
                 out and create an IPAddressPool",
                family.take(8).join(", ")
            )
        };
        outside.map(describe).collect()
    }

    /// Starts a first installation beside MetalLB as docs/metallb.md does, with the speakers' choice of Services
    /// and nodes.
    fn adapt_to_metallb(&mut self, survey: &Survey) {
        let Some(speaker_args) = survey.find_speaker_args() else {
            return;
        };
        self.is_beside_metallb = true;
        let (settings, controller) = (&mut self.settings, survey.find_installed("Deployment"));
        let present = controller.and_then(|controller| controller.read_addresses());
        if !settings.addresses.is_empty() && present != Some(&settings.addresses.join(",")) {
            let text = "MetalLB runs in this cluster, and would take away each address that is not \
                        from its pools; leave out --addresses, since Naru uses those pools";
            self.obstacles.push(text.to_owned());
        }
        let class = find_flag_value(speaker_args.iter().map(String::as_str), "--lb-class");
        let class = class.map(|class| format!("--load-balancer-class={class}"));
        if controller.is_none() {
            settings.controller_args.extend(class.clone());
        }
        if survey.find_installed("DaemonSet").is_none() {
            settings.only_announces = true;
            settings.agent_args.extend(class);
            let is_on =
                |arg: &String| matches!(arg.strip_prefix(IGNORE_EXCLUDE_LB), Some("" | "=true"));
            let ignores_label = speaker_args.iter().any(is_on);
            (settings.agent_args).extend(ignores_label.then(|| IGNORE_EXCLUDE_LB.to_owned()));
        }
    }

    fn warn_of_service_lb(&mut self, survey: &Survey) {
        let has_pods = |daemon_set| ResourceExt::name_any(daemon_set).starts_with("svclb-");
        let is_enabled = |node: &Node| {
            let args = node.annotations().get("k3s.io/node-args");
            args.is_some_and(|args| args.contains("\"server\"") && !args.contains("servicelb"))
        };
        if survey.daemon_sets.iter().any(has_pods) || survey.nodes.iter().any(is_enabled) {
            let text = "k3s' ServiceLB runs, and overwrites the addresses of Services; add `servicelb` to the \
                        list `disable` in /etc/rancher/k3s/config.yaml on every server, and restart k3s";
            self.warnings.push(text.to_owned());
        }
    }

    fn warn_if_no_node_announces(&mut self, survey: &Survey) {
        let agents = survey.find_installed("DaemonSet");
        let mut args = agents.into_iter().flat_map(Object::list_args);
        let ignores_label = args.any(|arg| arg == IGNORE_EXCLUDE_LB)
            || (self.settings.agent_args.iter()).any(|arg| arg == IGNORE_EXCLUDE_LB);
        let mut nodes = survey.list_nodes_of("DaemonSet");
        if !ignores_label && nodes.all(|node| node.labels().contains_key(EXCLUDE_LB_LABEL)) {
            self.warnings.push(format!(
                "no node may announce an address, because all have the label with which kubeadm and Talos \
                 exclude the control plane; join a worker, give the agents {IGNORE_EXCLUDE_LB}, or run \
                 `kubectl label nodes --all {EXCLUDE_LB_LABEL}-`. On Talos, remove it from machine.nodeLabels"
            ));
        }
    }
}

/// Returns why the cluster's Naru is not this command's to change.
pub(super) fn find_foreign_installation(survey: &Survey) -> Option<String> {
    let mut own = survey
        .objects
        .iter()
        .filter(|object| !object.may_be_provided());
    let managed = own.find_map(|object| {
        let tool = object.find_managing_tool()?;
        Some(format!(
            "{object} is managed by {tool}; make the change there"
        ))
    });
    managed.or_else(|| {
        let namespace = survey.find_foreign_namespace()?;
        Some(format!(
            "Naru is installed in the namespace {namespace}, and not in {NAMESPACE}; change it in the way \
             in which it was installed"
        ))
    })
}

fn list_pod_networks(node: &Node) -> impl Iterator<Item = IpNet> {
    let texts = node.spec.iter().flat_map(|spec| &spec.pod_cidrs).flatten();
    texts.filter_map(|text| text.parse().ok())
}

/// Returns how `range` collides with the addresses of `node` or of its pods.
fn describe_overlap(range: &AddressRange, node: &Node) -> Option<String> {
    let name = node.name_any();
    let overlaps = |net: &IpNet| net.network() <= range.last && range.first <= net.broadcast();
    if let Some(network) = list_pod_networks(node).find(overlaps) {
        return Some(format!("overlaps the pod network {network} of {name}"));
    }
    // A single address of a node is a choice, as with k3s' ServiceLB. Within a range it is an oversight.
    let mut addresses = list_node_addresses(node);
    let address =
        addresses.find(|address| range.first != range.last && range.contains(*address))?;
    Some(format!(
        "contains {address}, which is the address of {name}"
    ))
}

#[cfg(test)]
mod tests;
