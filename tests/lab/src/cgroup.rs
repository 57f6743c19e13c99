//! Per-node cgroups. The agent of a node attaches its socket programs to the cgroup that holds the
//! node's processes.

use std::{
    fs,
    io::ErrorKind,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use crate::{
    error::{Error, Result},
    host_command::run_command,
    wait::retry_until_ok,
};

/// Name of the child cgroup that holds the node's processes, because cgroup v2 allows processes
/// only in leaf cgroups.
const LEAF: &str = "system";
/// Timeout for killed processes to leave a cgroup.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);

/// The cgroup v2 directory of a lab node. The cgroup is removed together with the lab.
#[derive(Clone, Debug)]
pub struct Cgroup(PathBuf);

impl Cgroup {
    /// Creates the cgroup `name` and its leaf under the cgroup v2 root.
    pub(crate) fn create(name: &str) -> Result<Self> {
        let root = cgroup2_mount_point()?.ok_or_else(|| Error::new("cgroup2", "is not mounted"))?;
        let path = root.join(name);
        let leaf = path.join(LEAF);
        fs::create_dir_all(&leaf).map_err(Error::io(leaf.display()))?;
        Ok(Self(path))
    }

    /// Creates the cgroup `name` in every mounted hierarchy, v1 and v2, as a kubelet requires.
    pub(crate) fn create_in_all_hierarchies(name: &str) -> Result<Self> {
        for root in cgroup_mount_points()? {
            let path = root.join(name);
            fs::create_dir_all(&path).map_err(Error::io(path.display()))?;
            // A v1 cpuset accepts no process until its CPUs and memory nodes are set.
            for file in ["cpuset.cpus", "cpuset.mems"] {
                let (root_file, child_file) = (root.join(file), path.join(file));
                if let Ok(text) = fs::read_to_string(&root_file) {
                    fs::write(&child_file, text).map_err(Error::io(child_file.display()))?;
                }
            }
        }
        Self::create(name)
    }

    /// Returns the cgroup's directory in the cgroup v2 filesystem.
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Moves a process into this cgroup.
    pub fn add_process(&self, pid: u32) -> Result<()> {
        let file = self.procs_file();
        fs::write(&file, pid.to_string()).map_err(Error::io(file.display()))
    }

    /// Runs `script` with `shell` inside this cgroup and returns its stdout.
    pub fn run_script(&self, mut shell: Command, script: &str) -> Result<String> {
        let full_script = format!("echo $$ > {}\n{script}", self.procs_file().display());
        run_command(shell.args(["-ec", &full_script]))
    }

    /// Returns a command prefix that runs a program in this cgroup.
    pub fn build_launcher(&self) -> Vec<String> {
        let procs_file = self.procs_file().display().to_string();
        let words = ["sh", "-ec", r#"echo $$ > "$0"; exec "$@""#, &procs_file];
        words.map(String::from).into()
    }

    /// Returns the CPU time of all processes that have run in this cgroup.
    pub fn read_cpu_time(&self) -> Result<Duration> {
        let file = self.0.join("cpu.stat");
        let text = fs::read_to_string(&file).map_err(Error::io(file.display()))?;
        let micros = text
            .lines()
            .find_map(|line| line.strip_prefix("usage_usec ")?.parse().ok());
        let micros = micros.ok_or_else(|| Error::new(file.display(), "has no usage_usec"))?;
        Ok(Duration::from_micros(micros))
    }

    /// Returns the PID of a process in this cgroup or below it whose command line starts with `words`.
    pub fn find_process(&self, words: &[&str]) -> Option<u32> {
        let start = words.join("\0") + "\0";
        self.list_pids().into_iter().find(|pid| {
            let line = fs::read_to_string(format!("/proc/{pid}/cmdline"));
            line.is_ok_and(|line| line.starts_with(&start))
        })
    }

    /// Returns the PIDs of all processes in this cgroup and its descendants.
    pub(crate) fn list_pids(&self) -> Vec<u32> {
        let mut pids = Vec::new();
        let mut pending = vec![self.0.clone()];
        while let Some(dir) = pending.pop() {
            let text = fs::read_to_string(dir.join("cgroup.procs")).unwrap_or_default();
            pids.extend(text.lines().filter_map(|line| line.parse::<u32>().ok()));
            pending.extend(child_cgroups(&dir));
        }
        pids
    }

    /// Waits for all processes to exit, then removes the child cgroups that a kubelet created. A
    /// restarting kubelet would otherwise spend three seconds on each stale cgroup.
    pub(crate) fn remove_kubelet_cgroups(&self) -> Result<()> {
        retry_until_ok(EXIT_TIMEOUT, || match &self.list_pids()[..] {
            [] => Ok(()),
            pids => {
                let reason = format!("has processes: {pids:?}");
                Err(Error::new(self.0.display(), reason))
            }
        })?;
        let name = self.0.file_name().unwrap_or_default();
        for root in cgroup_mount_points()? {
            let children = child_cgroups(&root.join(name)).into_iter();
            let mut kubelet_cgroups = children.filter(|child| !child.ends_with(LEAF));
            kubelet_cgroups.try_for_each(|child| remove_recursively(&child))?;
        }
        Ok(())
    }

    /// Returns the path of the `cgroup.procs` file through which a process joins this cgroup.
    pub fn procs_file(&self) -> PathBuf {
        self.0.join(LEAF).join("cgroup.procs")
    }
}

/// Removes a cgroup and its descendants, retrying until their processes have exited.
pub(crate) fn remove_recursively(path: &Path) -> Result<()> {
    child_cgroups(path)
        .iter()
        .try_for_each(|child| remove_recursively(child))?;
    retry_until_ok(EXIT_TIMEOUT, || match fs::remove_dir(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(Error::io(format!("removing {}", path.display()))(error))
        }
        _ => Ok(()),
    })
}

fn child_cgroups(path: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(path).into_iter().flatten().flatten();
    let dirs = entries.filter(|entry| entry.file_type().is_ok_and(|file_type| file_type.is_dir()));
    dirs.map(|entry| entry.path()).collect()
}

/// Returns the mount point of cgroup v2, or `None` if it is not mounted.
fn cgroup2_mount_point() -> Result<Option<PathBuf>> {
    Ok(find_mount_points(|fs_type| fs_type == "cgroup2")?
        .into_iter()
        .next())
}

/// Returns the mount points of all cgroup hierarchies, v1 and v2.
pub(crate) fn cgroup_mount_points() -> Result<Vec<PathBuf>> {
    find_mount_points(|fs_type| fs_type.starts_with("cgroup"))
}

fn find_mount_points(matches_fs_type: impl Fn(&str) -> bool) -> Result<Vec<PathBuf>> {
    const MOUNTS: &str = "/proc/mounts";
    let mounts = fs::read_to_string(MOUNTS).map_err(Error::io(MOUNTS))?;
    let mount_points = mounts.lines().filter_map(|line| {
        let mut fields = line.split_whitespace().skip(1);
        let mount_point = fields.next()?;
        matches_fs_type(fields.next()?).then(|| PathBuf::from(mount_point))
    });
    Ok(mount_points.collect())
}
