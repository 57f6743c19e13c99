//! Sets conntrack's sysctls, so that it keeps a connection for as long as Naru does, and passes its packets.
//!
//! Masquerading and NetworkPolicies pass a reply only while conntrack knows its connection.

use std::{fs, io, path::Path};

/// The directory of conntrack's sysctls. They appear when the module is loaded.
const SYSCTL_DIR: &str = "/proc/sys/net/netfilter";
/// The path at which the manifests in `deploy/` mount the host's [`SYSCTL_DIR`] for writing, because
/// the container's own is read-only.
const HOST_SYSCTL_DIR: &str = "/host/proc/sys/net/netfilter";

/// The time for which Naru keeps an idle connection, in seconds.
const IDLE_SECONDS: u32 = 26 * 3600;
/// The time for which Naru and kube-proxy keep a half-closed connection, in seconds.
const HALF_CLOSED_SECONDS: u32 = 3600;
/// The number of conntrack table entries that kube-proxy configures per CPU, and its bounds for their sum.
const ENTRIES_PER_CPU: u32 = 32_768;
const MIN_ENTRIES: u32 = 131_072;
const MAX_ENTRIES: u32 = 1_048_576;

/// Returns whether conntrack has entries in this network namespace. The kernel tracks connections only
/// if a firewall or NAT rule needs that.
pub(super) fn is_conntrack_in_use() -> io::Result<bool> {
    Ok(read_sysctl("nf_conntrack_count")?.is_some_and(|count| count != 0))
}

/// Makes conntrack keep a half-closed connection for an hour, unless the operator has chosen a time.
///
/// # Errors
///
/// Fails if conntrack is in use and the sysctl cannot be written.
pub fn raise_close_wait_timeout() -> io::Result<()> {
    const NAME: &str = "nf_conntrack_tcp_timeout_close_wait";
    const KERNEL_DEFAULT: u32 = 60;
    if read_sysctl(NAME)? != Some(KERNEL_DEFAULT) {
        return Ok(());
    }
    match write_sysctl(NAME, HALF_CLOSED_SECONDS) {
        Err(_) if !is_conntrack_in_use()? => Ok(()),
        written => written,
    }
}

/// Raises conntrack's timeout for TCP connections with unacknowledged data, so that a connection whose
/// last ACK has bypassed conntrack is kept as long as any other idle one.
///
/// # Errors
///
/// Fails if the sysctl cannot be written, or the operator has chosen a shorter time.
pub(super) fn raise_unacknowledged_timeout() -> io::Result<()> {
    const NAME: &str = "nf_conntrack_tcp_timeout_unacknowledged";
    const KERNEL_DEFAULT: u32 = 300;
    let established = read_sysctl("nf_conntrack_tcp_timeout_established")?;
    let needed = established.unwrap_or(0).min(IDLE_SECONDS);
    match read_sysctl(NAME)?.filter(|seconds| *seconds < needed) {
        None => Ok(()),
        Some(KERNEL_DEFAULT) => write_sysctl(NAME, needed),
        Some(seconds) => Err(io::Error::other(format!(
            "net.netfilter.{NAME} is {seconds}, and would have to be {needed}"
        ))),
    }
}

/// Makes conntrack pass a reset whose sequence number seems to be acknowledged already, if conntrack is in use.
///
/// Conntrack compares a reset with the highest ACK that it has seen inside the window, also for an entry with
/// `IP_CT_TCP_FLAG_BE_LIBERAL`. Once 2 GiB have passed it by, a correct reset therefore looks old, and is invalid.
/// No flag of an entry turns that check off: `IP_CT_TCP_FLAG_MAXACK_SET` returns with the next ACK inside the window.
///
/// # Errors
///
/// Fails if the sysctl cannot be written.
pub fn accept_resets_behind_acknowledged_data() -> io::Result<()> {
    const NAME: &str = "nf_conntrack_tcp_ignore_invalid_rst";
    match read_sysctl(NAME)? == Some(0) && is_conntrack_in_use()? {
        true => write_sysctl(NAME, 1),
        false => Ok(()),
    }
}

/// Gives conntrack's table at least the size that kube-proxy would. The size is global, so this does
/// nothing outside the initial network namespace.
///
/// # Errors
///
/// Fails if the sysctl cannot be written.
pub fn raise_conntrack_size(cpus: u32) -> io::Result<()> {
    const NAME: &str = "nf_conntrack_max";
    let needed = compute_conntrack_size(cpus);
    // A size of 0 means no limit.
    let is_too_small = read_sysctl(NAME)?.is_some_and(|size| (1..needed).contains(&size));
    if !is_too_small
        || fs::metadata(Path::new(SYSCTL_DIR).join(NAME))?
            .permissions()
            .readonly()
    {
        return Ok(());
    }
    write_sysctl(NAME, needed)
}

fn compute_conntrack_size(cpus: u32) -> u32 {
    let scaled = cpus.saturating_mul(ENTRIES_PER_CPU);
    scaled.clamp(MIN_ENTRIES, MAX_ENTRIES)
}

/// Returns the value of a sysctl, or `None` if conntrack is not loaded.
fn read_sysctl(name: &str) -> io::Result<Option<u32>> {
    match fs::read_to_string(Path::new(SYSCTL_DIR).join(name)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        text => text?.trim().parse().map(Some).map_err(io::Error::other),
    }
}

fn write_sysctl(name: &str, value: u32) -> io::Result<()> {
    let write_in = |dir: &str| fs::write(Path::new(dir).join(name), value.to_string());
    let written = match write_in(SYSCTL_DIR) {
        Err(_) if Path::new(HOST_SYSCTL_DIR).is_dir() => write_in(HOST_SYSCTL_DIR),
        written => written,
    };
    let setting = format!("net.netfilter.{name}={value}");
    written
        .map(|()| tracing::info!("set {setting}"))
        .map_err(|error| {
            io::Error::other(format!("{error}; run `sysctl -w {setting}` on this host"))
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_size_grows_with_the_cpus_between_the_bounds_of_kube_proxy() {
        let sizes = [1, 8, 32, 256].map(compute_conntrack_size);
        assert_eq!(sizes, [131_072, 262_144, 1_048_576, 1_048_576]);
    }
}
