//! VLAN tags (IEEE 802.1Q).

/// The bits of the tag control information that hold the VLAN ID.
pub const ID_MASK: u16 = 0x0fff;

/// Returns the key of the `ATTACHED_VLANS` map for the VLAN `id` on the interface `parent`.
#[inline(always)]
pub const fn attached_vlan_key(parent: u32, id: u16) -> u64 {
    (parent as u64) << 16 | id as u64
}
