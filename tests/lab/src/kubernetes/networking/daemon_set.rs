//! Creates DaemonSets in `kube-system` that run a Kubernetes networking binary in each node's
//! network namespace.

use serde_json::{Value, json};

use crate::{
    error::{Error, Result},
    kubernetes::{KubeCluster, WAIT_TIMEOUT},
    netns::NetNs,
    topology::Node,
    wait::retry_until_ok,
};

const NAMESPACE: &str = "kube-system";
/// The directory at which the DaemonSet's ConfigMap is mounted in its pods.
pub(super) const CONFIG_DIR: &str = "/etc/config";

/// A DaemonSet with a ServiceAccount, a ClusterRole and a ConfigMap, all of the same name.
pub(super) struct DaemonSet {
    pub(super) name: &'static str,
    /// The file name of the binary to run, in the directory of Kubernetes binaries.
    pub(super) program: &'static str,
    /// The container's arguments. Kubernetes expands `$(NODE_NAME)` to the node's name.
    pub(super) args: Vec<String>,
    /// The rules of the ClusterRole.
    pub(super) rbac_rules: Value,
    /// The content of the files in [`CONFIG_DIR`], by name.
    pub(super) config_files: Value,
    /// If true, the container is privileged, which it needs to write sysctls. Otherwise it gets
    /// only CAP_NET_ADMIN and CAP_NET_RAW.
    pub(super) privileged: bool,
}

impl KubeCluster {
    pub(super) fn apply_daemon_set(&self, set: &DaemonSet) -> Result<()> {
        let name = set.name;
        let metadata =
            json!({ "name": name, "namespace": NAMESPACE, "labels": { "k8s-app": name } });
        let rbac = "rbac.authorization.k8s.io";
        let objects = json!({ "apiVersion": "v1", "kind": "List", "items": [
            { "apiVersion": "v1", "kind": "ServiceAccount", "metadata": metadata },
            { "apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": set.config_files },
            {
                "apiVersion": format!("{rbac}/v1"), "kind": "ClusterRole",
                "metadata": { "name": name },
                "rules": set.rbac_rules,
            },
            {
                "apiVersion": format!("{rbac}/v1"), "kind": "ClusterRoleBinding",
                "metadata": { "name": name },
                "roleRef": { "apiGroup": rbac, "kind": "ClusterRole", "name": name },
                "subjects": [{ "kind": "ServiceAccount", "name": name, "namespace": NAMESPACE }],
            },
            {
                "apiVersion": "apps/v1", "kind": "DaemonSet",
                "metadata": metadata,
                "spec": {
                    "selector": { "matchLabels": { "k8s-app": name } },
                    "template": {
                        "metadata": { "labels": { "k8s-app": name } },
                        "spec": self.pod_spec(set),
                    },
                },
            },
        ] });
        self.apply_yaml(&objects.to_string()).map(drop)
    }

    /// Deletes a DaemonSet if it exists, and waits until its pods are gone.
    pub(super) fn delete_daemon_set(&self, name: &str) -> Result<()> {
        let timeout = WAIT_TIMEOUT.as_secs();
        self.kubectl(&format!(
            "delete daemonset {name} -n {NAMESPACE} --ignore-not-found --cascade=foreground \
             --timeout={timeout}s"
        ))
        .map(drop)
    }

    /// Waits until `is_configured` is true for every powered-on node. On timeout, the error
    /// includes the tail of the DaemonSet's pod logs.
    pub(super) fn wait_for_daemon_set(
        &self,
        name: &str,
        is_configured: impl Fn(&Node, &NetNs) -> Result<bool>,
    ) -> Result<()> {
        self.running_nodes().try_for_each(|node| {
            let result = retry_until_ok(WAIT_TIMEOUT, || {
                match is_configured(node, self.lab.netns(&node.name))? {
                    true => Ok(()),
                    false => Err(Error::new(name, format!("has not set up {}", node.name))),
                }
            });
            result.map_err(|error| {
                let pods = format!("-n {NAMESPACE} -l k8s-app={name}");
                let details = [
                    format!("get pods {pods} -o wide"),
                    format!("logs {pods} --prefix --tail=10"),
                ];
                let details = details.map(|command| {
                    let output = self.kubectl(&command);
                    output.unwrap_or_else(|error| error.to_string())
                });
                Error::new("the cluster", format!("{error}\n{}", details.join("\n")))
            })
        })
    }

    pub(super) fn running_nodes(&self) -> impl Iterator<Item = &Node> {
        let nodes = self.lab.topology().nodes.iter();
        nodes.filter(|node| !self.is_powered_off(&node.name))
    }

    /// Returns the pod spec of a DaemonSet. The pods mount the binary and the host's iptables, nft,
    /// ipset and conntrack, because unpacking an image with these tools would take each node many
    /// seconds.
    fn pod_spec(&self, set: &DaemonSet) -> Value {
        let programs = &self.options.binary_dir;
        let program_dir = programs.to_string_lossy();
        let mut volumes = vec![json!({ "name": "config", "configMap": { "name": set.name } })];
        let mut mounts = vec![json!({ "name": "config", "mountPath": CONFIG_DIR })];
        for (name, path) in [
            ("usr", "/usr"),
            ("alternatives", "/etc/alternatives"),
            ("protocols", "/etc/protocols"),
            ("programs", &program_dir),
        ] {
            volumes.push(json!({ "name": name, "hostPath": { "path": path } }));
            mounts.push(json!({ "name": name, "mountPath": path, "readOnly": true }));
        }
        let security = match set.privileged {
            true => json!({ "privileged": true }),
            false => json!({ "capabilities": { "add": ["NET_ADMIN", "NET_RAW"] } }),
        };
        json!({
            "serviceAccountName": set.name,
            "hostNetwork": true,
            "priorityClassName": "system-node-critical",
            "tolerations": [{ "operator": "Exists" }],
            "terminationGracePeriodSeconds": 2,
            "volumes": volumes,
            "containers": [{
                "name": set.name,
                "image": "debian:12",
                "command": [programs.join(set.program)],
                "args": set.args,
                "env": [
                    { "name": "PATH", "value": "/usr/sbin:/usr/bin" },
                    { "name": "NODE_NAME", "valueFrom": { "fieldRef": { "fieldPath": "spec.nodeName" } } },
                ],
                "securityContext": security,
                "volumeMounts": mounts,
            }],
        })
    }
}
