//! Naru as users deploy it: by `kubectl apply -k deploy`, with what they would have to change.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use serde_json::{Value, json};

use super::{Kube, KubeOptions, NAMESPACE, PATIENCE, node};
use crate::{
    cgroup::Cgroup,
    error::{Error, Result},
    naru_cli::Naru,
    topology::{PodRoutes, TUNNEL, UPLINK},
    wait::until,
};

/// What `kubectl apply -k deploy` reads.
const DEPLOY: [(&str, &str); 8] = [
    (
        "kustomization.yaml",
        include_str!("../../../../deploy/kustomization.yaml"),
    ),
    (
        "namespace.yaml",
        include_str!("../../../../deploy/namespace.yaml"),
    ),
    (
        "gossip.yaml",
        include_str!("../../../../deploy/gossip.yaml"),
    ),
    (
        "keep-pools.yaml",
        include_str!("../../../../deploy/keep-pools.yaml"),
    ),
    (
        "agent-rbac.yaml",
        include_str!("../../../../deploy/agent-rbac.yaml"),
    ),
    ("agent.yaml", include_str!("../../../../deploy/agent.yaml")),
    (
        "controller-rbac.yaml",
        include_str!("../../../../deploy/controller-rbac.yaml"),
    ),
    (
        "controller.yaml",
        include_str!("../../../../deploy/controller.yaml"),
    ),
];

/// The agent that the DaemonSet runs on a node.
#[derive(Debug)]
pub struct Deployed {
    naru: Naru,
    cgroup: Cgroup,
}

impl Deployed {
    pub(super) fn new(naru: Naru, cgroup: Cgroup) -> Self {
        Self { naru, cgroup }
    }

    /// What `naru` says on the node, with `-o json`.
    pub fn json(&self, args: &[&str]) -> Result<Value> {
        self.naru.json(args)
    }

    /// By which a command that somebody types on the node reaches it.
    pub fn environment(&self) -> BTreeMap<String, PathBuf> {
        self.naru.environment()
    }

    /// The number of its process, while it runs.
    pub fn pid(&self) -> Option<u32> {
        let mut all = self.cgroup.processes().into_iter();
        all.find(|pid| {
            let line = fs::read_to_string(format!("/proc/{pid}/cmdline"));
            line.is_ok_and(|it| it.starts_with("/naru\0agent\0"))
        })
    }

    /// Ends it, so that the kubelet starts it again; returns when it answers.
    pub fn restart(&self) -> Result<()> {
        let before = self.pid();
        if let Some(pid) = before.and_then(|it| i32::try_from(it).ok()) {
            kill(Pid::from_raw(pid), Signal::SIGTERM).map_err(Error::io("the agent"))?;
        }
        until(PATIENCE, || match self.pid() == before {
            true => Err(Error::new("the agent", "has not been started again")),
            false => self.wait_ready(Duration::ZERO),
        })
    }

    pub(super) fn wait_ready(&self, patience: Duration) -> Result<()> {
        until(patience, || self.json(&["status"]).map(drop))
    }

    /// Has the node's kernel forget it, as a reboot does.
    pub(super) fn detach(&self) -> Result<()> {
        self.naru.cli(&["detach"]).map(drop)
    }
}

impl Kube {
    /// Applies everything; returns when all agents answer and pools can be created.
    pub fn deploy(&self) -> Result<()> {
        let dir = self.lab.dir().join("naru");
        let deploy = dir.join("deploy");
        fs::create_dir_all(&deploy).map_err(Error::io(deploy.display()))?;
        for (name, text) in DEPLOY {
            write(&deploy.join(name), text)?;
        }
        let overlay = self.overlay(&self.options).to_string();
        write(&dir.join("kustomization.yaml"), &overlay)?;
        self.kubectl(&format!("apply -k {}", dir.display()))?;
        for agent in self.agents.values() {
            agent.wait_ready(PATIENCE)?;
        }
        // The controller installs this definition last.
        until(PATIENCE, || self.kubectl("get ipaddresspools").map(drop))
    }

    /// What is to be changed for the lab.
    fn overlay(&self, options: &KubeOptions) -> Value {
        let topology = self.lab.topology();
        let mut args = Vec::new();
        if topology.pod_routes == PodRoutes::Vxlan {
            args.extend([UPLINK, TUNNEL].map(|name| format!("--interface={name}")));
        }
        args.extend(options.args.iter().cloned());
        let agent = json!({
            "apiVersion": "apps/v1",
            "kind": "DaemonSet",
            "metadata": { "name": "naru-agent", "namespace": NAMESPACE },
            "spec": { "template": { "spec": {
                // All nodes are on one machine, each with a part of its cgroups.
                "volumes": [{ "name": "cgroup", "hostPath": { "path": node::CGROUP } }],
            } } },
        });
        let mut patches = vec![json!({ "patch": agent.to_string() })];
        for (kind, args) in [
            ("DaemonSet", &args),
            ("Deployment", &options.controller_args),
        ] {
            let path = "/spec/template/spec/containers/0/args/-";
            let add = args.iter();
            let add = add.map(|it| json!({ "op": "add", "path": path, "value": it }));
            let add: Vec<_> = add.collect();
            if !add.is_empty() {
                let patch = Value::from(add).to_string();
                patches.push(json!({ "target": { "kind": kind }, "patch": patch }));
            }
        }
        json!({
            "apiVersion": "kustomize.config.k8s.io/v1beta1",
            "kind": "Kustomization",
            "resources": ["deploy"],
            "replicas": [{ "name": "naru-controller", "count": options.controllers }],
            "patches": patches,
        })
    }
}

fn write(path: &Path, text: &str) -> Result<()> {
    fs::write(path, text).map_err(Error::io(path.display()))
}
