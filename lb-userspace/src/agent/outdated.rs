//! The stages of a reconcile that an event has made out of date.

use std::ops::{BitOr, BitOrAssign};

/// The result of an event's handler. A stage's results are inputs of the later ones, so new addresses
/// imply new maps, and new maps imply new announcements.
#[must_use]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Outdated {
    pub(super) addresses: bool,
    pub(super) maps: bool,
    /// Whether the announcements must not wait for the maps, because clients wait for a failover.
    pub(super) announcements: bool,
    /// Whether the announcements must not even wait for the assignment of addresses, which may wait for
    /// the disk.
    pub(super) claims: bool,
}

impl Outdated {
    pub(super) const NOTHING: Self = Self {
        addresses: false,
        maps: false,
        announcements: false,
        claims: false,
    };
    pub(super) const ADDRESSES: Self = Self {
        addresses: true,
        ..Self::NOTHING
    };
    pub(super) const MAPS: Self = Self {
        maps: true,
        ..Self::NOTHING
    };
    pub(super) const ANNOUNCEMENTS: Self = Self {
        announcements: true,
        ..Self::NOTHING
    };
    pub(super) const CLAIMS: Self = Self {
        claims: true,
        ..Self::NOTHING
    };

    /// Returns these stages if `condition` holds, and else none.
    pub(super) const fn when(self, condition: bool) -> Self {
        if condition { self } else { Self::NOTHING }
    }
}

impl BitOr for Outdated {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        Self {
            addresses: self.addresses || other.addresses,
            maps: self.maps || other.maps,
            announcements: self.announcements || other.announcements,
            claims: self.claims || other.claims,
        }
    }
}

impl BitOrAssign for Outdated {
    fn bitor_assign(&mut self, other: Self) {
        *self = *self | other;
    }
}
