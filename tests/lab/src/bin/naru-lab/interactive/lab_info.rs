//! The files through which `lab` subcommands find a running lab and check that its daemon is alive.
//!
//! `/run/naru-lab/up-NAME.json` describes the lab. The daemon holds a lock on `up-NAME.lock` for
//! its lifetime, and logs to `up-NAME.log`.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow, bail};
use nix::fcntl::{Flock, FlockArg};
use serde::{Deserialize, Serialize};

use super::managed_cluster::ManagedCluster;

const RUN_DIR: &str = "/run/naru-lab";

/// A description of a running lab, stored as JSON for the `lab` subcommands.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct LabInfo {
    /// The name that users give on the command line, such as `nuc`.
    pub(super) name: String,
    /// The lab ID, which is part of the names of the lab's namespaces and other resources.
    pub(super) id: String,
    /// The path of the daemon's Unix socket.
    pub(super) socket: PathBuf,
    /// The directories that hold `naru` and `kubectl`, which `lab exec` adds to `PATH`.
    pub(super) program_dirs: Vec<PathBuf>,
    /// The administrator's kubeconfig, if the lab runs Kubernetes. It works only from inside the
    /// lab's LAN.
    pub(super) kubeconfig: Option<PathBuf>,
    /// The VIP and port of one Service, for use in example commands.
    #[serde(rename = "served")]
    pub(super) example_frontend: SocketAddr,
    /// All nodes, clients and pods of the lab.
    pub(super) machines: Vec<MachineInfo>,
}

/// The information that `lab exec` and `lab logs` need about a node, client or pod.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct MachineInfo {
    pub(super) name: String,
    pub(super) namespace: String,
    /// The environment variables with which commands on this machine find its agent and the API
    /// server.
    pub(super) environment: BTreeMap<String, PathBuf>,
    #[serde(rename = "log")]
    pub(super) log_file: Option<PathBuf>,
    /// The `cgroup.procs` file of the node's cgroup, if the node has one.
    #[serde(rename = "cgroup")]
    pub(super) cgroup_procs_file: Option<PathBuf>,
}

// === impl LabInfo ===

impl LabInfo {
    /// Builds the description of a running cluster.
    pub(super) fn from_cluster(
        name: &str,
        naru: &Path,
        cluster: &dyn ManagedCluster,
    ) -> anyhow::Result<Self> {
        let lab = cluster.lab();
        let (kubeconfig, programs) = cluster.kubeconfig_and_bin_dir().unzip();
        let mut machines = Vec::new();
        for name in lab.machine_names().filter(|name| *name != "lan") {
            let mut environment = BTreeMap::new();
            environment.extend(
                kubeconfig
                    .clone()
                    .map(|path| ("KUBECONFIG".to_owned(), path)),
            );
            environment.extend(cluster.cli_environment(name).unwrap_or_default());
            let mut pods = lab.pods().iter();
            let pod = pods.find(|pod| pod.name() == name);
            let log = cluster.agent_log_file(name);
            machines.push(MachineInfo {
                name: name.to_owned(),
                namespace: lab.netns(name).name().to_owned(),
                environment,
                log_file: log.or_else(|| Some(pod?.log_file().to_owned())),
                cgroup_procs_file: cluster.cgroup_procs_file(name),
            });
        }
        let naru = naru.parent().unwrap_or(Path::new("/")).to_owned();
        Ok(Self {
            name: name.to_owned(),
            id: lab.id().to_owned(),
            socket: lab.dir().join("keeper.sock"),
            program_dirs: [naru].into_iter().chain(programs).collect(),
            kubeconfig,
            example_frontend: cluster.example_frontend(),
            machines,
        })
    }

    /// Loads the description of the named lab or, without a name, of the only running lab.
    pub(super) fn find(name: Option<&str>) -> anyhow::Result<Self> {
        let no_lab = || anyhow!("there is no lab: `cargo xtask lab up nuc` creates one");
        if let Some(name) = name {
            return Self::load(name)?.ok_or_else(no_lab);
        }
        let mut labs = Vec::new();
        for name in ["nuc", "vxlan", "scenario"] {
            labs.extend(Self::load(name)?);
        }
        match labs.len() {
            0 => Err(no_lab()),
            1 => Ok(labs.remove(0)),
            _ => bail!("there are several labs: choose one with --lab NAME"),
        }
    }

    /// Loads the description of the named lab, or returns `None` if its file does not exist.
    pub(super) fn load(name: &str) -> anyhow::Result<Option<Self>> {
        let path = lab_file_path(name, "json");
        match fs::read_to_string(&path) {
            Ok(text) => serde_json::from_str(&text)
                .map(Some)
                .with_context(|| format!("{} is damaged: remove it", path.display())),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error).with_context(|| path.display().to_string()),
        }
    }

    /// Writes the description atomically, which tells `lab up` that the lab is ready.
    pub(super) fn save(&self) -> anyhow::Result<()> {
        let (path, temp_path) = (
            lab_file_path(&self.name, "json"),
            lab_file_path(&self.name, "draft"),
        );
        let text = serde_json::to_string_pretty(self)?;
        let mut file = create_empty_file(&temp_path)?;
        file.write_all(text.as_bytes())?;
        fs::rename(&temp_path, &path).with_context(|| path.display().to_string())
    }

    /// Returns whether the lab's daemon is running, by testing its lock file.
    pub(super) fn is_daemon_running(&self) -> anyhow::Result<bool> {
        Ok(try_lock_daemon(&self.name)?.is_none())
    }

    /// Removes the lab's description, lock file and log.
    pub(super) fn remove_files(&self) -> anyhow::Result<()> {
        for extension in ["json", "lock", "log"] {
            let path = lab_file_path(&self.name, extension);
            if path.exists() {
                fs::remove_file(&path).with_context(|| path.display().to_string())?;
            }
        }
        Ok(())
    }

    /// Returns the node, client or pod with this name.
    pub(super) fn find_machine(&self, name: &str) -> anyhow::Result<&MachineInfo> {
        let found = self.machines.iter().find(|machine| machine.name == name);
        found.with_context(|| {
            let names: Vec<&str> = self.machines.iter().map(|machine| &*machine.name).collect();
            format!("{name} is not in lab {}: {}", self.name, names.join(", "))
        })
    }
}

/// Takes the daemon's lock for a lab. Returns `None` if another process holds the lock.
pub(super) fn try_lock_daemon(name: &str) -> anyhow::Result<Option<Flock<File>>> {
    let path = lab_file_path(name, "lock");
    let file = create_empty_file(&path)?;
    match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
        Ok(lock) => Ok(Some(lock)),
        Err((_, nix::errno::Errno::EWOULDBLOCK)) => Ok(None),
        Err((_, errno)) => Err(errno).with_context(|| path.display().to_string()),
    }
}

/// Returns the path of the daemon's log file.
pub(super) fn daemon_log_path(name: &str) -> PathBuf {
    lab_file_path(name, "log")
}

/// Creates or truncates a file in `/run/naru-lab`, creating the directory if necessary.
pub(super) fn create_empty_file(path: &Path) -> anyhow::Result<File> {
    fs::create_dir_all(RUN_DIR)
        .and_then(|()| File::create(path))
        .with_context(|| format!("{}: a lab needs root", path.display()))
}

fn lab_file_path(name: &str, extension: &str) -> PathBuf {
    // No lab ID starts with `up-`, so the cleanup of orphaned labs ignores these files.
    Path::new(RUN_DIR).join(format!("up-{name}.{extension}"))
}
