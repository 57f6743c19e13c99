//! Prepares the host's kernel for the lab. Whether the kernel can run Naru is for the agent's own probes to
//! decide, because a version number does not show backported features.

use std::{fs, path::Path};

use super::prerequisite::InstallPlan;
use crate::host;

const BPFFS_PATH: &str = "/sys/fs/bpf";

pub(super) fn detect_bpffs_mount() -> Option<String> {
    let mounts = fs::read_to_string("/proc/mounts").ok()?;
    let mut mounts = mounts.lines().map(|line| line.split(' ').skip(1).take(2));
    let is_mounted = mounts.any(|fields| fields.eq([BPFFS_PATH, "bpf"]));
    is_mounted.then(|| format!("mounted at {BPFFS_PATH}"))
}

pub(super) fn plan_bpffs_mount() -> InstallPlan {
    plan_root_commands(&[&["mount", "-t", "bpf", "bpf", BPFFS_PATH]])
}

/// Detects a module, loaded or built in, by one of its sysctls. The kernel loads the lab's other
/// modules on demand, but none for a write to a sysctl.
pub(super) fn detect_module(sysctl: &str) -> Option<String> {
    let path = Path::new("/proc/sys/net").join(sysctl);
    path.exists().then(|| "loaded".to_owned())
}

pub(super) fn plan_conntrack_load() -> InstallPlan {
    plan_root_commands(&[&["modprobe", "nf_conntrack"]])
}

/// Returns the plan that loads `br_netfilter`, and turns it off in the host's namespace. There it
/// would begin to apply the firewall to bridged frames, which can cut off virtual machines.
pub(super) fn plan_br_netfilter_load() -> InstallPlan {
    plan_root_commands(&[
        &["modprobe", "br_netfilter"],
        &[
            "sysctl",
            "net.bridge.bridge-nf-call-iptables=0",
            "net.bridge.bridge-nf-call-ip6tables=0",
            "net.bridge.bridge-nf-call-arptables=0",
        ],
    ])
}

fn plan_root_commands(lines: &[&[&str]]) -> InstallPlan {
    let commands = lines.iter().map(|words| {
        let mut command = host::root_command(words[0]);
        command.args(&words[1..]);
        command
    });
    InstallPlan {
        commands: commands.collect(),
        ..InstallPlan::default()
    }
}
