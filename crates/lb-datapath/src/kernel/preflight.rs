//! Checks the prerequisites for loading the BPF programs, so that a missing one gets a clear error
//! message.

use std::{
    fs,
    path::{Path, PathBuf},
};

use nix::{mount::MsFlags, sys::statfs};

use super::features;
use crate::error::{DatapathError, Result};

/// The required capabilities, each with its bit number in `CapEff`
/// (include/uapi/linux/capability.h).
const REQUIRED_CAPABILITIES: [(u32, &str); 4] = [
    (12, "cap_net_admin"),
    (13, "cap_net_raw"),
    (38, "cap_perfmon"),
    (39, "cap_bpf"),
];
/// Bit number of `CAP_SYS_ADMIN`, which old kernels and some containers grant in place of `CAP_BPF`
/// and `CAP_PERFMON`.
const SYS_ADMIN: u32 = 21;
/// The usual mount point of the BPF file system.
pub const BPFFS: &str = "/sys/fs/bpf";

/// The host's PID namespace, whose inode number is `PROC_PID_INIT_INO` in the kernel.
const HOST_PID_NAMESPACE: &str = "pid:[4026531836]";
/// The host's user namespace, `PROC_USER_INIT_INO`. The kernel checks `CAP_BPF` there.
const HOST_USER_NAMESPACE: &str = "user:[4026531837]";

/// The lifetime of the BPF file system that holds the pinned programs and maps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PinLifetime {
    /// The file system is the host's, and outlasts the agent.
    Host,
    /// The agent has mounted the file system where the host does not see it, as in a container or
    /// under `ip netns exec`.
    MountNamespace,
}

/// Checks the process's privileges and the kernel's BPF support. Mounts a BPF file system at
/// `/sys/fs/bpf` if `pin_dir` is below that path and none is mounted.
pub fn check_bpf_prerequisites(pin_dir: &Path) -> Result<PinLifetime> {
    check_privileges()?;
    check_kernel()?;
    check_softirqs_are_serialised()?;
    ensure_bpffs_mounted(pin_dir)
}

/// Returns whether the kernel accepts BTF from this process. Each caller knows what a refusal means.
fn can_load_btf() -> bool {
    matches!(aya::sys::is_btf_supported(), Ok(true))
}

fn check_privileges() -> Result<()> {
    let is_nested =
        read_namespace("self", "user").is_some_and(|name| name != Path::new(HOST_USER_NAMESPACE));
    if is_nested && !can_load_btf() {
        return Err(DatapathError::UserNamespace);
    }
    let path = Path::new("/proc/self/status");
    let status = fs::read_to_string(path).map_err(DatapathError::from_io_error(path))?;
    let effective = status
        .lines()
        .find_map(|line| line.strip_prefix("CapEff:"))
        .and_then(|hex| u64::from_str_radix(hex.trim(), 16).ok())
        .unwrap_or(0);
    let has = |bit: u32| effective >> bit & 1 == 1;
    let missing: Vec<_> = REQUIRED_CAPABILITIES
        .iter()
        .filter(|(bit, _)| !(has(*bit) || *bit >= 38 && has(SYS_ADMIN)))
        .map(|(_, name)| *name)
        .collect();
    if missing.is_empty() {
        return Ok(());
    }
    Err(DatapathError::Privileges {
        missing: missing.join(", "),
    })
}

fn check_kernel() -> Result<()> {
    if !Path::new("/proc/sys/kernel/unprivileged_bpf_disabled").exists() {
        return fail_for_missing_features("the BPF system call (CONFIG_BPF_SYSCALL)".to_owned());
    }
    if !can_load_btf() {
        return fail_for_missing_features("BTF type information (BPF_BTF_LOAD)".to_owned());
    }
    let missing = features::list_missing_features(features::REQUIRED_FOR_FORWARDING);
    if missing.is_empty() {
        return Ok(());
    }
    fail_for_missing_features(missing.join(", "))
}

/// Refuses a kernel on which one run of a program can preempt another on the same CPU. Both would use that
/// CPU's scratch memory, and mix up their packets.
fn check_softirqs_are_serialised() -> Result<()> {
    let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
    let release = read("/proc/sys/kernel/osrelease").trim().to_owned();
    let read_config = || read(&format!("/boot/config-{release}"));
    match can_preempt_softirqs(&release, &read("/proc/sys/kernel/version"), read_config) {
        true => Err(DatapathError::RealTimeKernel { release }),
        false => Ok(()),
    }
}

/// Returns whether a task that has disabled softirqs can be preempted by another that does. With
/// `PREEMPT_RT`, a per-CPU lock has prevented that until Linux 6.18 made the lock optional. No probe can
/// tell, because the preemption is rare. The kernel's configuration tells if it has the option, also as a
/// backport. The version decides only otherwise, as in a container without `/boot`.
fn can_preempt_softirqs(release: &str, version: &str, read_config: impl Fn() -> String) -> bool {
    if !version.split_whitespace().any(|word| word == "PREEMPT_RT") {
        return false;
    }
    let configured = read_config().lines().find_map(|line| match line {
        "CONFIG_PREEMPT_RT_NEEDS_BH_LOCK=y" => Some(false),
        "# CONFIG_PREEMPT_RT_NEEDS_BH_LOCK is not set" => Some(true),
        _ => None,
    });
    let numbers = release.split(|c: char| !c.is_ascii_digit());
    let numbers: Vec<u32> = numbers.map_while(|number| number.parse().ok()).collect();
    configured.unwrap_or(numbers.as_slice() >= [6, 18].as_slice())
}

/// Checks that the kernel has the features that socket-level load balancing needs.
pub fn check_socket_lb_prerequisites() -> Result<()> {
    let missing = features::list_missing_features(features::REQUIRED_FOR_SOCKET_LB);
    if missing.is_empty() {
        return Ok(());
    }
    fail_for_missing_features(format!("{}, which --cgroup needs", missing.join(", ")))
}

fn fail_for_missing_features(missing: String) -> Result<()> {
    let release = fs::read_to_string("/proc/sys/kernel/osrelease");
    let release = release.as_deref().map_or("unknown release", str::trim);
    Err(DatapathError::Kernel {
        release: release.to_owned(),
        missing,
    })
}

fn ensure_bpffs_mounted(pin_dir: &Path) -> Result<PinLifetime> {
    let make_error = |reason: String| DatapathError::NoBpffs {
        path: pin_dir.to_path_buf(),
        reason,
    };
    if pin_dir == Path::new(BPFFS) {
        return Err(DatapathError::SharedPinDir {
            path: pin_dir.to_path_buf(),
        });
    }
    let existing = pin_dir
        .ancestors()
        .find(|dir| dir.exists())
        .unwrap_or(Path::new("/"));
    if is_bpffs(existing).map_err(|error| make_error(error.to_string()))? {
        return Ok(PinLifetime::Host);
    }
    if !pin_dir.starts_with(BPFFS) {
        return Err(make_error("and it is not below /sys/fs/bpf".into()));
    }
    mount_bpffs_if_missing()?;
    tracing::info!("mounted a BPF file system at {BPFFS}");
    // In a container, process 1 is not the host's.
    let shares_mounts_with_host = read_namespace("self", "mnt") == read_namespace("1", "mnt")
        && read_namespace("self", "pid").is_none_or(|name| name == Path::new(HOST_PID_NAMESPACE));
    Ok(match shares_mounts_with_host {
        true => PinLifetime::Host,
        false => PinLifetime::MountNamespace,
    })
}

/// Mounts a BPF file system at [`BPFFS`] unless there is one. Returns whether it has mounted one.
pub fn mount_bpffs_if_missing() -> Result<bool> {
    let make_error = |reason: String| DatapathError::NoBpffs {
        path: BPFFS.into(),
        reason,
    };
    if is_bpffs(Path::new(BPFFS)).map_err(|error| make_error(error.to_string()))? {
        return Ok(false);
    }
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    nix::mount::mount(Some("bpf"), BPFFS, Some("bpf"), flags, Some("mode=700"))
        .map_err(|error| make_error(format!("mounting one failed: {error}")))?;
    Ok(true)
}

fn read_namespace(process: &str, kind: &str) -> Option<PathBuf> {
    fs::read_link(format!("/proc/{process}/ns/{kind}")).ok()
}

fn is_bpffs(path: &Path) -> nix::Result<bool> {
    Ok(statfs::statfs(path)?.filesystem_type() == statfs::BPF_FS_MAGIC)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_real_time_kernels_without_the_softirq_lock_are_refused() {
        let (real_time, dynamic) = ("#1 SMP PREEMPT_RT Debian", "#1 SMP PREEMPT_DYNAMIC Debian");
        let locked = "CONFIG_PREEMPT_RT=y\nCONFIG_PREEMPT_RT_NEEDS_BH_LOCK=y\n";
        let unlocked = "# CONFIG_PREEMPT_RT_NEEDS_BH_LOCK is not set\n";
        for (release, version, config, is_refused) in [
            ("6.18.5+deb14-rt-amd64", real_time, unlocked, true),
            ("6.12.0-200.el10.x86_64+rt", real_time, unlocked, true),
            ("7.0.0-rt1", real_time, "", true),
            ("7.0.0-rt1", real_time, locked, false),
            ("6.12.90+deb13-rt-amd64", real_time, "", false),
            ("6.1.0-59-rt-amd64", real_time, "", false),
            ("7.0.0", dynamic, "", false),
        ] {
            let can_preempt = can_preempt_softirqs(release, version, || config.to_owned());
            assert_eq!(can_preempt, is_refused, "{release} {version} {config}");
        }
    }
}
