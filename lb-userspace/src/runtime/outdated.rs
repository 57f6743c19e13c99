//! The stages of a reconcile that an event has made out of date.

pub(crate) use std::ops::{BitOr, BitOrAssign};
use std::time::Duration;

/// The time for which a stage must keep failing before that is a trouble.
pub(crate) const RECONCILE_GRACE_PERIOD: Duration = Duration::from_secs(10);

/// The result of an event's handler. A stage's results are inputs of the later ones, so new addresses
/// imply new maps, and new maps imply a new plan for the host and new announcements.
#[must_use]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Outdated {
    pub(crate) addresses: bool,
    pub(crate) maps: bool,
    pub(crate) host: bool,
    /// Whether the announcements must not wait for the other stages, because clients wait for a failover.
    pub(crate) announcements: bool,
}

impl Outdated {
    pub(crate) const NOTHING: Self = Self {
        addresses: false,
        maps: false,
        host: false,
        announcements: false,
    };
    pub(crate) const ADDRESSES: Self = Self {
        addresses: true,
        ..Self::NOTHING
    };
    pub(crate) const MAPS: Self = Self {
        maps: true,
        ..Self::NOTHING
    };
    pub(crate) const HOST: Self = Self {
        host: true,
        ..Self::NOTHING
    };
    pub(crate) const ANNOUNCEMENTS: Self = Self {
        announcements: true,
        ..Self::NOTHING
    };

    /// Returns these stages if `condition` holds, and else none.
    pub(crate) const fn when(self, condition: bool) -> Self {
        if condition { self } else { Self::NOTHING }
    }
}

impl BitOr for Outdated {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        Self {
            addresses: self.addresses || other.addresses,
            maps: self.maps || other.maps,
            host: self.host || other.host,
            announcements: self.announcements || other.announcements,
        }
    }
}

impl BitOrAssign for Outdated {
    fn bitor_assign(&mut self, other: Self) {
        *self = *self | other;
    }
}
