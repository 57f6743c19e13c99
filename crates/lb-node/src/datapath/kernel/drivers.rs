//! Recognises the drivers that take the link down when they get a native XDP program.
//!
//! The kernel does not report this property. The list is taken from the `XDP_SETUP_PROG` handlers
//! of Linux 6.1 and 6.12, and docs/drivers.md repeats it.
#![allow(unsafe_code, reason = "no crate wraps this ioctl")]

use std::{
    ffi::CStr,
    io,
    os::{fd::AsRawFd, unix::net::UnixDatagram},
};

use nix::libc;

/// A driver that closes and reopens its device when native XDP is attached or detached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DriverWithResetOnXdpAttach {
    /// The name that `ethtool -i` shows.
    pub name: &'static str,
    /// Whether the driver also resets the device when one XDP program replaces another.
    pub(crate) resets_on_program_replacement: bool,
}

/// The drivers that reset the device when a native XDP program is attached, and again whenever it is
/// replaced.
const DRIVERS_RESETTING_FOR_EVERY_PROGRAM: [&str; 2] = ["bnxt_en", "igc"];
/// The drivers that reset the device when a native XDP program is attached, but not when it is replaced.
const DRIVERS_RESETTING_FOR_FIRST_PROGRAM: [&str; 6] =
    ["atlantic", "i40e", "ice", "igb", "ixgbe", "mlx4_en"];

const ETHTOOL_GDRVINFO: u32 = 3;

/// The kernel's `struct ethtool_drvinfo`.
#[repr(C)]
struct DriverInfo {
    command: u32,
    driver: [u8; 32],
    other_fields: [u8; 160],
}

impl DriverWithResetOnXdpAttach {
    /// Returns the driver of `interface` if it is known to reset the device when an XDP program is attached.
    pub fn find_for_interface(interface: &str) -> Option<Self> {
        let driver = read_driver_name(interface)
            .inspect_err(|error| tracing::debug!("{interface}: its driver is unknown: {error}"))
            .ok()?;
        let mut known = DRIVERS_RESETTING_FOR_EVERY_PROGRAM
            .iter()
            .chain(&DRIVERS_RESETTING_FOR_FIRST_PROGRAM);
        known.find(|name| **name == driver).map(|name| Self {
            name,
            resets_on_program_replacement: DRIVERS_RESETTING_FOR_EVERY_PROGRAM.contains(name),
        })
    }
}

/// Returns the name of an interface's driver. Sysfs has the name too, but shows the network
/// namespace of the process that mounted it.
fn read_driver_name(interface: &str) -> io::Result<String> {
    let socket = UnixDatagram::unbound()?;
    let mut info = DriverInfo {
        command: ETHTOOL_GDRVINFO,
        driver: [0; 32],
        other_fields: [0; 160],
    };
    // SAFETY: the structure consists of integers and raw pointers.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    let name = &mut request.ifr_name[..libc::IFNAMSIZ - 1];
    for (target, byte) in name.iter_mut().zip(interface.bytes()) {
        *target = byte as libc::c_char;
    }
    request.ifr_ifru.ifru_data = (&raw mut info).cast();
    // SAFETY: the kernel writes one `struct ethtool_drvinfo` to `info`, which outlives the call.
    if unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCETHTOOL as _, &raw mut request) } < 0 {
        return Err(io::Error::last_os_error());
    }
    let driver = CStr::from_bytes_until_nul(&info.driver).map_err(io::Error::other)?;
    Ok(driver.to_string_lossy().into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_manual_lists_the_same_resetting_drivers() {
        let manual = include_str!("../../../../../docs/drivers.md");
        let list_drivers_of_rows_with = |text: &str| {
            let rows = manual.lines().filter(|line| line.contains(text));
            let mut drivers: Vec<_> = rows.filter_map(|row| row.split('`').nth(1)).collect();
            drivers.sort_unstable();
            drivers
        };
        assert_eq!(
            list_drivers_of_rows_with("| **reset**, also for a replacement"),
            DRIVERS_RESETTING_FOR_EVERY_PROGRAM
        );
        assert_eq!(
            list_drivers_of_rows_with("| **reset** |"),
            DRIVERS_RESETTING_FOR_FIRST_PROGRAM
        );
    }
}
