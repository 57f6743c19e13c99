//! Runs a process with the CPU weight, the memory limit and the capabilities that Kubernetes gives a container.

use std::{fs, path::PathBuf};

use crate::{
    cgroup::cgroup_mount_points,
    error::{Error, Result},
};

/// The fields of a container's specification that decide how its processes are scheduled.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ContainerLimits {
    /// The CPU request, in thousandths of a core.
    pub cpu_request_millicores: u64,
    /// The only capabilities that the container has, named as in a pod's `securityContext`.
    pub capabilities: Vec<String>,
}

impl ContainerLimits {
    /// Creates the cgroup `cgroup_name`. Returns a command prefix that runs a program in that
    /// cgroup, with these capabilities.
    pub(crate) fn create_launcher(&self, cgroup_name: &str) -> Result<Vec<String>> {
        let procs_file = self.create_cpu_cgroup(cgroup_name)?.join("cgroup.procs");
        let capabilities = self.capabilities.iter();
        let added: String = capabilities
            .map(|name| format!(",+{}", name.to_lowercase()))
            .collect();
        let words = [
            "sh",
            "-ec",
            r#"echo $$ > "$0"; exec "$@""#,
            &procs_file.to_string_lossy(),
            "setpriv",
            "--no-new-privs",
            "--inh-caps=-all",
            &format!("--bounding-set=-all{added}"),
        ];
        Ok(words.map(String::from).into())
    }

    /// Creates a cgroup in the hierarchy that has the CPU controller, and sets its weight.
    fn create_cpu_cgroup(&self, name: &str) -> Result<PathBuf> {
        // The kubelet converts the request to v1 shares, and runc converts those to a v2 weight.
        let shares = (self.cpu_request_millicores * 1024 / 1000).clamp(2, 262_144);
        let weight = 1 + (shares - 2) * 9999 / 262_142;
        create_cgroup_with_setting(
            name,
            "cpu",
            [("cpu.shares", shares), ("cpu.weight", weight)],
        )
    }
}

/// Creates the cgroup `name` with a memory limit. Returns a command prefix that runs a program in it.
pub(crate) fn create_memory_launcher(name: &str, limit_mib: u64) -> Result<Vec<String>> {
    let settings = ["memory.limit_in_bytes", "memory.max"].map(|file| (file, limit_mib << 20));
    let procs_file = create_cgroup_with_setting(name, "memory", settings)?.join("cgroup.procs");
    let words = [
        "sh",
        "-ec",
        r#"echo $$ > "$0"; exec "$@""#,
        &procs_file.to_string_lossy(),
    ];
    Ok(words.map(String::from).into())
}

/// Creates a cgroup in the hierarchy that has `controller`, and writes the file for that version of cgroups.
fn create_cgroup_with_setting(
    name: &str,
    controller: &str,
    [v1, v2]: [(&str, u64); 2],
) -> Result<PathBuf> {
    for root in cgroup_mount_points()? {
        let controllers = fs::read_to_string(root.join("cgroup.subtree_control"));
        let (file, value) = match controllers {
            Ok(names) if names.split_whitespace().any(|name| name == controller) => v2,
            _ if root.join(v1.0).exists() => v1,
            _ => continue,
        };
        let dir = root.join(name);
        fs::create_dir_all(&dir)
            .and_then(|()| fs::write(dir.join(file), value.to_string()))
            .map_err(Error::io(dir.display()))?;
        return Ok(dir);
    }
    let reason =
        format!("is not enabled: add `+{controller}` to cgroup.subtree_control of the root cgroup");
    Err(Error::new(
        format!("the cgroup controller `{controller}`"),
        reason,
    ))
}
