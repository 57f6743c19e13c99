//! Assigns lab IDs, and removes the resources of labs whose owning process has died.
//!
//! The name of every resource contains the lab ID, so cleanup can find all resources without a list
//! of them:
//!
//! | resource | location |
//! |---|---|
//! | lock file | `/run/naru-lab/ID.json` |
//! | files (state, logs, manifests) | `/run/naru-lab/ID/` |
//! | namespaces, and the processes in them | `/run/netns/naru-ID-*` |
//! | BPF pins of agents | `/sys/fs/bpf/naru-lab-ID-*` |
//! | cgroups of nodes | `naru-lab-ID-*` at the root of each hierarchy |
//! | filesystems of Kubernetes nodes | `/var/lib/naru-lab/ID/` |
//!
//! The owning process holds a `flock` on the lock file for its lifetime. If another process can
//! take the lock, the owner is dead, even if its PID has been reused.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Mutex, PoisonError};
use std::thread::sleep;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use nix::fcntl::{Flock, FlockArg};
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, getpid};

use crate::error::{Error, Result};
use crate::host_command::{run_with_stdin_unlocked, system_command};
use crate::{cgroup, cleanup_lock, netns};

const RUN_DIR: &str = "/run/naru-lab";
/// Parent directory of the nodes' filesystems. Container images are too large for `/run`, which is
/// usually a tmpfs.
const DISKS_DIR: &str = "/var/lib/naru-lab";
const BPFFS: &str = "/sys/fs/bpf";

/// The IDs of this process's labs that have not been removed yet.
static LIVE_LABS: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

/// The ID of a lab that this process owns. Dropping this value removes every resource whose name
/// contains the ID.
#[derive(Debug)]
pub(crate) struct LabId {
    id: String,
    _lock: Flock<File>,
}

impl LabId {
    /// Generates a new lab ID and creates its lock file, before any resource uses the ID.
    pub(crate) fn allocate() -> Result<Self> {
        let _guard = cleanup_lock::block_cleanup();
        let _registry_lock = lock_registry()?;
        let id = generate_id();
        let lock_path = lock_file_path(&id);
        let io_error = || Error::io(lock_path.display());
        let file = File::create(&lock_path).map_err(io_error())?;
        let mut lock = Flock::lock(file, FlockArg::LockExclusiveNonblock)
            .map_err(|(_, errno)| io_error()(errno.into()))?;
        let text = serde_json::json!({ "id": id, "pid": getpid().as_raw() });
        lock.write_all(format!("{text}\n").as_bytes())
            .map_err(io_error())?;
        fs::create_dir(lab_dir(&id)).map_err(Error::io(lab_dir(&id).display()))?;
        lock_live_labs().insert(id.clone());
        Ok(Self { id, _lock: lock })
    }

    pub(crate) fn as_str(&self) -> &str {
        &self.id
    }

    /// Returns the directory for the lab's state, logs and manifests.
    pub(crate) fn dir(&self) -> PathBuf {
        lab_dir(&self.id)
    }

    /// Returns the directory for the nodes' filesystems, without creating it.
    pub(crate) fn disks_dir(&self) -> PathBuf {
        disks_dir(&self.id)
    }

    /// Returns the network namespace name for a machine or pod of this lab.
    pub(crate) fn namespace_name(&self, name: &str) -> String {
        format!("{}{name}", namespace_prefix(&self.id))
    }

    /// Returns the cgroup name for a node of this lab.
    pub(crate) fn cgroup_name(&self, node: &str) -> String {
        format!("{}{node}", pin_prefix(&self.id))
    }

    /// Returns the bpffs pin directory for a node's agent.
    pub(crate) fn pin_dir(&self, node: &str) -> PathBuf {
        Path::new(BPFFS).join(format!("{}{node}", pin_prefix(&self.id)))
    }

    /// Removes all resources of the lab. Returns an error for the first resource that could not be
    /// removed.
    pub(crate) fn remove_resources(&self) -> Result<()> {
        let _guard = cleanup_lock::block_cleanup();
        match lock_live_labs().remove(&self.id) {
            true => remove_lab_resources(&self.id),
            false => Ok(()),
        }
    }
}

impl Drop for LabId {
    fn drop(&mut self) {
        if let Err(error) = self.remove_resources() {
            log_cleanup_error(&self.id, &error);
        }
    }
}

/// Removes the resources of labs whose owning process has died, and returns their IDs. Every lab
/// calls this when it starts. Failures are logged to stderr and retried on the next call.
pub fn remove_orphaned_labs() -> Result<Vec<String>> {
    let _guard = cleanup_lock::block_cleanup();
    let _registry_lock = lock_registry()?;
    let mut removed_ids = Vec::new();
    for id in find_lab_ids()? {
        // Hold the lock until the end of this iteration. The lock file is missing if a child
        // command kept creating resources after its lab was killed and cleaned up.
        let _lock = match File::open(lock_file_path(&id)) {
            Ok(file) => match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
                Ok(lock) => Some(lock),
                Err(_) => continue,
            },
            Err(_) => None,
        };
        match remove_lab_resources(&id) {
            Ok(()) => removed_ids.push(id),
            Err(error) => log_cleanup_error(&id, &error),
        }
    }
    Ok(removed_ids)
}

/// Takes the host-wide lock for creating a lock file or removing orphaned labs. This ensures that
/// no process sees a lock file before it is locked, and that no concurrent cleanup is still running
/// when `remove_orphaned_labs` returns.
fn lock_registry() -> Result<Flock<File>> {
    fs::create_dir_all(RUN_DIR).map_err(Error::io(RUN_DIR))?;
    let dir = File::open(RUN_DIR).map_err(Error::io(RUN_DIR))?;
    Flock::lock(dir, FlockArg::LockExclusive).map_err(|(_, errno)| Error::io(RUN_DIR)(errno))
}

/// Returns the IDs of all labs that have files, namespaces or pins on this host.
fn find_lab_ids() -> Result<BTreeSet<String>> {
    let locations = [
        (RUN_DIR, ""),
        (DISKS_DIR, ""),
        (netns::NETNS_DIR, "naru-"),
        (BPFFS, "naru-lab-"),
    ];
    let mut ids = BTreeSet::new();
    for (dir, prefix) in locations {
        for path in list_dir_with_prefix(Path::new(dir), prefix)? {
            let name = path
                .file_name()
                .and_then(|name| name.to_str()?.strip_prefix(prefix));
            let id = name.and_then(|name| name.split(['-', '.']).next());
            ids.extend(id.filter(|id| is_lab_id(id)).map(str::to_owned));
        }
    }
    Ok(ids)
}

/// Returns the paths of all existing resources of a lab. The list is empty after a complete
/// teardown.
pub fn leftover_resources(id: &str) -> Result<Vec<PathBuf>> {
    let mut paths = list_dir_with_prefix(Path::new(netns::NETNS_DIR), &namespace_prefix(id))?;
    paths.extend(list_dir_with_prefix(Path::new(BPFFS), &pin_prefix(id))?);
    paths.extend(find_lab_cgroups(id)?);
    paths.extend(
        [lab_dir(id), disks_dir(id), lock_file_path(id)]
            .into_iter()
            .filter(|path| path.exists()),
    );
    Ok(paths)
}

fn find_lab_cgroups(id: &str) -> Result<Vec<PathBuf>> {
    let roots = cgroup::cgroup_mount_points()?;
    let found = roots
        .iter()
        .map(|root| list_dir_with_prefix(root, &pin_prefix(id)));
    Ok(found.collect::<Result<Vec<_>>>()?.concat())
}

/// Removes all labs of this process, just before it exits on a signal.
pub(crate) fn remove_all_own_labs() {
    for id in std::mem::take(&mut *lock_live_labs()) {
        if let Err(error) = remove_lab_resources(&id) {
            log_cleanup_error(&id, &error);
        }
    }
}

/// Removes every resource of the lab `id`. The lock file goes last, so that an interrupted cleanup
/// is resumed later.
fn remove_lab_resources(id: &str) -> Result<()> {
    let namespaces = list_dir_with_prefix(Path::new(netns::NETNS_DIR), &namespace_prefix(id))?;
    kill_processes_in_namespaces(&namespaces)?;
    let names = namespaces
        .iter()
        .filter_map(|path| path.file_name()?.to_str());
    let batch: String = names.map(|name| format!("netns del {name}\n")).collect();
    if !batch.is_empty() {
        run_with_stdin_unlocked(system_command("ip").args(["-batch", "-"]), &batch)?;
    }
    for pins in list_dir_with_prefix(Path::new(BPFFS), &pin_prefix(id))? {
        ignore_not_found(fs::remove_dir_all(&pins), &pins)?;
    }
    for cgroup in find_lab_cgroups(id)? {
        cgroup::remove_recursively(&cgroup)?;
    }
    ignore_not_found(fs::remove_dir_all(disks_dir(id)), &disks_dir(id))?;
    ignore_not_found(fs::remove_dir_all(lab_dir(id)), &lab_dir(id))?;
    ignore_not_found(fs::remove_file(lock_file_path(id)), &lock_file_path(id))
}

/// Kills every process that is in one of these network namespaces, or is an `nsenter` about to
/// enter one.
pub(crate) fn kill_processes_in_namespaces(namespaces: &[PathBuf]) -> Result<()> {
    let nsenter_args: Vec<String> = namespaces
        .iter()
        .map(|path| format!("--net={}", path.display()))
        .collect();
    let namespace_inodes: BTreeSet<(u64, u64)> = namespaces
        .iter()
        .filter_map(|path| fs::metadata(path).ok())
        .map(|file| (file.dev(), file.ino()))
        .collect();
    let is_lab_process = |pid: &Pid| {
        // Read the command line before the namespace: an `nsenter` that has called exec in between
        // is then found by its namespace.
        let line = fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        let mut words = line.split('\0');
        let nsenter = words
            .next()
            .is_some_and(|program| program.ends_with("nsenter"));
        let file = fs::metadata(format!("/proc/{pid}/ns/net"));
        (nsenter && words.any(|word| nsenter_args.iter().any(|argument| argument == word)))
            || file.is_ok_and(|file| namespace_inodes.contains(&(file.dev(), file.ino())))
    };
    for _ in 0..100 {
        let processes: Vec<Pid> = list_dir_with_prefix(Path::new("/proc"), "")?
            .iter()
            .filter_map(|path| path.file_name()?.to_str()?.parse().ok().map(Pid::from_raw))
            .filter(|pid| *pid != getpid())
            .filter(is_lab_process)
            .collect();
        if processes.is_empty() {
            return Ok(());
        }
        for pid in processes {
            // The process may have exited in the meantime.
            let _ = kill(pid, Signal::SIGKILL);
        }
        sleep(Duration::from_millis(10));
    }
    Err(Error::new(
        "the processes of a lab",
        "did not exit after SIGKILL",
    ))
}

fn log_cleanup_error(id: &str, error: &Error) {
    eprintln!("lab {id} was not fully removed; the next lab will retry: {error}");
}

fn lock_live_labs() -> std::sync::MutexGuard<'static, BTreeSet<String>> {
    LIVE_LABS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Generates a short lab ID that is unique on this host, even when PIDs are reused. The ID contains
/// no `-`, which separates it from the rest of a resource name.
fn generate_id() -> String {
    static COUNT: AtomicU32 = AtomicU32::new(0);
    let since_epoch = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    let count = COUNT.fetch_add(1, Ordering::Relaxed);
    format!(
        "{:x}x{:05x}{count}",
        getpid().as_raw(),
        since_epoch.as_millis() & 0xf_ffff
    )
}

/// Returns whether `text` has the format of [`generate_id`], so that cleanup skips resources of
/// other programs.
fn is_lab_id(text: &str) -> bool {
    let hex = |part: &str| !part.is_empty() && part.bytes().all(|b| b.is_ascii_hexdigit());
    text.split_once('x')
        .is_some_and(|(pid, rest)| hex(pid) && hex(rest) && rest.len() > 5)
}

fn lock_file_path(id: &str) -> PathBuf {
    Path::new(RUN_DIR).join(format!("{id}.json"))
}

fn lab_dir(id: &str) -> PathBuf {
    Path::new(RUN_DIR).join(id)
}

fn disks_dir(id: &str) -> PathBuf {
    Path::new(DISKS_DIR).join(id)
}

fn namespace_prefix(id: &str) -> String {
    format!("naru-{id}-")
}

fn pin_prefix(id: &str) -> String {
    format!("naru-lab-{id}-")
}

/// Returns the entries of `dir` whose names start with `prefix`. Returns an empty list if `dir`
/// does not exist.
fn list_dir_with_prefix(dir: &Path, prefix: &str) -> Result<Vec<PathBuf>> {
    let list = match fs::read_dir(dir) {
        Ok(list) => list,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(Error::io(dir.display())(error)),
    };
    Ok(list
        .filter_map(|entry| entry.ok())
        .filter(|entry| entry.file_name().to_string_lossy().starts_with(prefix))
        .map(|entry| entry.path())
        .collect())
}

/// Converts the result of a removal, treating `NotFound` as success.
fn ignore_not_found(removed: std::io::Result<()>, path: &Path) -> Result<()> {
    match removed {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(Error::io(format!("removing {}", path.display()))(error))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_lab_ids_are_unique_and_distinguishable_from_unrelated_names() {
        assert!(is_lab_id(&generate_id()));
        assert_ne!(generate_id(), generate_id());
        assert!(
            !["lab", "max", "a-b", "x", "12xab", ""]
                .iter()
                .any(|name| is_lab_id(name))
        );
    }
}
