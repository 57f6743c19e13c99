//! Changes the host's own settings, and restores those that only Naru needs.

use std::{
    io,
    path::{Path, PathBuf},
};

use lb_common::Family;
use lb_linux::net;
use nix::{
    net::if_::if_indextoname,
    sched::{CpuSet, sched_getaffinity},
};

use super::plan::HostSetting;
use crate::{
    error::{DatapathError, Result},
    kernel::ethtool::disable_lro,
    load::netns_cookie,
    pin_dir::create_private_dir,
};

const LOOPBACK: &str = "lo";

/// Puts `setting` in force, unless it is. The error says what does not work, and why.
pub(super) fn write_setting(setting: HostSetting, pin_dir: &Path) -> Result<(), String> {
    let describe_limit =
        |effect: &str, error| format!("{effect}, and the agent cannot change that: {error}");
    match setting {
        HostSetting::LoopbackForwarding(family) => enable_forwarding_on_loopback(family, pin_dir)
            .map_err(|error| format!("turning it on for {LOOPBACK} in its place failed: {error}")),
        HostSetting::LroOff(index) => turn_lro_off(index),
        HostSetting::ConntrackCloseWait => net::raise_close_wait_timeout().map_err(|error| {
            describe_limit(
                "conntrack forgets a half-closed connection after a minute",
                error,
            )
        }),
        HostSetting::ConntrackSize => {
            count_cpus()
                .and_then(net::raise_conntrack_size)
                .map_err(|error| {
                    describe_limit("conntrack's table is smaller than with kube-proxy", error)
                })
        }
    }
}

/// Turns the sysctls off that are recorded below `pin_dir`. Conntrack's limits stay, because other connections may
/// rely on them by now.
pub(crate) fn restore_settings(pin_dir: &Path) -> Result<()> {
    for family in [Family::V4, Family::V6] {
        if locate_record(pin_dir, family).exists() {
            net::disable_forwarding_on_loopback(family).map_err(describe_error(family))?;
        }
    }
    Ok(())
}

fn enable_forwarding_on_loopback(family: Family, pin_dir: &Path) -> Result<()> {
    if net::is_forwarding_off(family, LOOPBACK) {
        create_private_dir(&locate_record(pin_dir, family))?;
        net::enable_forwarding_on_loopback(family).map_err(describe_error(family))?;
        tracing::info!(
            "turned {} forwarding on for {LOOPBACK}, which lets Naru look up routes and makes the host no router",
            family.name()
        );
    }
    Ok(())
}

fn turn_lro_off(ifindex: u32) -> Result<(), String> {
    let name = if_indextoname(ifindex).unwrap_or_default();
    let name = name.to_string_lossy();
    let was_on = disable_lro(ifindex).map_err(|error| {
        format!("{name}: turning LRO off failed: {error}; run `ethtool -K {name} lro off`")
    })?;
    if was_on {
        tracing::info!("{name}: turned LRO off, as forwarding would");
    }
    Ok(())
}

/// Returns the number of CPUs that the agent may run on, whatever its container's CPU limit.
fn count_cpus() -> io::Result<u32> {
    let cpus = sched_getaffinity(nix::unistd::Pid::this())?;
    Ok((0..CpuSet::count())
        .filter(|cpu| cpus.is_set(*cpu) == Ok(true))
        .count() as u32)
}

/// Returns the empty directory that records the change, because a BPF file system has no regular files.
fn locate_record(pin_dir: &Path, family: Family) -> PathBuf {
    pin_dir.join(format!(
        "v0/loopback-forwarding/{}@{}",
        family.name(),
        netns_cookie()
    ))
}

fn describe_error(family: Family) -> impl Fn(io::Error) -> DatapathError {
    move |error| {
        let sysctl = net::locate_forwarding_sysctl(family, LOOPBACK);
        DatapathError::from_io_error(Path::new(&sysctl))(error)
    }
}
