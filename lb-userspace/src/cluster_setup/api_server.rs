//! Renders the manifest of the agent pod that serves the virtual IP of the Kubernetes API server.
//!
//! The pod must start while no API server answers, so it refers to no other object. Its configuration
//! file is an annotation, which the kubelet mounts through the downward API. As its gossip key, it uses
//! the key that signs ServiceAccount tokens, which all control-plane nodes share. Gossip uses that key
//! only for HMACs, which do not reveal it.
//!
//! The agent uses TC alone, because XDP, the pods' veths and the node veth belong to the DaemonSet.
//! The two agents' programs neither take nor hide each other's packets, so their order on a hook
//! does not matter.

use std::net::SocketAddr;

use lb_datapath::{API_SERVER_PIN_DIR_SUFFIX, DEFAULT_PIN_DIR};
use serde_json::Value;

/// The UDP port for gossip. The agents of the DaemonSet use 7947, and MetalLB uses 7946.
const GOSSIP_PORT: u16 = 7949;
/// The path at which the container sees [`ApiServerManifest::cert_dir`]. The whole directory is
/// mounted, because a mount of one file would miss a renewal that replaces the file.
const CERT_MOUNT: &str = "/etc/naru/pki";

/// The Kubernetes distribution, kubeadm or k3s, for which the manifest is rendered.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(crate) enum Distribution {
    /// Print a static pod, for /etc/kubernetes/manifests on each control-plane node
    Kubeadm,
    /// Print a DaemonSet, for /var/lib/rancher/k3s/server/manifests
    K3s,
}

/// The settings of the manifest that `naru api-server-manifest` prints.
pub(crate) struct ApiServerManifest {
    pub(crate) distribution: Distribution,
    pub(crate) vip: SocketAddr,
    pub(crate) servers: Vec<SocketAddr>,
    pub(crate) image: String,
    /// The nodes' directory with the cluster's certificates and keys.
    pub(crate) cert_dir: String,
    /// Further arguments of `naru agent`.
    pub(crate) agent_args: Vec<String>,
}

// === impl Distribution ===

impl Distribution {
    pub(crate) fn default_cert_dir(self) -> &'static str {
        match self {
            Self::Kubeadm => "/etc/kubernetes/pki",
            Self::K3s => "/var/lib/rancher/k3s/server/tls",
        }
    }

    fn service_account_key_file(self) -> &'static str {
        match self {
            Self::Kubeadm => "sa.key",
            Self::K3s => "service.key",
        }
    }

    /// Returns the TLS settings of the API server's health check, as pairs of configuration key and the
    /// name of a certificate or key file in the cluster's certificate directory.
    fn health_check_tls_files(self) -> &'static [(&'static str, &'static str)] {
        match self {
            Self::Kubeadm => &[("ca_file", "ca.crt")],
            // k3s turns anonymous requests off. Every authenticated user may read /readyz.
            Self::K3s => &[
                ("ca_file", "server-ca.crt"),
                ("client_cert_file", "client-scheduler.crt"),
                ("client_key_file", "client-scheduler.key"),
            ],
        }
    }
}

// === impl ApiServerManifest ===

impl ApiServerManifest {
    /// Returns the manifest as YAML.
    pub(crate) fn render(&self) -> String {
        let config = indent(&self.render_config(), 6);
        let pod_metadata = format!(
            "  labels: {{app: naru-api-server}}\n  annotations:\n    naru.dev/config: |\n{config}"
        );
        let name = "  name: naru-api-server\n  namespace: kube-system\n";
        let spec = self.render_pod_spec();
        match self.distribution {
            Distribution::Kubeadm => {
                format!("apiVersion: v1\nkind: Pod\nmetadata:\n{name}{pod_metadata}spec:\n{spec}")
            }
            Distribution::K3s => {
                let (pod_metadata, spec) = (indent(&pod_metadata, 4), indent(&spec, 4));
                format!(
                    "\
apiVersion: apps/v1
kind: DaemonSet
metadata:
{name}spec:
  selector:
    matchLabels: {{app: naru-api-server}}
  template:
    metadata:
{pod_metadata}    spec:
      nodeSelector: {{node-role.kubernetes.io/control-plane: 'true'}}
{spec}"
                )
            }
        }
    }

    /// Renders the configuration file of the agent that load-balances the API servers.
    ///
    /// The VIP is the SNAT source, so that connections survive the loss of the VIP's owner, and use no
    /// SNAT ports of the agent that serves Services on the same node. `close_connections` is set
    /// because a Kubernetes client sends all requests over one HTTP/2 connection, and so stays with a
    /// failed server until that connection is closed.
    fn render_config(&self) -> String {
        let vip = self.vip;
        let files = self.distribution.health_check_tls_files().iter();
        let files =
            join_lines(files.map(|(field, file)| format!("      {field}: {CERT_MOUNT}/{file}")));
        let backends = join_lines(
            self.servers
                .iter()
                .map(|server| format!("      - '{server}'")),
        );
        let ips = self.servers.iter().map(SocketAddr::ip);
        let nodes = join_lines(ips.map(|ip| format!("  '{ip}': '{ip}'")));
        format!(
            "\
services:
  - name: api-server
    frontend: '{vip}'
    algorithm: round-robin
    snat_source: vip
    health_check:
      check: https:/readyz
      interval: 500ms
      timeout: 1s
      fall: 3
      rise: 2
      close_connections: true
{files}    backends:
{backends}nodes:
{nodes}"
        )
    }

    fn render_pod_spec(&self) -> String {
        let (image, cert_dir) = (quote(&self.image), quote(&self.cert_dir));
        let key_file = self.distribution.service_account_key_file();
        let agent_args = self.agent_args.iter();
        let agent_args = join_lines(agent_args.map(|arg| format!("        - {}", quote(arg))));
        let environment_and_privileges = format!(
            "      env:
        - {{name: NARU_PIN_DIR, value: {DEFAULT_PIN_DIR}{API_SERVER_PIN_DIR_SUFFIX}}}
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        appArmorProfile: {{type: Unconfined}}
        seLinuxOptions: {{type: spc_t, level: s0}}
        capabilities:
          drop: [ALL]
"
        );
        format!(
            "  hostNetwork: true
  automountServiceAccountToken: false
  priorityClassName: system-node-critical
  tolerations:
    - operator: Exists
  terminationGracePeriodSeconds: 15
  initContainers:
    - name: prepare-node
      image: {image}
      args: [prepare-node, /host/proc/1/ns/mnt]
{environment_and_privileges}          add: [NET_ADMIN, SYS_ADMIN, SYS_CHROOT, SYS_PTRACE]
      volumeMounts:
        - {{name: proc, mountPath: /host/proc, readOnly: true}}
  containers:
    - name: agent
      image: {image}
      args:
        - agent
        - --api-server
        - --config=/etc/naru/config/naru.yaml
        - --gossip-key={CERT_MOUNT}/{key_file}
        - --gossip-address=0.0.0.0:{GOSSIP_PORT}
        - --cgroup=/host/cgroup
        - --max-flows=65536
{agent_args}{environment_and_privileges}          add: [BPF, PERFMON, NET_ADMIN, NET_RAW]
      resources:
        requests: {{cpu: 50m, memory: 128Mi}}
      volumeMounts:
        - {{name: config, mountPath: /etc/naru/config, readOnly: true}}
        - {{name: pki, mountPath: {CERT_MOUNT}, readOnly: true}}
        - {{name: bpf, mountPath: /sys/fs/bpf}}
        - {{name: cgroup, mountPath: /host/cgroup, readOnly: true}}
        - {{name: run, mountPath: /run/naru}}
        - {{name: state, mountPath: /var/lib/naru}}
  volumes:
    - name: config
      downwardAPI:
        items:
          - path: naru.yaml
            fieldRef: {{fieldPath: \"metadata.annotations['naru.dev/config']\"}}
    - name: pki
      hostPath: {{path: {cert_dir}, type: Directory}}
    - name: bpf
      hostPath: {{path: /sys/fs/bpf, type: Directory}}
    - name: cgroup
      hostPath: {{path: /sys/fs/cgroup, type: Directory}}
    - name: proc
      hostPath: {{path: /proc, type: Directory}}
    - name: run
      hostPath: {{path: /run/naru-api-server, type: DirectoryOrCreate}}
    - name: state
      hostPath: {{path: /var/lib/naru-api-server, type: DirectoryOrCreate}}
"
        )
    }
}

/// Quotes `text` as a JSON string, which is also a YAML scalar.
fn quote(text: &str) -> String {
    Value::from(text).to_string()
}

fn join_lines(lines: impl Iterator<Item = String>) -> String {
    lines.map(|line| line + "\n").collect()
}

fn indent(text: &str, width: usize) -> String {
    join_lines(text.lines().map(|line| " ".repeat(width) + line))
}
