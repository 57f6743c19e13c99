//! Lets the BPF program route packets on a host that is no router.
//!
//! `bpf_fib_lookup` refuses an ingress interface without forwarding, so the program then names the loopback
//! interface. Forwarding there changes nothing else, because the kernel has routed every packet before it
//! reaches that interface.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use lb_common::{Family, internal::LOOPBACK_IFINDEX};

use super::ipv4_settings::{Ipv4Setting, write_ipv4_setting};

const IPV6_SYSCTL_DIR: &str = "/proc/sys/net/ipv6/conf";

/// Returns the path of the sysctl that turns forwarding on for the packets that arrive on `interface`.
pub fn locate_forwarding_sysctl(family: Family, interface: &str) -> String {
    let directory = family.name().to_lowercase();
    format!("/proc/sys/net/{directory}/conf/{interface}/forwarding")
}

/// Returns whether `interface` has this address family, and does not forward its packets.
pub fn is_forwarding_off(family: Family, interface: &str) -> bool {
    has_value(Path::new(&locate_forwarding_sysctl(family, interface)), "0")
}

/// Turns forwarding on for the loopback interface alone.
///
/// # Errors
///
/// Fails if the kernel rejects the request, or for IPv6 if the sysctls are read-only.
pub fn enable_forwarding_on_loopback(family: Family) -> io::Result<()> {
    match family {
        Family::V4 => write_ipv4_setting(LOOPBACK_IFINDEX, Ipv4Setting::Forwarding, 1),
        Family::V6 => enable_ipv6_forwarding_on_loopback(),
    }
}

/// Turns forwarding off for the loopback interface, unless the host has become a router meanwhile.
///
/// # Errors
///
/// Fails as [`enable_forwarding_on_loopback`] does.
pub fn disable_forwarding_on_loopback(family: Family) -> io::Result<()> {
    match family {
        _ if !is_forwarding_off(family, "all") => Ok(()),
        Family::V4 => write_ipv4_setting(LOOPBACK_IFINDEX, Ipv4Setting::Forwarding, 0),
        Family::V6 => fs::write(locate_forwarding_sysctl(family, "lo"), "0"),
    }
}

/// Writes the sysctl. The kernel then deletes the routes that router advertisements have given to any
/// interface, unless its `accept_ra` is 2. The interfaces therefore have that value for a moment.
fn enable_ipv6_forwarding_on_loopback() -> io::Result<()> {
    let mut accepting: Vec<PathBuf> = Vec::new();
    for entry in fs::read_dir(IPV6_SYSCTL_DIR)? {
        let dir = entry?.path();
        let is_interface = !dir.ends_with("all") && !dir.ends_with("default");
        let path = dir.join("accept_ra");
        accepting.extend((is_interface && has_value(&path, "1")).then_some(path));
    }
    let write_all = |value| {
        let mut result = Ok(());
        for path in &accepting {
            match fs::write(path, value) {
                // The interface has gone meanwhile.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                written => result = result.and(written),
            }
        }
        result
    };
    let enabled =
        write_all("2").and_then(|()| fs::write(locate_forwarding_sysctl(Family::V6, "lo"), "1"));
    enabled.and(write_all("1"))
}

pub(super) fn has_value(sysctl: &Path, value: &str) -> bool {
    fs::read_to_string(sysctl).is_ok_and(|text| text.trim() == value)
}
