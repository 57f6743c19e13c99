//! VLAN tags (IEEE 802.1Q).

/// The bits of the tag control information that hold the VLAN ID.
pub const ID_MASK: u16 = 0x0fff;
