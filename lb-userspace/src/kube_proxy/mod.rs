//! `--replace-kube-proxy`: who serves cluster IPs, node ports and health ports on this node.
//!
//! With `auto`, a task observes the node once a second (`detect`) and updates the `role`. The
//! cluster source then translates the Services with or without those frontends.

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
use kube::{Api, ResourceExt, api::ListParams};
use lb_source::{
    cluster::{Cluster, causes},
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
    detect::Detector,
    role::{Observation, Proxy, Role},
};

/// Name of the file in the state directory.
const FILE: &str = "service-proxy.json";
const INTERVAL: Duration = Duration::from_secs(1);
/// Interval of Pod lists while kube-proxy's Pod exists without its process.
const POD_INTERVAL: Duration = Duration::from_secs(3);
const API_TIMEOUT: Duration = Duration::from_secs(10);

/// The values of `--replace-kube-proxy`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[allow(missing_docs, reason = "the flag's help describes the values")]
pub enum Mode {
    True,
    False,
    Auto,
}

/// The program that serves cluster IPs and node ports, as `naru status` shows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceProxy {
    /// The value of `--replace-kube-proxy`.
    pub mode: Mode,
    /// `naru`, `kube-proxy`, `kube-router`, `cilium` or `calico`.
    pub served_by: String,
    /// The reason, for people.
    pub reason: String,
}

impl ServiceProxy {
    /// Returns whether Naru serves them.
    pub fn is_naru(&self) -> bool {
        self.served_by == Proxy::Naru.name()
    }
}

/// The agent's view of the decision.
#[derive(Clone, Debug)]
pub struct Handle {
    /// The current decision.
    pub status: watch::Receiver<ServiceProxy>,
    /// Addresses where `/healthz` is served while Naru replaces kube-proxy.
    pub healthz: Vec<SocketAddr>,
}

/// The facts about this node that the detection needs.
pub(crate) struct Node {
    pub(crate) name: String,
    pub(crate) state_dir: PathBuf,
    /// The cgroup2 directory on which another proxy's socket programs would be.
    pub(crate) cgroup: PathBuf,
    /// Ports that the agent itself binds.
    pub(crate) own_ports: Vec<u16>,
    /// Whether an earlier agent's programs are attached.
    pub(crate) attached: bool,
}

/// The contents of [`FILE`].
#[derive(Serialize, Deserialize)]
struct Stored {
    served_by: Proxy,
}

/// Makes the first decision and points `cluster` at it. With `auto`, keeps it up to date.
pub(crate) async fn start(
    mode: Mode,
    node: Node,
    cluster: &mut Cluster,
) -> watch::Receiver<ServiceProxy> {
    let file = node.state_dir.join(FILE);
    let describe = move |holder: Proxy, reason| ServiceProxy {
        mode,
        served_by: holder.name().to_owned(),
        reason,
    };
    if mode != Mode::Auto {
        forget_holder(&file);
        let (holder, reason) = match mode {
            Mode::False => (Proxy::KubeProxy, "--replace-kube-proxy=false"),
            _ => (Proxy::Naru, "--replace-kube-proxy=true"),
        };
        cluster.beside_kube_proxy = Some(watch::channel(holder != Proxy::Naru).1);
        return watch::channel(describe(holder, reason.to_owned())).1;
    }
    let mut observer = Observer {
        detector: Arc::new(Mutex::new(Detector::new(node.cgroup, node.own_ports))),
        cluster: cluster.clone(),
        node: node.name,
        pods: None,
        warned: false,
    };
    let stored = state_file::load::<Stored>(&file).map(|stored| stored.served_by);
    let resumes = node.attached && stored == Some(Proxy::Naru);
    let seen = observer.observe(resumes).await;
    let mut role = Role::initial(stored, node.attached, &seen);
    let reason = role.observe(&seen, Instant::now());
    let (status, receiver) = watch::channel(describe(role.holder, reason));
    let (beside, source) = watch::channel(role.holder != Proxy::Naru);
    cluster.beside_kube_proxy = Some(source);
    tokio::spawn(async move {
        let mut published = None;
        loop {
            if published.replace(role.holder) != Some(role.holder) {
                let now = status.borrow().clone();
                let (holder, reason) = (now.served_by, now.reason);
                tracing::info!("{holder} serves cluster IPs and node ports: {reason}");
                beside.send_replace(role.holder != Proxy::Naru);
                store_holder(file.clone(), role.holder).await;
            }
            sleep(INTERVAL).await;
            let seen = observer.observe(role.holder == Proxy::Naru).await;
            let reason = role.observe(&seen, Instant::now());
            status.send_replace(describe(role.holder, reason));
            if matches!(seen, Observation::Scheduled(_) | Observation::Unknown) {
                sleep(POD_INTERVAL - INTERVAL).await;
            }
        }
    });
    receiver
}

async fn store_holder(file: PathBuf, served_by: Proxy) {
    let path = file.clone();
    let saved = spawn_blocking(move || state_file::save(&path, &Stored { served_by })).await;
    if let Err(error) = saved.map_err(io::Error::other).flatten() {
        let file = file.display();
        tracing::warn!("{file}: {error}; make --state-dir writable");
    }
}

/// Removes the stored holder, which would be out of date by the next start with `auto`.
fn forget_holder(file: &Path) {
    if file.exists()
        && let Err(error) = fs::remove_file(file)
    {
        tracing::warn!("{}: {error}; make --state-dir writable", file.display());
    }
}

struct Observer {
    detector: Arc<Mutex<Detector>>,
    cluster: Cluster,
    node: String,
    pods: Option<Api<Pod>>,
    warned: bool,
}

impl Observer {
    /// Looks at the node. Asks the API server only if that can change the decision, which it cannot
    /// while `naru_serves`.
    async fn observe(&mut self, naru_serves: bool) -> Observation {
        let detector = Arc::clone(&self.detector);
        let detected = spawn_blocking(move || {
            let mut detector = detector.lock().unwrap_or_else(PoisonError::into_inner);
            detector.detect(naru_serves)
        });
        match detected.await {
            Ok(Some(sighting)) => Observation::Running(sighting),
            Ok(None) if naru_serves => Observation::Absent,
            Ok(None) => {
                let listed = timeout(API_TIMEOUT, self.find_pod()).await;
                listed.unwrap_or(Observation::Unknown)
            }
            Err(_) => Observation::Unknown,
        }
    }

    /// Looks for a kube-proxy Pod on this node. The cluster source reports an unreachable server.
    async fn find_pod(&mut self) -> Observation {
        if self.pods.is_none() {
            let client = self.cluster.client().await.ok();
            self.pods = client.map(|client| Api::namespaced(client, "kube-system"));
        }
        let Some(pods) = &self.pods else {
            return Observation::Unknown;
        };
        let node = &self.node;
        let fields = format!("spec.nodeName={node},status.phase!=Failed,status.phase!=Succeeded");
        let from_cache = ListParams::default().fields(&fields).match_any();
        match pods.list_metadata(&from_cache).await {
            Ok(list) => {
                // kubeadm sets the first label, distributions with static Pods the second.
                let found = list.items.iter().find(|pod| {
                    let value = |label| pod.labels().get(label).map(String::as_str);
                    [value("k8s-app"), value("component")].contains(&Some("kube-proxy"))
                });
                found.map_or(Observation::Absent, |pod| {
                    Observation::Scheduled(pod.name_any())
                })
            }
            Err(ref error @ kube::Error::Api(ref status)) if status.code == 403 => {
                if !std::mem::replace(&mut self.warned, true) {
                    tracing::warn!(
                        "cannot look for kube-proxy's Pod: {}; a slow restart of kube-proxy looks \
                         like its removal; apply deploy/agent-rbac.yaml",
                        causes(error)
                    );
                }
                Observation::Absent
            }
            Err(_) => Observation::Unknown,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_state_file_survives_a_round_trip() {
        let golden = include_str!("../../../tests/formats/service-proxy.json");
        let parsed: Vec<Stored> = serde_json::from_str(golden).unwrap();
        let expected: serde_json::Value = serde_json::from_str(golden).unwrap();
        assert_eq!(serde_json::to_value(parsed).unwrap(), expected);
    }
}
