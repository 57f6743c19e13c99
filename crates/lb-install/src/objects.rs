//! The objects of an installation: those of `deploy/`, with the user's settings. Does no I/O.

use anyhow::Context;
use kube::api::{ApiResource, GroupVersionKind};
use serde_json::{Value, json};

use super::merge::merge_spec;

/// `cargo xtask docs` generates this file from the others in `deploy/`.
const MANIFESTS: &str = include_str!("../../../deploy/single/naru.yaml");
/// The annotation of a workload with the spec that the manifests had at the last installation.
const BASE_ANNOTATION: &str = "naru.dev/manifest";
/// The annotations of the DaemonSet with the last values of `--image` and `--helper-image`.
pub(super) const IMAGE_ANNOTATION: &str = "naru.dev/image";
pub(super) const HELPER_IMAGE_ANNOTATION: &str = "naru.dev/helper-image";
const ADDRESSES_VARIABLE: &str = "NARU_ADDRESSES";

/// The prefixes of the labels and annotations, and the field managers, by which other tools mark their objects.
const TOOL_MARKS: [(&str, &str); 11] = [
    ("meta.helm.sh/", "Helm"),
    ("argocd.argoproj.io/", "Argo CD"),
    ("argocd-", "Argo CD"),
    ("kustomize.toolkit.fluxcd.io/", "Flux"),
    ("helm.toolkit.fluxcd.io/", "Flux"),
    ("objectset.rio.cattle.io/", "k3s or Fleet"),
    ("k0s.k0sproject.io/", "k0s"),
    ("kapp.k14s.io/", "kapp"),
    ("addonmanager.kubernetes.io/", "the addon manager"),
    ("Terraform", "Terraform"),
    ("pulumi-", "Pulumi"),
];

/// An object of the manifests, and what the cluster has under its name.
pub(super) struct Object {
    pub(super) manifest: Value,
    pub(super) live: Option<Value>,
}

/// The choices that differ between installations.
#[derive(Debug, Default)]
pub(super) struct Settings {
    pub(super) image: String,
    /// The value of `--image`, if the nodes pull the image.
    pub(super) registry_image: Option<String>,
    pub(super) helper_image: Option<String>,
    /// The pool's addresses. An empty list keeps the present ones.
    pub(super) addresses: Vec<String>,
    /// Whether the controller loses its addresses, so that it does not make their pool again.
    pub(super) drops_addresses: bool,
    /// Whether a new agent leaves the packets of Services to kube-proxy.
    pub(super) only_announces: bool,
    /// Further arguments of a new agent, and of a new controller.
    pub(super) agent_args: Vec<String>,
    pub(super) controller_args: Vec<String>,
}

/// Returns the objects of the manifests, in the order in which they are applied.
pub(super) fn parse_manifests() -> anyhow::Result<Vec<Object>> {
    // Kubernetes reads YAML 1.1, in which a file's mode such as 0400 is octal.
    let options = serde_saphyr::options! { legacy_octal_numbers: true };
    let manifests: Vec<Value> = serde_saphyr::from_multiple_with_options(MANIFESTS, options)
        .context("the built-in manifests cannot be read")?;
    let objects = manifests.into_iter().filter(Value::is_object);
    Ok(objects.map(Object::new).collect())
}

/// Returns the namespace in which MetalLB's tutorials create their pools.
pub(super) fn build_metallb_namespace() -> Object {
    let metadata = json!({ "name": lb_source::metallb::NAMESPACE });
    Object::new(json!({ "apiVersion": "v1", "kind": "Namespace", "metadata": metadata }))
}

impl Object {
    const fn new(manifest: Value) -> Self {
        Self {
            manifest,
            live: None,
        }
    }

    pub(super) fn kind(&self) -> &str {
        self.manifest["kind"].as_str().unwrap_or_default()
    }

    pub(super) fn name(&self) -> &str {
        self.manifest["metadata"]["name"]
            .as_str()
            .unwrap_or_default()
    }

    pub(super) fn namespace(&self) -> Option<&str> {
        self.manifest["metadata"]["namespace"].as_str()
    }

    pub(super) fn resource(&self) -> ApiResource {
        let api_version = self.manifest["apiVersion"].as_str().unwrap_or_default();
        let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
        ApiResource::from_gvk(&GroupVersionKind::gvk(group, version, self.kind()))
    }

    pub(super) fn is_workload(&self) -> bool {
        matches!(self.kind(), "DaemonSet" | "Deployment")
    }

    /// Returns whether another tool may provide the object without managing the installation.
    pub(super) fn may_be_provided(&self) -> bool {
        matches!(self.kind(), "Namespace" | "Secret")
    }

    pub(super) fn read_annotation(&self, key: &str) -> Option<&str> {
        self.live.as_ref()?["metadata"]["annotations"][key].as_str()
    }

    /// Returns the spec of the live workload's pods, or null.
    pub(super) fn read_pod_spec(&self) -> &Value {
        let live = self.live.as_ref().unwrap_or(&Value::Null);
        &live["spec"]["template"]["spec"]
    }

    /// Returns the arguments of the live workload's first container.
    pub(super) fn list_args(&self) -> impl Iterator<Item = &str> {
        list_items(&self.read_pod_spec()["containers"][0]["args"]).filter_map(Value::as_str)
    }

    /// Returns the addresses with which the live controller makes its pool.
    pub(super) fn read_addresses(&self) -> Option<&str> {
        let mut variables = list_items(&self.read_pod_spec()["containers"][0]["env"]);
        variables.find(|variable| variable["name"] == ADDRESSES_VARIABLE)?["value"].as_str()
    }

    /// Returns whether the live Deployment has completed the rollout of its present spec.
    pub(super) fn is_rolled_out(&self) -> bool {
        let live = self.live.as_ref().unwrap_or(&Value::Null);
        let status = &live["status"];
        status["observedGeneration"] == live["metadata"]["generation"]
            && status["updatedReplicas"] == status["replicas"]
            && status["availableReplicas"].as_u64() > Some(0)
    }

    /// Returns the tool that manages the live object, unless that is `kubectl` or Naru.
    pub(super) fn find_managing_tool(&self) -> Option<&str> {
        let metadata = &self.live.as_ref()?["metadata"];
        let maps = [&metadata["labels"], &metadata["annotations"]].into_iter();
        let keys = maps.filter_map(Value::as_object).flat_map(|map| map.keys());
        let managers =
            list_items(&metadata["managedFields"]).filter_map(|entry| entry["manager"].as_str());
        let marked = keys.map(String::as_str).chain(managers).find_map(|word| {
            let mark = TOOL_MARKS
                .iter()
                .find(|(prefix, _)| word.starts_with(prefix));
            mark.map(|(_, tool)| *tool)
        });
        // Kustomize only renders what `kubectl` applies.
        let labelled = metadata["labels"]["app.kubernetes.io/managed-by"].as_str();
        let labelled = labelled.filter(|tool| !tool.starts_with("kustomize"));
        marked
            .or(labelled)
            .or(metadata["ownerReferences"][0]["kind"].as_str())
    }

    /// Returns the object as it is to be. For a workload that exists, that is the whole live object with changes.
    pub(super) fn render(&self, settings: &Settings) -> Value {
        let Some(mut object) = self.is_workload().then(|| self.merge_workload()) else {
            return self.manifest.clone();
        };
        let annotations = &mut object["metadata"]["annotations"];
        annotations[BASE_ANNOTATION] = self.manifest["spec"].to_string().into();
        if self.kind() == "DaemonSet" {
            set_or_remove(annotations, IMAGE_ANNOTATION, &settings.registry_image);
            set_or_remove(annotations, HELPER_IMAGE_ANNOTATION, &settings.helper_image);
        }
        let pod = &mut object["spec"]["template"]["spec"];
        for list in ["initContainers", "containers"] {
            let containers = pod.get_mut(list).and_then(Value::as_array_mut);
            for container in containers.into_iter().flatten() {
                configure_container(container, settings);
            }
        }
        object
    }

    fn merge_workload(&self) -> Value {
        let Some(mut object) = self.live.clone() else {
            return self.manifest.clone();
        };
        let base = self.read_annotation(BASE_ANNOTATION);
        let base = base.and_then(|text| serde_json::from_str(text).ok());
        object["spec"] = merge_spec(base.as_ref(), &self.manifest["spec"], &object["spec"]);
        set_or_remove(&mut object, "status", &None);
        set_or_remove(&mut object["metadata"], "managedFields", &None);
        object
    }
}

impl std::fmt::Display for Object {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.namespace() {
            Some(namespace) => write!(f, "{} {namespace}/{}", self.kind(), self.name()),
            None => write!(f, "{} {}", self.kind(), self.name()),
        }
    }
}

fn configure_container(container: &mut Value, settings: &Settings) {
    let added_args = match container["name"].as_str() {
        Some("agent") => &settings.agent_args[..],
        Some("controller") => &settings.controller_args,
        Some("prepare-node") => &[],
        _ => return,
    };
    container["image"] = settings.image.clone().into();
    if settings.registry_image.is_none() && container.get("imagePullPolicy").is_some() {
        container["imagePullPolicy"] = "IfNotPresent".into();
    }
    let mut args: Vec<Value> = list_items(&container["args"]).cloned().collect();
    args.extend(added_args.iter().cloned().map(Value::from));
    if container["name"] == "agent" && settings.only_announces {
        set_variable(container, "NARU_DEFAULT_MODE", "announce");
    } else if container["name"] == "controller" && !settings.addresses.is_empty() {
        set_variable(container, ADDRESSES_VARIABLE, &settings.addresses.join(","));
        // The flag would override the variable.
        let mut is_value = false;
        args.retain(|arg| {
            let is_flag = arg
                .as_str()
                .is_some_and(|text| text.starts_with("--addresses"));
            !std::mem::replace(&mut is_value, arg == "--addresses") && !is_flag
        });
    } else if container["name"] == "controller" && settings.drops_addresses {
        let variables = container.get_mut("env").and_then(Value::as_array_mut);
        if let Some(variables) = variables {
            variables.retain(|variable| variable["name"] != ADDRESSES_VARIABLE);
        }
    }
    container["args"] = args.into();
}

fn set_variable(container: &mut Value, name: &str, value: &str) {
    let mut variables: Vec<Value> = list_items(&container["env"]).cloned().collect();
    let variable = json!({ "name": name, "value": value });
    match variables
        .iter_mut()
        .find(|existing| existing["name"] == name)
    {
        Some(existing) => *existing = variable,
        None => variables.push(variable),
    }
    container["env"] = variables.into();
}

fn set_or_remove(map: &mut Value, key: &str, value: &Option<String>) {
    match (map.as_object_mut(), value) {
        (Some(map), Some(value)) => drop(map.insert(key.to_owned(), value.clone().into())),
        (Some(map), None) => drop(map.remove(key)),
        (None, _) => {}
    }
}

/// Returns the items of a list, or none of any other value.
pub(super) fn list_items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn find_object(kind: &str) -> Object {
        let mut objects = parse_manifests().unwrap().into_iter();
        objects.find(|object| object.kind() == kind).unwrap()
    }

    #[test]
    fn the_mode_of_the_gossip_key_is_octal() {
        let rendered = find_object("DaemonSet")
            .render(&Settings::default())
            .to_string();
        assert!(rendered.contains("\"defaultMode\":256"), "{rendered}");
    }

    #[test]
    fn a_second_run_keeps_the_addresses_and_new_ones_replace_a_flag() {
        let with_addresses = |range: &str| Settings {
            addresses: Vec::from_iter((!range.is_empty()).then(|| range.to_owned())),
            ..Settings::default()
        };
        let mut controller = find_object("Deployment");
        controller.live = Some(controller.render(&with_addresses("10.0.0.0/30")));
        assert_eq!(
            Some(controller.render(&with_addresses(""))),
            controller.live
        );
        let live = controller.live.as_mut().unwrap();
        live["spec"]["template"]["spec"]["containers"][0]["args"] = json!([
            "controller",
            "--addresses",
            "10.0.1.0/30",
            "--addresses=10.0.2.0/30",
            "-x"
        ]);
        controller.live = Some(controller.render(&with_addresses("10.0.3.0/30")));
        assert_eq!(controller.read_addresses(), Some("10.0.3.0/30"));
        assert_eq!(
            controller.read_pod_spec()["containers"][0]["args"],
            json!(["controller", "-x"])
        );
    }

    #[test]
    fn other_tools_are_known_by_their_marks_and_kubectl_is_none() {
        for (metadata, tool) in [
            (
                json!({ "labels": { "app.kubernetes.io/managed-by": "Helm" } }),
                Some("Helm"),
            ),
            (
                json!({ "managedFields": [{ "manager": "argocd-controller" }] }),
                Some("Argo CD"),
            ),
            (
                json!({ "annotations": { "objectset.rio.cattle.io/id": "" } }),
                Some("k3s or Fleet"),
            ),
            (
                json!({ "ownerReferences": [{ "kind": "Addon" }] }),
                Some("Addon"),
            ),
            (
                json!({ "labels": { "app.kubernetes.io/managed-by": "kustomize-v5" } }),
                None,
            ),
            (
                json!({ "managedFields": [{ "manager": "kubectl-client-side-apply" }] }),
                None,
            ),
        ] {
            let mut agent = find_object("DaemonSet");
            agent.live = Some(json!({ "metadata": metadata }));
            assert_eq!(agent.find_managing_tool(), tool);
        }
    }

    #[test]
    fn the_annotations_that_683da25c_has_written_are_read() {
        let stored = include_str!("../../../tests/formats/stored/683da25c/daemonset.json");
        let mut agent = find_object("DaemonSet");
        agent.live = Some(serde_json::from_str(stored).unwrap());
        assert_eq!(
            [IMAGE_ANNOTATION, HELPER_IMAGE_ANNOTATION].map(|key| agent.read_annotation(key)),
            [
                Some("registry.lan/naru:0.5.0"),
                Some("registry.lan/busybox:1")
            ]
        );
        // Only the stored manifest shows that the user has not chosen the present value.
        agent.manifest["spec"]["minReadySeconds"] = json!(77);
        assert_eq!(agent.merge_workload()["spec"]["minReadySeconds"], 77);
    }
}
