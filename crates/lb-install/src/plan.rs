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
    objects::{IMAGE_ANNOTATION, Settings, list_items},
    survey::{Survey, parse_version, read_system_info},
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
            None => programs.name_image(&systems.map(|it| &*it.architecture).collect()),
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
        plan.check_addresses(survey);
        plan.adapt_to_metallb(survey);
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

    fn list_ranges(&self) -> impl Iterator<Item = (&String, AddressRange)> {
        let texts = self.settings.addresses.iter();
        texts.filter_map(|text| Some((text, metallb::find_range(text)?)))
    }

    fn check_addresses(&mut self, survey: &Survey) {
        let find_obstacle = |(text, range): (&String, AddressRange)| {
            let mut nodes = survey.nodes.iter();
            let cause = nodes.find_map(|node| describe_overlap(&range, node))?;
            Some(format!(
                "--addresses {text} {cause}; choose unused addresses in the nodes' network"
            ))
        };
        let obstacles: Vec<String> = self.list_ranges().filter_map(find_obstacle).collect();
        self.obstacles.extend(obstacles);
    }

    /// Returns an obstacle for each range of `--addresses` that is in none of the nodes' `networks`.
    pub(super) fn check_networks(&self, networks: &BTreeSet<IpNet>) -> Vec<String> {
        let outside = self.list_ranges().filter(|(_, range)| {
            let holds_range = |net: &IpNet| net.contains(&range.first) && net.contains(&range.last);
            !networks.iter().any(holds_range)
        });
        let describe = |(text, range): (&String, AddressRange)| {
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
        let words = speaker_args.iter().flat_map(|arg| arg.splitn(2, '='));
        let class = words
            .tuple_windows()
            .find(|(flag, _)| *flag == "--lb-class");
        let class = class.map(|(_, class)| format!("--load-balancer-class={class}"));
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
        let pod = survey
            .find_installed("DaemonSet")
            .map(|it| it.read_pod_spec());
        let mut args = pod
            .into_iter()
            .flat_map(|pod| list_items(&pod["containers"][0]["args"]));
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
    let addresses = node.status.iter().flat_map(|it| &it.addresses).flatten();
    let mut addresses = addresses.filter_map(|it| it.address.parse().ok());
    let address =
        addresses.find(|address| range.first != range.last && range.contains(*address))?;
    Some(format!(
        "contains {address}, which is the address of {name}"
    ))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::{Value, from_value, json};

    use super::{super::objects::parse_manifests, *};

    fn build_survey(edit_node: impl Fn(&mut Value)) -> Survey {
        let mut node = json!({
            "metadata": { "name": "nuc01" },
            "spec": { "podCIDRs": ["10.244.0.0/24"] },
            "status": {
                "addresses": [{ "type": "InternalIP", "address": "192.168.56.101" }],
                "nodeInfo": {
                    "architecture": "amd64", "operatingSystem": "linux", "kernelVersion": "6.1.0-18-amd64",
                    "containerRuntimeVersion": "containerd://1.7.24",
                },
            },
        });
        edit_node(&mut node);
        Survey {
            version: "v1.37.2+k3s1".to_owned(),
            nodes: vec![from_value(node).unwrap()],
            objects: parse_manifests().unwrap(),
            ..Survey::default()
        }
    }

    fn decide(survey: &Survey, addresses: &[&str], image: Option<&str>) -> Plan {
        let options = Options {
            addresses: addresses.iter().map(|it| (*it).to_owned()).collect(),
            image: image.map(str::to_owned),
            ..Options::default()
        };
        Plan::decide(&options, &Programs::from_contents(&[("amd64", "")]), survey)
    }

    #[track_caller]
    fn assert_only(texts: &[String], expected: Option<&str>) {
        match expected {
            Some(words) => assert!(matches!(texts, [text] if text.contains(words)), "{texts:?}"),
            None => assert!(texts.is_empty(), "{texts:?}"),
        }
    }

    #[test]
    fn each_unsuitable_node_is_named_with_its_remedy() {
        for (field, value, when_loading, when_pulling) in [
            ("kernelVersion", "6.12.4+rpt-rpi-v8", None, None),
            ("kernelVersion", "5.14.0-503.el9.x86_64", None, None),
            (
                "kernelVersion",
                "5.15.0-91-generic",
                Some("hwe"),
                Some("hwe"),
            ),
            ("osImage", "Talos (v1.11.5)", Some("give --image"), None),
            ("architecture", "arm64", Some("nuc01: this program"), None),
            ("architecture", "riscv64", Some("Helm"), Some("Helm")),
            (
                "containerRuntimeVersion",
                "cri-o://1.31",
                Some("--image"),
                None,
            ),
        ] {
            let survey = build_survey(|node| node["status"]["nodeInfo"][field] = value.into());
            assert_only(&decide(&survey, &[], None).obstacles, when_loading);
            assert_only(
                &decide(&survey, &[], Some("lan/naru")).obstacles,
                when_pulling,
            );
        }
    }

    #[test]
    fn addresses_must_be_free_and_in_a_network_of_a_node() {
        let (survey, networks) = (
            build_survey(|_| {}),
            ["10.244.0.0/32", "192.168.56.0/24"]
                .map(|it| it.parse().unwrap())
                .into(),
        );
        for (range, from_api, from_nodes) in [
            ("192.168.56.11-192.168.56.13", None, None),
            ("192.168.56.101/32", None, None),
            ("192.168.56.0/24", Some("address of nuc01"), None),
            (
                "10.244.0.8/30",
                Some("pod network"),
                Some("[192.168.56.0/24]"),
            ),
            ("192.168.56.250-192.168.57.3", None, Some("no network")),
            ("fd00::10/126", None, Some("[]")),
        ] {
            let plan = decide(&survey, &[range], None);
            assert_only(&plan.obstacles, from_api);
            assert_only(&plan.check_networks(&networks), from_nodes);
        }
    }

    #[test]
    fn a_containerd_that_ignores_the_pin_gets_a_warning_unless_it_pulls() {
        let survey = build_survey(|node| {
            node["status"]["nodeInfo"]["containerRuntimeVersion"] =
                "containerd://1.6.20~ds1".into();
        });
        assert_only(
            &decide(&survey, &[], None).warnings,
            Some("on nuc01 ignores the pin"),
        );
        assert_only(&decide(&survey, &[], Some("lan/naru")).warnings, None);
    }

    #[test]
    fn service_lb_and_a_lone_control_plane_get_a_warning() {
        for (map, key, value, warning) in [
            ("labels", EXCLUDE_LB_LABEL, "", Some("no node may announce")),
            (
                "annotations",
                "k3s.io/node-args",
                r#"["server"]"#,
                Some("ServiceLB"),
            ),
            (
                "annotations",
                "k3s.io/node-args",
                r#"["server","--disable","servicelb"]"#,
                None,
            ),
            ("annotations", "k3s.io/node-args", r#"["agent"]"#, None),
        ] {
            let survey = build_survey(|node| node["metadata"][map][key] = value.into());
            assert_only(&decide(&survey, &[], None).warnings, warning);
        }
    }

    #[test]
    fn beside_metallb_naru_only_announces_for_the_same_services_and_gets_no_pool() {
        let mut survey = build_survey(|_| {});
        let speaker = json!({ "name": "speaker", "image": "lan/metallb/speaker:v0.15.2",
                              "args": ["--port=7472", "--lb-class=lan", IGNORE_EXCLUDE_LB] });
        let speakers = json!({
            "spec": { "template": { "spec": { "containers": [speaker] } } },
            "status": { "desiredNumberScheduled": 1 },
        });
        survey.daemon_sets.push(from_value(speakers).unwrap());
        let Plan {
            settings,
            obstacles,
            ..
        } = decide(&survey, &[], None);
        assert!(settings.only_announces && obstacles.is_empty());
        assert_eq!(
            settings.agent_args,
            ["--load-balancer-class=lan", IGNORE_EXCLUDE_LB]
        );
        assert_eq!(settings.controller_args, ["--load-balancer-class=lan"]);
        let with_pool = decide(&survey, &["192.168.56.8/30"], None);
        assert_only(&with_pool.obstacles, Some("leave out --addresses"));
    }

    #[test]
    fn the_registry_is_remembered_until_an_empty_value_replaces_it() {
        let mut survey = build_survey(|_| {});
        let settings = decide(&survey, &[], Some("lan/naru")).settings;
        for object in &mut survey.objects {
            object.live = Some(object.render(&settings));
        }
        assert_eq!(decide(&survey, &[], None).settings.image, settings.image);
        assert_eq!(decide(&survey, &[], Some("")).settings.registry_image, None);
    }
}
