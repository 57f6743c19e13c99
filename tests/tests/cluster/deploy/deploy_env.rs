//! A test environment for applying the manifests and the Helm chart in `deploy/`.

use std::collections::BTreeMap;

use naru_lab::{ControlPlane, Error, IpFamilies, Lab, NetNs, Topology};
use serde_json::Value;

use super::deploy_path;
use crate::harness::control_plane_dir;

/// The namespace of Naru's objects.
pub(super) const NAMESPACE: &str = "naru-system";
/// The timeout of a command, in seconds. Without it, Helm and kubectl can block for minutes.
const COMMAND_TIMEOUT_SECS: &str = "100";
/// The prefixes of labels and annotations that only the Helm chart sets.
const HELM_METADATA_PREFIXES: [&str; 3] = ["app.kubernetes.io/", "helm.sh/", "meta.helm.sh/"];

/// A Kubernetes control plane without worker nodes, with helpers that run Helm and kubectl against
/// it.
pub(super) struct DeployEnv {
    pub(super) control_plane: ControlPlane,
    pub(super) lab: Lab,
}

impl DeployEnv {
    pub(super) fn new() -> Self {
        let lab = Lab::build(Topology::three_nodes_no_pods().with_pod_network()).unwrap();
        let first_node = lab.topology().nodes[0].clone();
        let dir = lab.dir().join("controlplane");
        let node = lab.netns(&first_node.name).clone();
        let plane = ControlPlane::start(
            &control_plane_dir(),
            node,
            first_node.address,
            IpFamilies::Ipv4,
            &dir,
        )
        .unwrap();
        Self {
            control_plane: plane,
            lab,
        }
    }

    pub(super) fn control_plane_netns(&self) -> &NetNs {
        self.lab.netns(&self.lab.topology().nodes[0].name)
    }

    /// Runs the Kubernetes client named by `args[0]` against the control plane, with `input` on
    /// stdin.
    pub(super) fn run_client(&self, args: &[&str], input: &str) -> Result<String, Error> {
        let program = control_plane_dir().join(args[0]).display().to_string();
        let config = self.control_plane.kubeconfig_path().display().to_string();
        let mut argv = vec![COMMAND_TIMEOUT_SECS, &program, "--kubeconfig", &config];
        argv.extend(&args[1..]);
        self.control_plane_netns()
            .run_with_stdin("timeout", &argv, input)
    }

    /// Runs `helm ARGS… CHART --namespace naru-system` with the given Helm values.
    pub(super) fn run_helm(&self, args: &[&str], values: &str) -> Result<String, Error> {
        let chart = deploy_path("helm/naru");
        let mut argv = vec!["helm"];
        argv.extend(args);
        argv.extend([&chart, "--namespace", NAMESPACE, "--values", "-"]);
        self.run_client(&argv, values)
    }

    pub(super) fn render_chart(&self, values: &str) -> String {
        self.run_helm(&["template", "naru"], values).unwrap()
    }

    pub(super) fn render_kustomization(&self) -> String {
        self.run_client(&["kubectl", "kustomize", &deploy_path("")], "")
            .unwrap()
    }

    /// Validates manifests with a server-side dry run of `kubectl apply`.
    pub(super) fn apply_dry_run(&self, yaml: &str) -> Result<String, Error> {
        let args = ["kubectl", "apply", "--dry-run=server", "-f", "-"];
        self.run_client(&args, yaml)
    }

    /// Parses manifests with `kubectl`. Returns the objects keyed by `KIND NAME`, without Helm's
    /// labels and annotations.
    pub(super) fn parse_objects(&self, yaml: &str) -> BTreeMap<String, Value> {
        let args = [
            "kubectl",
            "create",
            "--dry-run=client",
            "-o=json",
            "-f",
            "-",
        ];
        let json = self.run_client(&args, yaml).unwrap();
        let objects = serde_json::Deserializer::from_str(&json).into_iter::<Value>();
        let named = objects.map(|parsed| {
            let mut object = parsed.unwrap();
            for field in ["labels", "annotations"] {
                strip_helm_metadata(&mut object["metadata"], field);
            }
            let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
            let name = text(&object["metadata"]["name"]);
            (format!("{} {name}", text(&object["kind"])), object)
        });
        named.collect()
    }

    pub(super) fn get_field(&self, object: &str, path: &str) -> String {
        let path = format!("-o=jsonpath={{{path}}}");
        let mut args = vec!["kubectl", "get", "--ignore-not-found", "-n", NAMESPACE];
        args.extend(object.split(' '));
        args.push(&path);
        self.run_client(&args, "").unwrap()
    }

    pub(super) fn gossip_key(&self) -> String {
        self.get_field("secret naru-gossip", ".data.key")
    }

    pub(super) fn apply(&self, yaml: &str) {
        self.control_plane.apply_yaml(yaml).unwrap();
    }
}

fn strip_helm_metadata(metadata: &mut Value, field: &str) {
    let Some(entries) = metadata[field].as_object_mut() else {
        // Indexing a missing field has inserted a null value. Remove it.
        metadata.as_object_mut().unwrap().remove(field);
        return;
    };
    entries.retain(|name, _| {
        !HELM_METADATA_PREFIXES
            .iter()
            .any(|prefix| name.starts_with(prefix))
    });
    if entries.is_empty() {
        metadata.as_object_mut().unwrap().remove(field);
    }
}
