//! Slots of a service's backend lookup table. Each slot holds a current and a previous backend, so
//! that stateless flows survive backend changes.
//!
//! A Maglev slot determines the backend for every packet of its flows, so the flows need no entries
//! while the slot is unchanged. After a change, the slot also keeps the previous backend for the
//! drain window. During the window, a packet of an existing connection without a flow entry goes to
//! the previous backend and gets an entry. After the window, only flows with entries can use a
//! backend other than the slot's. Once a sweep finds no such entry, the slot is stateless again.
//! (Compare Beamer, NSDI'18, and JET, CoNEXT'20.)

use crate::{BackendId, bits::BitField};

/// One slot of a service's backend lookup table: the current backend, the previous backend and
/// flags. It is an entry of the `SLOTS` map, written with one atomic 8-byte store.
///
/// Slots of round-robin tables never keep a previous backend, because their flows always have flow
/// entries.
#[repr(transparent)]
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Slot(pub u64);

impl Slot {
    /// The current backend, which receives new flows.
    const CURRENT: BitField = BitField::lowest(30);
    /// An unused bit. It is always 0, so that the two 32-bit halves of a stateless slot are equal.
    const SPARE: BitField = Self::CURRENT.next_field(1);
    /// Flag: the drain window has ended, but flow entries for the slot's earlier backends may
    /// remain.
    const STALE_ENTRIES: BitField = Self::SPARE.next_field(1);
    /// The backend of flows that started before the slot changed. `BackendId::NONE` means that the
    /// service had a different table then.
    const PREVIOUS: BitField = Self::STALE_ENTRIES.next_field(30);
    /// Flag: a VIP of the service has moved here from another node, so flows without an entry may
    /// have started on that node.
    const TAKEN_OVER: BitField = Self::PREVIOUS.next_field(1);
    /// Flag: every flow of this slot gets a flow entry.
    const ALWAYS_TRACKED: BitField = Self::TAKEN_OVER.next_field(1);

    /// Creates a slot whose flows all go to `backend` and need no flow entries.
    #[inline(always)]
    pub const fn stateless(backend: BackendId) -> Self {
        Self::new(backend, backend)
    }

    /// Creates a slot with a current and a previous backend. If `previous` is `BackendId::NONE`,
    /// older flows are resolved through the service's previous table.
    #[inline(always)]
    pub const fn new(current: BackendId, previous: BackendId) -> Self {
        let word = Self::CURRENT.with_value(0, current.0 as u64);
        Self(Self::PREVIOUS.with_value(word, previous.0 as u64))
    }

    /// Returns a copy with the flag set or cleared that gives every flow of the slot a flow entry.
    #[inline(always)]
    #[must_use]
    pub const fn with_always_tracked(self, always_tracked: bool) -> Self {
        let slot = if always_tracked {
            self.without_stale_entries()
        } else {
            self
        };
        Self(Self::ALWAYS_TRACKED.with_value(slot.0, always_tracked as u64))
    }

    /// Returns a copy flagged as possibly having flow entries that point to earlier backends. An
    /// always-tracked slot needs no such flag and is returned unchanged.
    #[inline(always)]
    #[must_use]
    pub const fn with_stale_entries(self) -> Self {
        if self.is_always_tracked() {
            self
        } else {
            Self(Self::STALE_ENTRIES.with_value(self.0, 1))
        }
    }

    #[inline(always)]
    const fn is_always_tracked(self) -> bool {
        Self::ALWAYS_TRACKED.is_nonzero(self.0)
    }

    /// Returns the backend that receives the slot's new flows.
    #[inline(always)]
    pub const fn current(self) -> BackendId {
        BackendId(Self::CURRENT.get(self.0) as u32)
    }

    /// Returns the backend of the slot's existing flows that have no flow entry.
    #[inline(always)]
    pub const fn previous(self) -> BackendId {
        BackendId(Self::PREVIOUS.get(self.0) as u32)
    }

    /// Returns whether the slot alone determines the backend of all its flows, so that no flow
    /// table lookup is needed.
    #[inline(always)]
    pub const fn is_stateless(self) -> bool {
        // The halves are equal only if both backends match and no flag is set. `SPARE` is never
        // set, and `STALE_ENTRIES` excludes `ALWAYS_TRACKED`.
        self.0 as u32 == (self.0 >> 32) as u32
    }

    /// Returns whether flows of this slot must be given flow entries, because the slot is always
    /// tracked or is in its drain window.
    #[inline(always)]
    pub const fn creates_flow_entries(self) -> bool {
        self.is_always_tracked() || self.is_draining()
    }

    /// Returns whether every flow of this slot has a flow entry, so that a connection without one
    /// cannot have started on this node.
    #[inline(always)]
    pub const fn tracks_all_flows(self) -> bool {
        self.is_always_tracked() || self.current().is_none()
    }

    /// Returns whether the slot is in its drain window, after a backend change or a VIP takeover.
    #[inline(always)]
    pub const fn is_draining(self) -> bool {
        self.current().0 != self.previous().0 || self.is_taken_over()
    }

    /// Returns whether flows without an entry may have started on the VIP's previous owner. Their
    /// packets are forwarded to that node first. If it does not know them either, they started on
    /// this node.
    #[inline(always)]
    pub const fn is_taken_over(self) -> bool {
        Self::TAKEN_OVER.is_nonzero(self.0)
    }

    /// Returns a copy flagged as taken over, for use when a VIP of the service moves here from
    /// another node.
    #[must_use]
    pub const fn with_takeover(self) -> Self {
        Self(Self::TAKEN_OVER.with_value(self.0, 1))
    }

    /// Returns the slot's next value when it must point to the backend of `desired`, which is
    /// either stateless or always tracked.
    ///
    /// Flows without an entry stay on the backend they started with, which is the one from before
    /// the first change in this drain window. If the slot was always tracked, no such flows exist.
    #[must_use]
    pub const fn transition_to(self, desired: Self) -> Self {
        let (old, new) = (self.current(), desired.current());
        let always_tracked = desired.is_always_tracked();
        let has_stateless_flows = !self.is_always_tracked() || self.is_draining();
        let previous = if has_stateless_flows {
            self.previous()
        } else {
            new
        };
        let mut next = Self::new(new, previous).with_always_tracked(always_tracked);
        next.0 = Self::TAKEN_OVER.with_value(next.0, self.is_taken_over() as u64);
        if old.0 != new.0 {
            // The slot may have changed back to its previous backend, but flows that started in
            // between still have entries.
            return if next.is_draining() {
                next
            } else {
                next.with_stale_entries()
            };
        }
        let may_have_entries = self.has_stale_entries() || self.is_always_tracked();
        if may_have_entries && !next.is_draining() {
            next.with_stale_entries()
        } else {
            next
        }
    }

    /// Returns the slot's value after its drain window has ended: the previous backend is
    /// forgotten, but flow entries for it may remain.
    #[must_use]
    pub const fn after_drain_window(self) -> Self {
        if !self.is_draining() {
            return self;
        }
        let always_tracked = self.is_always_tracked();
        Self::stateless(self.current())
            .with_always_tracked(always_tracked)
            .with_stale_entries()
    }

    /// Returns the slot without its drain state: only the current backend and the always-tracked
    /// flag, as the compiler requested them.
    #[must_use]
    pub const fn without_drain_state(self) -> Self {
        Self::stateless(self.current()).with_always_tracked(self.is_always_tracked())
    }

    /// Returns whether flow entries for the slot's earlier backends may remain, so that packets
    /// still need a flow table lookup. A sweep that finds no such entries clears this flag.
    #[inline(always)]
    pub const fn has_stale_entries(self) -> bool {
        Self::STALE_ENTRIES.is_nonzero(self.0)
    }

    /// Returns a copy without the stale-entries flag, for use once no flow entry points to an
    /// earlier backend.
    #[must_use]
    pub const fn without_stale_entries(self) -> Self {
        Self(Self::STALE_ENTRIES.with_value(self.0, 0))
    }
}

impl core::fmt::Debug for Slot {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        write!(f, "{:?}", self.current())?;
        if self.is_draining() {
            write!(f, "<{:?}", self.previous())?;
        }
        if self.has_stale_entries() {
            f.write_str("?")?;
        }
        if self.is_taken_over() {
            f.write_str("^")?;
        }
        if self.is_always_tracked() {
            f.write_str("!")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: BackendId = BackendId::new(1, 3);
    const B: BackendId = BackendId::new(2, BackendId::GENERATIONS - 1);
    const C: BackendId = BackendId::new((1 << BackendId::INDEX_BITS) - 1, 0);

    #[test]
    fn changed_slot_keeps_its_previous_backend_until_the_drain_window_ends() {
        let slot = Slot::stateless(A);
        assert!(slot.is_stateless() && !slot.creates_flow_entries());
        let slot = slot.transition_to(Slot::stateless(B));
        assert_eq!((slot.current(), slot.previous()), (B, A));
        assert!(!slot.is_stateless() && slot.creates_flow_entries());
        let changed_twice = slot.transition_to(Slot::stateless(C));
        assert_eq!(
            (changed_twice.current(), changed_twice.previous()),
            (C, A),
            "keeps the backend from before the first change"
        );
        let drained = changed_twice.after_drain_window();
        assert_eq!((drained.current(), drained.previous()), (C, C));
        assert!(
            !drained.is_stateless()
                && !drained.creates_flow_entries()
                && drained.has_stale_entries()
        );
        assert_eq!(drained.without_stale_entries(), Slot::stateless(C));
    }

    #[test]
    fn slot_changed_back_to_its_old_backend_is_flagged_with_stale_entries() {
        let between = Slot::stateless(A).transition_to(Slot::stateless(B));
        let back = between.transition_to(Slot::stateless(A));
        assert_eq!((back.current(), back.previous()), (A, A));
        assert!(!back.is_stateless() && back.has_stale_entries() && !back.creates_flow_entries());
        assert_eq!(
            back.transition_to(Slot::stateless(A)),
            back,
            "unchanged until a sweep"
        );
    }

    #[test]
    fn slot_that_stops_tracking_all_flows_is_flagged_with_stale_entries() {
        let always_tracked = Slot::stateless(A).with_always_tracked(true);
        assert!(!always_tracked.is_stateless() && always_tracked.creates_flow_entries());
        let slot = always_tracked.transition_to(Slot::stateless(A));
        assert!(slot.has_stale_entries() && !slot.creates_flow_entries());
        assert_eq!(slot.transition_to(always_tracked), always_tracked);
        let slot = always_tracked.transition_to(Slot::stateless(B));
        assert_eq!(
            slot,
            Slot::stateless(B).with_stale_entries(),
            "no stateless flows exist"
        );
        let slot = always_tracked.transition_to(Slot::stateless(B).with_always_tracked(true));
        assert_eq!(
            slot.after_drain_window(),
            Slot::stateless(B).with_always_tracked(true)
        );
    }

    #[test]
    fn takeover_flag_lasts_until_the_drain_window_ends() {
        let slot = Slot::stateless(A).with_takeover();
        assert!(slot.is_taken_over() && slot.is_draining() && slot.creates_flow_entries());
        assert!(!slot.is_stateless());
        assert_eq!(slot.with_takeover(), slot);
        let slot = slot.transition_to(Slot::stateless(B));
        assert!(slot.is_taken_over(), "{slot:?}");
        // Flows that the previous owner does not know either started here, on the previous backend.
        assert_eq!((slot.current(), slot.previous()), (B, A));
        let drained = slot.after_drain_window();
        assert!(
            !drained.is_taken_over() && drained.has_stale_entries(),
            "{drained:?}"
        );
        let drained = Slot::stateless(A).with_takeover().after_drain_window();
        assert!(
            drained.has_stale_entries() && !drained.is_draining(),
            "{drained:?}"
        );
        let always_tracked = Slot::stateless(A).with_always_tracked(true);
        assert_eq!(
            always_tracked.with_takeover().after_drain_window(),
            always_tracked
        );
    }

    #[test]
    fn slot_transitions_are_idempotent() {
        let slots = [
            Slot::stateless(A),
            Slot::new(A, B),
            Slot::new(A, BackendId::NONE),
        ];
        for slot in slots.map(|slot| slot.transition_to(Slot::stateless(A))) {
            assert_eq!(slot.transition_to(Slot::stateless(A)), slot);
            assert_eq!(
                slot.after_drain_window().after_drain_window(),
                slot.after_drain_window()
            );
        }
    }
}
