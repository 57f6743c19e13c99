//! Reads the limits of the agent's cgroup, for cgroup v1 and v2.

use std::{
    fs,
    path::{Path, PathBuf},
};

/// The lowest limits of a process's cgroups and of their ancestors.
#[derive(Clone, Copy, Default)]
pub(crate) struct CgroupLimits {
    pub(super) memory_bytes: Option<u64>,
    pub(super) millicores: Option<u64>,
}

impl CgroupLimits {
    pub(crate) fn read_own() -> Self {
        let memberships = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        Self::read(&memberships, Path::new("/sys/fs/cgroup"))
    }

    fn read(memberships: &str, root: &Path) -> Self {
        let memory = list_cgroup_dirs(memberships, root, "memory");
        let cpu = list_cgroup_dirs(memberships, root, "cpu");
        let read_millicores = |dir: &PathBuf| match read_numbers(
            dir,
            &["cpu.max", "cpu.cfs_quota_us", "cpu.cfs_period_us"],
        )[..]
        {
            [quota, period] => quota.saturating_mul(1000).checked_div(period),
            _ => None,
        };
        Self {
            memory_bytes: memory
                .iter()
                .flat_map(|dir| read_numbers(dir, &["memory.max", "memory.limit_in_bytes"]))
                .min(),
            millicores: cpu.iter().filter_map(read_millicores).min(),
        }
    }
}

/// Returns the directories of the cgroups in `memberships` that may have `controller`, and their ancestors.
fn list_cgroup_dirs(memberships: &str, root: &Path, controller: &str) -> Vec<PathBuf> {
    let cgroups =
        memberships
            .lines()
            .filter_map(|line| match line.splitn(3, ':').collect::<Vec<_>>()[..] {
                [_, "", path] => Some((root.to_owned(), path)),
                [_, names, path] if names.split(',').any(|name| name == controller) => {
                    Some((root.join(controller), path))
                }
                _ => None,
            });
    let dirs = cgroups.flat_map(|(mount, path)| {
        Path::new(path.trim_start_matches('/'))
            .ancestors()
            .map(move |dir| mount.join(dir))
    });
    dirs.collect()
}

/// Returns the numbers in `files`, without `max` and -1. In a container the mount may begin anywhere on the
/// cgroup's path, so missing files do not count.
fn read_numbers(dir: &Path, files: &[&str]) -> Vec<u64> {
    let text = String::from_iter(
        files
            .iter()
            .filter_map(|file| fs::read_to_string(dir.join(file)).ok()),
    );
    text.split_whitespace()
        .filter_map(|word| word.parse().ok())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_limit_on_the_path_counts_in_both_versions_of_cgroups() {
        let root = tempfile::tempdir().unwrap();
        let write = |file: &str, text: &str| {
            let path = root.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        };
        let read_limit = |memberships, root| CgroupLimits::read(memberships, root).memory_bytes;
        write("pods/agent/memory.max", "max\n");
        assert_eq!(read_limit("0::/pods/agent\n", root.path()), None);
        write("pods/memory.max", "200\n");
        write("memory.max", "300\n");
        assert_eq!(read_limit("0::/pods/agent\n", root.path()), Some(200));
        assert_eq!(read_limit("0::/\n", root.path()), Some(300));
        write("memory/memory.limit_in_bytes", "100\n");
        assert_eq!(
            read_limit("4:memory:/docker/abc\n3:cpu:/\n", root.path()),
            Some(100)
        );
        let read_millicores = |memberships| CgroupLimits::read(memberships, root.path()).millicores;
        write("pods/agent/cpu.max", "max 100000\n");
        write("cpu/cpu.cfs_quota_us", "-1\n");
        write("cpu/cpu.cfs_period_us", "100000\n");
        assert_eq!(read_millicores("0::/pods/agent\n3:cpu,cpuacct:/\n"), None);
        write("pods/cpu.max", "10000 100000\n");
        write("cpu/cpu.cfs_quota_us", "50000\n");
        assert_eq!(
            ["0::/pods/agent\n", "3:cpu,cpuacct:/\n"].map(read_millicores),
            [Some(100), Some(500)]
        );
    }
}
