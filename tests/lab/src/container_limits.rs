//! Runs a process with the CPU weight and the capabilities that Kubernetes gives a container.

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

    /// Creates a cgroup in the hierarchy that has the CPU controller, v1 or v2, and sets its weight.
    fn create_cpu_cgroup(&self, name: &str) -> Result<PathBuf> {
        // The kubelet converts the request to v1 shares, and runc converts those to a v2 weight.
        let shares = (self.cpu_request_millicores * 1024 / 1000).clamp(2, 262_144);
        let weight = 1 + (shares - 2) * 9999 / 262_142;
        for root in cgroup_mount_points()? {
            let controllers = fs::read_to_string(root.join("cgroup.subtree_control"));
            let (file, value) = match controllers {
                Ok(names) if names.split_whitespace().any(|name| name == "cpu") => {
                    ("cpu.weight", weight)
                }
                _ if root.join("cpu.shares").exists() => ("cpu.shares", shares),
                _ => continue,
            };
            let dir = root.join(name);
            fs::create_dir_all(&dir)
                .and_then(|()| fs::write(dir.join(file), value.to_string()))
                .map_err(Error::io(dir.display()))?;
            return Ok(dir);
        }
        let reason = "is not enabled: add `+cpu` to cgroup.subtree_control of the root cgroup";
        Err(Error::new("the cgroup controller `cpu`", reason))
    }
}
