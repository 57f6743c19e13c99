//! Identifies the drivers of network cards, and knows what they do under native XDP.
//!
//! The kernel does not report whether a driver takes the link down when it gets a native XDP program. The
//! lists are taken from the `XDP_SETUP_PROG` handlers of Linux 6.1 and 6.12, and docs/design/attachment.md repeats
//! them.

use lb_linux::net::{Card, LinkKind, NetworkSnapshot, XdpFeatures};

use super::ethtool::Ethtool;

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

/// The drivers of physical cards with 10 Gbit/s or more that have native XDP.
const FAST_DRIVERS_WITH_NATIVE_XDP: [&str; 7] = [
    "atlantic", "bnxt_en", "i40e", "ice", "ixgbe", "mlx4_en", MLX5,
];
/// The drivers that are known to have `ndo_xdp_xmit`, for kernels that do not report it.
const DRIVERS_SENDING_REDIRECTED_FRAMES: [&str; 9] = [
    "atlantic", "bnxt_en", "i40e", "ice", "igb", "igc", "ixgbe", MLX5, VIRTIO_NET,
];
const MLX5: &str = "mlx5_core";
const VIRTIO_NET: &str = "virtio_net";
/// The largest MTU whose frames fit into one buffer of a page with all these drivers.
const MAX_SINGLE_BUFFER_MTU: u32 = 3000;
/// The largest MTU at which `virtio_net` and `mlx5_core` need no multi-buffer XDP, with pages of 4 KiB.
const MAX_MTU_IN_WHOLE_PAGE: u32 = 3498;

impl DriverWithResetOnXdpAttach {
    /// Returns the driver with this name if it is known to reset the device when an XDP program is attached.
    pub fn find(driver: &str) -> Option<Self> {
        let mut known = DRIVERS_RESETTING_FOR_EVERY_PROGRAM
            .iter()
            .chain(&DRIVERS_RESETTING_FOR_FIRST_PROGRAM);
        known.find(|name| **name == driver).map(|name| Self {
            name,
            resets_on_program_replacement: DRIVERS_RESETTING_FOR_EVERY_PROGRAM.contains(name),
        })
    }
}

/// Returns whether the card's driver belongs to physical cards with 10 Gbit/s or more, and has native XDP.
pub fn has_fast_xdp_driver(card: &Card) -> bool {
    FAST_DRIVERS_WITH_NATIVE_XDP.contains(&card.driver.as_str())
}

/// Returns whether the card gives XDP frames whose headers are not in the linear part, which is all that the
/// program reads. With multi-buffer XDP, the default receive queue of `mlx5_core` leaves that part empty.
pub fn hides_headers_from_xdp(card: &Card, mtu: u32) -> bool {
    card.driver == MLX5 && mtu > MAX_MTU_IN_WHOLE_PAGE
}

/// Returns whether the card's link may go down when native XDP is removed.
pub fn may_reset_link_for_xdp(card: &Card) -> bool {
    card.driver != VIRTIO_NET
}

/// Returns whether the card sends the frames of up to `mtu` bytes that XDP redirects to it. `features`
/// is `None` if the kernel does not report them.
pub fn can_send_redirected_frames(card: &Card, features: Option<XdpFeatures>, mtu: u32) -> bool {
    let has_large_frames = mtu > MAX_SINGLE_BUFFER_MTU;
    match features {
        Some(features) => features.can_send_redirected_frames(has_large_frames),
        None => {
            !has_large_frames && DRIVERS_SENDING_REDIRECTED_FRAMES.contains(&card.driver.as_str())
        }
    }
}

/// Fills in the [`Card`] of each interface that may be a network card. A card whose driver does not answer
/// stays unknown, and gets no native XDP by default.
pub fn identify_cards(snapshot: &mut NetworkSnapshot) {
    let links = snapshot.links.values_mut();
    for link in links.filter(|link| link.kind == LinkKind::Other && link.mac.is_some()) {
        let driver = read_driver_name(link.index);
        let is_too_large = driver == VIRTIO_NET && link.mtu > MAX_MTU_IN_WHOLE_PAGE;
        let features = || XdpFeatures::query(link.index).ok().flatten();
        link.card = Card {
            speed_mbps: read_speed(link.index).filter(|_| link.carrier),
            drops_large_frames_under_xdp: is_too_large
                && !features().is_some_and(XdpFeatures::can_receive_large_frames),
            driver,
        };
    }
}

/// Returns the name of an interface's driver, or an empty string if it is unknown. Sysfs has the name too,
/// but shows the network namespace of the process that mounted it.
pub(crate) fn read_driver_name(ifindex: u32) -> String {
    let name = Ethtool::open(ifindex).and_then(|ethtool| {
        ethtool.map_or(Ok(String::new()), |ethtool| ethtool.read_driver_name())
    });
    name.inspect_err(|error| tracing::debug!("interface {ifindex} names no driver: {error}"))
        .unwrap_or_default()
}

fn read_speed(ifindex: u32) -> Option<u32> {
    // Many drivers have no link settings.
    Ethtool::open(ifindex).ok()??.read_speed_mbps().ok()?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_manual_lists_the_same_resetting_drivers() {
        let manual = include_str!("../../../../docs/design/attachment.md");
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
        assert_eq!(
            list_drivers_of_rows_with("| native from 10 Gbit/s"),
            FAST_DRIVERS_WITH_NATIVE_XDP
        );
    }
}
