//! Installs Naru as users do, with `kubectl apply -k deploy` and a Kustomize overlay for the lab.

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

use super::{KubeCluster, KubeOptions, WAIT_TIMEOUT};
use crate::{
    cgroup::Cgroup,
    error::{Error, Result},
    naru_cli::NaruCli,
    topology::{PodRoutes, TUNNEL, UPLINK},
    wait::retry_until_ok,
};

/// The names and contents of the files that `kubectl apply -k deploy` reads.
const DEPLOY_FILES: [(&str, &str); 8] = [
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

/// A handle to the Naru agent that the DaemonSet runs on one node.
#[derive(Debug)]
pub struct DeployedAgent {
    cli: NaruCli,
    cgroup: Cgroup,
}

impl DeployedAgent {
    pub(super) fn new(cli: NaruCli, cgroup: Cgroup) -> Self {
        Self { cli, cgroup }
    }

    /// Runs a `naru` subcommand with `-o json` on the node and parses the output.
    pub fn run_cli_json(&self, args: &[&str]) -> Result<Value> {
        self.cli.run_json(args)
    }

    /// Returns the environment variables with which a `naru` command on the node finds this agent.
    pub fn cli_environment(&self) -> BTreeMap<String, PathBuf> {
        self.cli.environment()
    }

    /// Returns the agent's PID on the host, or `None` if the agent is not running.
    pub fn pid(&self) -> Option<u32> {
        self.cgroup.find_process(&["/naru", "agent"])
    }

    /// Sends SIGTERM to the agent, and waits until the kubelet has restarted it and it responds.
    pub fn restart(&self) -> Result<()> {
        let old_pid = self.pid();
        if let Some(pid) = old_pid.and_then(|pid| i32::try_from(pid).ok()) {
            kill(Pid::from_raw(pid), Signal::SIGTERM).map_err(Error::io("the agent"))?;
        }
        retry_until_ok(WAIT_TIMEOUT, || match self.pid() == old_pid {
            true => Err(Error::new("the agent", "has not been restarted")),
            false => self.wait_ready(Duration::ZERO),
        })
    }

    pub(super) fn wait_ready(&self, timeout: Duration) -> Result<()> {
        retry_until_ok(timeout, || self.run_cli_json(&["status"]).map(drop))
    }

    /// Removes the agent's BPF programs and maps from the node's kernel, as a reboot would.
    pub(super) fn detach(&self) -> Result<()> {
        self.cli.run(&["detach"]).map(drop)
    }
}

impl KubeCluster {
    /// Installs Naru, and waits until all agents respond and the IPAddressPool CRD exists.
    pub fn install_naru(&self) -> Result<()> {
        let dir = self.lab.dir().join("naru");
        let deploy = dir.join("deploy");
        fs::create_dir_all(&deploy).map_err(Error::io(deploy.display()))?;
        for (name, text) in DEPLOY_FILES {
            write_file(&deploy.join(name), text)?;
        }
        let overlay = self.build_kustomize_overlay(&self.options).to_string();
        write_file(&dir.join("kustomization.yaml"), &overlay)?;
        self.kubectl(&format!("apply -k {}", dir.display()))?;
        for agent in self.agents.values() {
            agent.wait_ready(WAIT_TIMEOUT)?;
        }
        // The controller installs the IPAddressPool CRD last.
        retry_until_ok(WAIT_TIMEOUT, || {
            self.kubectl("get ipaddresspools").map(drop)
        })
    }

    /// Builds the Kustomize overlay that adapts the manifests in `deploy/` to the lab.
    fn build_kustomize_overlay(&self, options: &KubeOptions) -> Value {
        let topology = self.lab.topology();
        let mut args = Vec::new();
        if topology.pod_routes == PodRoutes::Vxlan {
            args.extend([UPLINK, TUNNEL].map(|name| format!("--interface={name}")));
        }
        args.extend(options.agent_args.iter().cloned());
        let mut patches = Vec::new();
        for (kind, args) in [
            ("DaemonSet", &args),
            ("Deployment", &options.controller_args),
        ] {
            let path = "/spec/template/spec/containers/0/args/-";
            let add = args.iter();
            let add = add.map(|arg| json!({ "op": "add", "path": path, "value": arg }));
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
            "replicas": [{ "name": "naru-controller", "count": options.controller_replicas }],
            "patches": patches,
        })
    }
}

fn write_file(path: &Path, text: &str) -> Result<()> {
    fs::write(path, text).map_err(Error::io(path.display()))
}
