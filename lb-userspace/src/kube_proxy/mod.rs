//! Implements `--replace-kube-proxy`: decides whether Naru or another proxy serves cluster IPs,
//! node ports and health check ports on this node.
//!
//! With `auto`, a task inspects the node once a second (`detect`) and updates the decision
//! (`role`). The Kubernetes source then translates the Services with or without those frontends.

mod detect;
mod role;

use std::{
    fs, io,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

use k8s_openapi::api::core::v1::Pod;
use kube::{Api, Client, ResourceExt, api::ListParams};
use lb_api::{ReplaceKubeProxyMode, ServiceProxyStatus};
use lb_datapath::has_legacy_rules;
use lb_findings::{Finding, FindingId};
use lb_linux::net::nftables;
use lb_model::{DesiredState, ServiceName};
use lb_source::{
    cluster::{KubeSource, format_kube_error},
    state_file,
};
use serde::{Deserialize, Serialize};
use tokio::{
    sync::watch,
    task::spawn_blocking,
    time::{sleep, timeout},
};

pub(crate) use self::detect::HEALTHZ_PORT;
use self::{
    detect::ServiceProxyDetector,
    role::{OtherProxyState, ServiceProxy, ServiceProxySelection},
};

/// The file in the state directory that stores which proxy last served this node.
const STATE_FILE: &str = "service-proxy.json";
const DETECTION_INTERVAL: Duration = Duration::from_secs(1);
/// The interval at which Pods are listed while kube-proxy's Pod exists but its process is not
/// running.
const POD_LIST_INTERVAL: Duration = Duration::from_secs(3);
const ABSENCE_CHECK_INTERVAL: Duration = Duration::from_secs(10);
const API_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout of the request for the API server's version. It is short, because every proxy detection
/// that finds kube-proxy repeats this request until it has succeeded once.
const VERSION_TIMEOUT: Duration = Duration::from_secs(1);
/// The labels that may name kube-proxy's Pod. kubeadm sets the first, and distributions with static
/// Pods set the second.
const POD_NAME_LABELS: [&str; 4] = ["k8s-app", "component", "app", "app.kubernetes.io/name"];
/// The netfilter chains in which kube-proxy matches the Services' IPv4 and IPv6 addresses. Each entry has the
/// query, the table, the chain, and the shell command that flushes the IPv4 rules.
const KUBE_PROXY_CHAINS: [(ChainQuery, &str, &str, &str); 3] = [
    (
        nftables::has_rules,
        "kube-proxy",
        "services",
        "nft flush table ip kube-proxy",
    ),
    (
        nftables::has_rules,
        "nat",
        "KUBE-SERVICES",
        "iptables -t nat -F KUBE-SERVICES",
    ),
    (
        has_legacy_rules,
        "nat",
        "KUBE-SERVICES",
        "iptables-legacy -t nat -F KUBE-SERVICES",
    ),
];

/// A function that tells whether the chain of a table has rules.
type ChainQuery = fn(&str, &str) -> io::Result<bool>;

/// The agent's channels to the task that decides whether Naru replaces kube-proxy on this node.
#[derive(Clone, Debug)]
pub(crate) struct ServiceProxyHandle {
    /// The selected service proxy, updated whenever the detection runs.
    pub status: watch::Receiver<ServiceProxyStatus>,
    /// The last selected proxy other than Naru.
    other_proxy: watch::Receiver<ServiceProxy>,
    /// The addresses on which `/healthz` is served while Naru replaces kube-proxy.
    pub healthz_addresses: Vec<SocketAddr>,
}

impl ServiceProxyHandle {
    /// Returns the proxy that serves clients while the maps hold `applied`. After Naru has been selected,
    /// that is still the other proxy until the maps have grown, and its rules must not be removed yet.
    pub(crate) fn describe_serving_proxy(&self, applied: &DesiredState) -> ServiceProxyStatus {
        let selected = self.status.borrow().clone();
        if !(selected.is_served_by_naru() && applied.coexists_with_kube_proxy) {
            return selected;
        }
        ServiceProxyStatus {
            active_proxy_name: self.other_proxy.borrow().name().to_owned(),
            selection_reason: "it does not run; Naru is taking over".to_owned(),
            is_absent: true,
            ..selected
        }
    }

    /// Returns a finding if no other proxy runs on this node to serve `service`, which asks for mode
    /// `announce`.
    pub(crate) fn report_missing_proxy(&self, service: &ServiceName) -> Option<Finding> {
        let status = self.status.borrow();
        let effect = match status.is_served_by_naru() {
            true => {
                "Naru is this node's service proxy, and forwards its packets past the host's filter rules"
            }
            false if status.is_absent => "no service proxy that Naru knows runs on this node",
            false => return None,
        };
        let cause = format!(
            "{service} has mode announce, but {effect} ({})",
            status.selection_reason
        );
        Some(Finding::about_this_node(FindingId::NoServiceProxy, cause))
    }

    /// Returns a finding if Naru has replaced kube-proxy on this node, but kube-proxy's netfilter rules
    /// are still installed. These rules are no longer updated, yet they still apply to packets that
    /// Naru has not already translated, and may send them to pods that are gone.
    pub(crate) fn report_leftover_kube_proxy_rules(
        &self,
        applied: &DesiredState,
    ) -> Option<Finding> {
        if !self.describe_serving_proxy(applied).is_served_by_naru() {
            return None;
        }
        let remedy = KUBE_PROXY_CHAINS
            .iter()
            .find_map(|(has_rules, table, chain, remedy)| {
                let found = has_rules(table, chain);
                let found = found.inspect_err(|error| tracing::debug!("listing {chain}: {error}"));
                found.ok()?.then_some(remedy)
            })?;
        let cause = "kube-proxy's rules are still on this node, and keep sending older UDP sockets \
                     to pods that may be gone";
        let finding = Finding::about_this_node(FindingId::KubeProxyRulesLeft, cause);
        Some(finding.with_remedy(format!(
            "reboot the node, or run `{remedy}`, the same for IPv6, and \
             `conntrack -D -p udp --dst-nat -s NODE_ADDRESS`"
        )))
    }
}

/// The facts about this node that service proxy detection needs.
pub(crate) struct ProxyDetectionContext {
    pub(crate) name: String,
    pub(crate) state_dir: PathBuf,
    /// The cgroup2 directory to which another proxy would attach its BPF socket programs.
    pub(crate) cgroup: PathBuf,
    /// The agent's pin directory, by which its own socket programs are recognized.
    pub(crate) pin_dir: PathBuf,
    /// The ports that the agent itself binds, which must not be mistaken for kube-proxy's.
    pub(crate) agent_listen_ports: Vec<u16>,
    /// Whether an earlier agent's BPF programs are still attached.
    pub(crate) naru_bpf_programs_attached: bool,
}

/// The JSON contents of [`STATE_FILE`]: the proxy that last served this node.
#[derive(Clone, Serialize, Deserialize)]
struct PersistedServiceProxy {
    #[serde(rename = "served_by")]
    active_proxy: ServiceProxy,
}

/// Decides whether Naru or another proxy serves cluster IPs and node ports, and makes the
/// Kubernetes source `cluster` include or omit those frontends accordingly. With
/// `--replace-kube-proxy=auto`, spawns a task that keeps the decision up to date.
pub(crate) async fn start_service_proxy_selection(
    mode: ReplaceKubeProxyMode,
    node: ProxyDetectionContext,
    healthz_addresses: Vec<SocketAddr>,
    cluster: &mut KubeSource,
) -> ServiceProxyHandle {
    let file = node.state_dir.join(STATE_FILE);
    let (last_other_proxy, other_proxy) = watch::channel(ServiceProxy::KubeProxy);
    let create_handle = |status| ServiceProxyHandle {
        status,
        other_proxy,
        healthz_addresses,
    };
    let describe = move |active_proxy: ServiceProxy, reason| ServiceProxyStatus {
        replace_kube_proxy: mode,
        active_proxy_name: active_proxy.name().to_owned(),
        selection_reason: reason,
        is_absent: false,
    };
    if mode != ReplaceKubeProxyMode::Auto {
        delete_persisted_proxy(&file);
        let (active_proxy, reason) = match mode {
            ReplaceKubeProxyMode::False => (ServiceProxy::KubeProxy, "--replace-kube-proxy=false"),
            _ => (ServiceProxy::Naru, "--replace-kube-proxy=true"),
        };
        cluster.coexists_with_kube_proxy =
            Some(watch::channel(active_proxy != ServiceProxy::Naru).1);
        let (status, receiver) = watch::channel(describe(active_proxy, reason.to_owned()));
        if mode == ReplaceKubeProxyMode::False {
            let detector = ServiceProxyDetector::new(
                node.cgroup,
                node.pin_dir,
                node.agent_listen_ports,
                false,
            );
            tokio::spawn(watch_for_absent_proxy(detector, status));
        }
        return create_handle(receiver);
    }
    let stored = state_file::load::<PersistedServiceProxy>(&file).map(|stored| stored.active_proxy);
    let resumes = node.naru_bpf_programs_attached && stored == Some(ServiceProxy::Naru);
    let mut observer = ServiceProxyObserver {
        detector: Arc::new(Mutex::new(ServiceProxyDetector::new(
            node.cgroup,
            node.pin_dir,
            node.agent_listen_ports,
            resumes,
        ))),
        cluster: cluster.clone(),
        node: node.name,
        client: None,
        is_k3s: None,
        warned_about_rbac: false,
    };
    let observation = observer.check_for_other_proxy(resumes).await;
    let mut role =
        ServiceProxySelection::at_startup(stored, node.naru_bpf_programs_attached, &observation);
    let reason = role.update_active_proxy(&observation, Instant::now());
    let (status, receiver) = watch::channel(describe(role.active_proxy, reason));
    let (other_proxy_active, source) = watch::channel(role.active_proxy != ServiceProxy::Naru);
    cluster.coexists_with_kube_proxy = Some(source);
    tokio::spawn(async move {
        let effect = "the next agent may not know which proxy has served cluster IPs";
        let (writer, mut published) = (state_file::Writer::start(file, effect), None);
        loop {
            if published.replace(role.active_proxy) != Some(role.active_proxy) {
                let current = status.borrow().clone();
                let (proxy_name, reason) = (current.active_proxy_name, current.selection_reason);
                tracing::info!("selected {proxy_name} for cluster IPs and node ports: {reason}");
                if role.active_proxy != ServiceProxy::Naru {
                    last_other_proxy.send_replace(role.active_proxy);
                }
                other_proxy_active.send_replace(role.active_proxy != ServiceProxy::Naru);
                writer.save(PersistedServiceProxy {
                    active_proxy: role.active_proxy,
                });
            }
            sleep(DETECTION_INTERVAL).await;
            let observation = observer
                .check_for_other_proxy(role.active_proxy == ServiceProxy::Naru)
                .await;
            let reason = role.update_active_proxy(&observation, Instant::now());
            status.send_replace(ServiceProxyStatus {
                is_absent: role.active_proxy != ServiceProxy::Naru
                    && !matches!(observation, OtherProxyState::Running(_)),
                ..describe(role.active_proxy, reason)
            });
            if matches!(
                observation,
                OtherProxyState::PodScheduled(_) | OtherProxyState::Unknown
            ) {
                sleep(POD_LIST_INTERVAL - DETECTION_INTERVAL).await;
            }
        }
    });
    create_handle(receiver)
}

/// Keeps [`ServiceProxyStatus::is_absent`] up to date on a node where Naru never replaces the proxy.
async fn watch_for_absent_proxy(
    mut detector: ServiceProxyDetector,
    status: watch::Sender<ServiceProxyStatus>,
) {
    while let Ok((detected, returned)) =
        spawn_blocking(move || (detector.detect(false), detector)).await
    {
        detector = returned;
        status.send_if_modified(|status| {
            std::mem::replace(&mut status.is_absent, detected.is_none()) != detected.is_none()
        });
        sleep(ABSENCE_CHECK_INTERVAL).await;
    }
}

/// Deletes the file that records which service proxy was active, because it would be out of date by
/// the next start with `--replace-kube-proxy=auto`.
fn delete_persisted_proxy(file: &Path) {
    if file.exists()
        && let Err(error) = fs::remove_file(file)
    {
        tracing::warn!("{}: {error}; make --state-dir writable", file.display());
    }
}

struct ServiceProxyObserver {
    detector: Arc<Mutex<ServiceProxyDetector>>,
    cluster: KubeSource,
    node: String,
    client: Option<Client>,
    /// Whether the cluster is k3s. `None` until the API server has reported its version.
    is_k3s: Option<bool>,
    warned_about_rbac: bool,
}

impl ServiceProxyObserver {
    /// Checks whether another service proxy, such as kube-proxy, runs on the node. If none does,
    /// asks the API server whether a kube-proxy Pod is scheduled here. That request is skipped if
    /// `naru_serves` (Naru is already the active proxy), because the answer would change nothing.
    async fn check_for_other_proxy(&mut self, naru_serves: bool) -> OtherProxyState {
        let detector = Arc::clone(&self.detector);
        let detected = spawn_blocking(move || {
            let mut detector = detector.lock().unwrap_or_else(PoisonError::into_inner);
            detector.detect(naru_serves)
        });
        match detected.await {
            Ok(Some(mut detected)) => {
                if detected.proxy == ServiceProxy::KubeProxy && self.is_k3s_cluster().await {
                    detected.proxy = ServiceProxy::K3s;
                }
                OtherProxyState::Running(detected)
            }
            Ok(None) if naru_serves => OtherProxyState::Absent,
            Ok(None) => {
                let listed = timeout(API_TIMEOUT, self.find_kube_proxy_pod()).await;
                listed.unwrap_or(OtherProxyState::Unknown)
            }
            Err(_) => OtherProxyState::Unknown,
        }
    }

    /// Returns the Kubernetes client, creating it on first use. A failure is not logged here, because
    /// the task that watches the cluster logs it.
    async fn get_client(&mut self) -> Option<Client> {
        if self.client.is_none() {
            self.client = self.cluster.client().await.ok();
        }
        self.client.clone()
    }

    /// Returns whether the API server has reported a version of k3s, such as `v1.33.4+k3s1`.
    async fn is_k3s_cluster(&mut self) -> bool {
        if self.is_k3s.is_none()
            && let Some(client) = self.get_client().await
            && let Ok(Ok(version)) = timeout(VERSION_TIMEOUT, client.apiserver_version()).await
        {
            self.is_k3s = Some(version.git_version.contains("k3s"));
        }
        self.is_k3s == Some(true)
    }

    /// Looks for a kube-proxy Pod on this node.
    async fn find_kube_proxy_pod(&mut self) -> OtherProxyState {
        let Some(client) = self.get_client().await else {
            return OtherProxyState::Unknown;
        };
        let pods = Api::<Pod>::namespaced(client, "kube-system");
        let node = &self.node;
        let fields = format!("spec.nodeName={node},status.phase!=Failed,status.phase!=Succeeded");
        let from_cache = ListParams::default().fields(&fields).match_any();
        match pods.list_metadata(&from_cache).await {
            Ok(list) => {
                let found = list.items.iter().find(|pod| {
                    let value = |label| pod.labels().get(label).map(String::as_str);
                    POD_NAME_LABELS.map(value).contains(&Some("kube-proxy"))
                });
                found.map_or(OtherProxyState::Absent, |pod| {
                    OtherProxyState::PodScheduled(pod.name_any())
                })
            }
            Err(ref error @ kube::Error::Api(ref status)) if status.code == 403 => {
                if !std::mem::replace(&mut self.warned_about_rbac, true) {
                    tracing::warn!(
                        "cannot look for kube-proxy's Pod: {}; a slow restart of kube-proxy looks \
                         like its removal; apply deploy/agent-rbac.yaml",
                        format_kube_error(error)
                    );
                }
                OtherProxyState::Absent
            }
            Err(_) => OtherProxyState::Unknown,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn naru_is_reported_as_the_service_proxy_only_once_the_maps_have_the_cluster_ips() {
        let report = |selected: ServiceProxy, coexists_with_kube_proxy| {
            let status = ServiceProxyStatus {
                replace_kube_proxy: ReplaceKubeProxyMode::Auto,
                active_proxy_name: selected.name().to_owned(),
                selection_reason: String::new(),
                is_absent: false,
            };
            let handle = ServiceProxyHandle {
                status: watch::channel(status).1,
                other_proxy: watch::channel(ServiceProxy::Cilium).1,
                healthz_addresses: Vec::new(),
            };
            let applied = DesiredState {
                coexists_with_kube_proxy,
                ..DesiredState::default()
            };
            handle.describe_serving_proxy(&applied).active_proxy_name
        };
        assert_eq!(report(ServiceProxy::Naru, true), "cilium");
        assert_eq!(report(ServiceProxy::Naru, false), "naru");
        // A returning proxy is selected only when it serves, whatever the maps still hold.
        assert_eq!(report(ServiceProxy::Cilium, false), "cilium");
    }

    #[test]
    fn service_proxy_state_file_round_trips_to_the_same_json_as_the_golden_file() {
        let golden = include_str!("../../../tests/formats/service-proxy.json");
        let parsed: Vec<PersistedServiceProxy> = serde_json::from_str(golden).unwrap();
        let expected: serde_json::Value = serde_json::from_str(golden).unwrap();
        assert_eq!(serde_json::to_value(parsed).unwrap(), expected);
    }

    #[test]
    fn the_proxy_that_93d2f48_has_saved_is_read() {
        let stored = include_str!("../../../tests/formats/stored/93d2f48/service-proxy.json");
        let parsed: PersistedServiceProxy = serde_json::from_str(stored).unwrap();
        assert_eq!(parsed.active_proxy, ServiceProxy::Naru);
    }
}
