//! The keys of the map `LINK_PROPERTIES`, which tells the programs about interfaces that need special handling.

use crate::Family;

/// The kinds of [`LinkProperty`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkPropertyKind {
    /// See [`LinkProperty::bridge_port`].
    BridgePort,
    /// See [`LinkProperty::attached_vlan`].
    AttachedVlan,
    /// See [`LinkProperty::own_routing`].
    OwnRouting,
}

/// A statement about an interface, which holds if the map has it as a key.
///
/// Bits 0–31 hold the interface index, bits 32–47 the [`LinkPropertyKind`], and bits 48–63 the VLAN ID or the family.
#[repr(transparent)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LinkProperty(u64);

impl LinkProperty {
    #[inline(always)]
    const fn new(ifindex: u32, kind: LinkPropertyKind, detail: u16) -> Self {
        Self((detail as u64) << 48 | (kind as u64) << 32 | ifindex as u64)
    }

    /// The interface is a port of an attached bridge. Only this property has a value, a [`crate::BridgePort`].
    #[inline(always)]
    pub const fn bridge_port(ifindex: u32) -> Self {
        Self::new(ifindex, LinkPropertyKind::BridgePort, 0)
    }

    /// The VLAN `id` on the interface `parent` leads to an attached interface.
    #[inline(always)]
    pub const fn attached_vlan(parent: u32, id: u16) -> Self {
        Self::new(parent, LinkPropertyKind::AttachedVlan, id)
    }

    /// A routing rule or a VRF selects another table for the interface's packets of `family`.
    #[inline(always)]
    pub const fn own_routing(ifindex: u32, family: Family) -> Self {
        Self::new(ifindex, LinkPropertyKind::OwnRouting, family as u16)
    }

    /// Returns whether the property is of this kind.
    pub const fn is_of_kind(self, kind: LinkPropertyKind) -> bool {
        (self.0 >> 32) as u16 == kind as u16
    }
}
