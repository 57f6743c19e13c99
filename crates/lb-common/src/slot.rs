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
    const CURRENT: BitField = BitField::from_low_bits(30);
    /// An unused bit. It is always 0, so that the two 32-bit halves of a stateless slot are equal.
    const SPARE: BitField = Self::CURRENT.next_field(1);
    /// Flag: the draining period after the slot's last backend change has ended, but flow table
    /// entries that point to its earlier backends may remain.
    const HAS_OLD_BACKEND_FLOWS: BitField = Self::SPARE.next_field(1);
    /// The backend of flows that started before this slot was reassigned. `BackendId::NONE` means
    /// that the service used a different lookup table then.
    const PREVIOUS: BitField = Self::HAS_OLD_BACKEND_FLOWS.next_field(30);
    /// Flag: a VIP of the service has moved here from another node, so flows without an entry may
    /// have started on that node.
    const VIP_TAKEN_OVER: BitField = Self::PREVIOUS.next_field(1);
    /// Flag: every flow of this slot gets a flow entry.
    const ALWAYS_TRACKED: BitField = Self::VIP_TAKEN_OVER.next_field(1);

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

    /// Returns a copy with the `ALWAYS_TRACKED` flag set to `always_tracked`. With that flag, every
    /// flow that hashes to the slot gets an entry in the flow table.
    #[inline(always)]
    #[must_use]
    pub const fn with_track_all_flows_flag(self, always_tracked: bool) -> Self {
        let slot = if always_tracked {
            self.without_old_backend_flows_flag()
        } else {
            self
        };
        Self(Self::ALWAYS_TRACKED.with_value(slot.0, always_tracked as u64))
    }

    /// Returns a copy with the flag which says that flow table entries may still point to backends that
    /// the slot had earlier. A slot whose flows all get entries needs no such flag, and is returned
    /// unchanged.
    #[inline(always)]
    #[must_use]
    pub const fn with_old_backend_flows_flag(self) -> Self {
        if self.has_track_all_flows_flag() {
            self
        } else {
            Self(Self::HAS_OLD_BACKEND_FLOWS.with_value(self.0, 1))
        }
    }

    #[inline(always)]
    const fn has_track_all_flows_flag(self) -> bool {
        Self::ALWAYS_TRACKED.is_nonzero(self.0)
    }

    /// Returns the backend that receives the slot's new flows.
    #[inline(always)]
    pub const fn current_backend(self) -> BackendId {
        BackendId(Self::CURRENT.get(self.0) as u32)
    }

    /// Returns the backend of the slot's existing flows that have no flow entry.
    #[inline(always)]
    pub const fn previous_backend(self) -> BackendId {
        BackendId(Self::PREVIOUS.get(self.0) as u32)
    }

    /// Returns whether the slot alone determines the backend of all its flows, so that no flow
    /// table lookup is needed.
    #[inline(always)]
    pub const fn is_stateless(self) -> bool {
        // The halves are equal only if both backends match and no flag is set. `SPARE` is never
        // set, and `HAS_OLD_BACKEND_FLOWS` excludes `ALWAYS_TRACKED`.
        self.0 as u32 == (self.0 >> 32) as u32
    }

    /// Returns whether flows that hash to this slot must get flow table entries, either permanently
    /// or because the slot is still draining after a change.
    #[inline(always)]
    pub const fn creates_flow_entries(self) -> bool {
        self.has_track_all_flows_flag() || self.is_draining_after_backend_or_vip_move()
    }

    /// Returns whether every flow of this slot has a flow entry, so that a connection without one
    /// cannot have started on this node.
    #[inline(always)]
    pub const fn tracks_all_flows(self) -> bool {
        self.has_track_all_flows_flag() || self.current_backend().is_none()
    }

    /// Returns whether the slot is in its drain window: the period after its backend changed or its
    /// VIP moved to this node, during which existing flows keep their old destination.
    #[inline(always)]
    pub const fn is_draining_after_backend_or_vip_move(self) -> bool {
        self.current_backend().0 != self.previous_backend().0
            || self.may_have_flows_on_previous_vip_owner()
    }

    /// Returns whether a flow without a flow entry may have started on the node that announced the VIP
    /// before this one. Its packets are forwarded to that node first. If that node does not know the
    /// flow either, it started on this node.
    #[inline(always)]
    pub const fn may_have_flows_on_previous_vip_owner(self) -> bool {
        Self::VIP_TAKEN_OVER.is_nonzero(self.0)
    }

    /// Returns a copy with the flag which says that a VIP of the service has just moved here from
    /// another node, where existing flows may have started.
    #[must_use]
    pub const fn with_vip_takeover_flag(self) -> Self {
        Self(Self::VIP_TAKEN_OVER.with_value(self.0, 1))
    }

    /// Returns the value to write when this lookup table slot is reassigned to the backend of
    /// `desired`. `desired` must be either stateless, or flagged so that every flow gets a flow entry.
    ///
    /// The result keeps a previous backend, so that existing flows without a flow entry stay where they
    /// started. If the slot changes again while it is still draining, the previous backend remains the
    /// one from before the first change. None is kept if all of the slot's flows have entries.
    #[must_use]
    pub const fn transition_to(self, desired: Self) -> Self {
        let (old, new) = (self.current_backend(), desired.current_backend());
        let always_tracked = desired.has_track_all_flows_flag();
        let has_stateless_flows =
            !self.has_track_all_flows_flag() || self.is_draining_after_backend_or_vip_move();
        let previous = if has_stateless_flows {
            self.previous_backend()
        } else {
            new
        };
        let mut next = Self::new(new, previous).with_track_all_flows_flag(always_tracked);
        next.0 = Self::VIP_TAKEN_OVER
            .with_value(next.0, self.may_have_flows_on_previous_vip_owner() as u64);
        if old.0 != new.0 {
            // The slot may have changed back to its previous backend, but flows that started in
            // between still have entries.
            return if next.is_draining_after_backend_or_vip_move() {
                next
            } else {
                next.with_old_backend_flows_flag()
            };
        }
        let may_have_entries = self.may_have_old_backend_flows() || self.has_track_all_flows_flag();
        if may_have_entries && !next.is_draining_after_backend_or_vip_move() {
            next.with_old_backend_flows_flag()
        } else {
            next
        }
    }

    /// Returns the slot's value once the draining period after a backend change has ended: the
    /// previous backend is forgotten, but flow table entries for it may remain.
    #[must_use]
    pub const fn after_drain_timeout(self) -> Self {
        if !self.is_draining_after_backend_or_vip_move() {
            return self;
        }
        let always_tracked = self.has_track_all_flows_flag();
        Self::stateless(self.current_backend())
            .with_track_all_flows_flag(always_tracked)
            .with_old_backend_flows_flag()
    }

    /// Returns the slot reduced to its configured state: the current backend and the flag that
    /// tracks every flow. The previous backend and the flags left by earlier changes are dropped.
    #[must_use]
    pub const fn without_drain_state(self) -> Self {
        Self::stateless(self.current_backend())
            .with_track_all_flows_flag(self.has_track_all_flows_flag())
    }

    /// Returns whether flow entries for the slot's earlier backends may remain, so that packets still
    /// need a flow table lookup. The agent clears this flag when a scan of the flow table finds no such
    /// entry.
    #[inline(always)]
    pub const fn may_have_old_backend_flows(self) -> bool {
        Self::HAS_OLD_BACKEND_FLOWS.is_nonzero(self.0)
    }

    /// Returns a copy without the flag which says that flow table entries may still point to the
    /// slot's earlier backends. Use it once no such entry remains.
    #[must_use]
    pub const fn without_old_backend_flows_flag(self) -> Self {
        Self(Self::HAS_OLD_BACKEND_FLOWS.with_value(self.0, 0))
    }
}

impl core::fmt::Debug for Slot {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        write!(f, "{:?}", self.current_backend())?;
        if self.is_draining_after_backend_or_vip_move() {
            write!(f, "<{:?}", self.previous_backend())?;
        }
        if self.may_have_old_backend_flows() {
            f.write_str("?")?;
        }
        if self.may_have_flows_on_previous_vip_owner() {
            f.write_str("^")?;
        }
        if self.has_track_all_flows_flag() {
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
    fn reassigned_maglev_slot_remembers_its_old_backend_until_connection_draining_ends() {
        let slot = Slot::stateless(A);
        assert!(slot.is_stateless() && !slot.creates_flow_entries());
        let slot = slot.transition_to(Slot::stateless(B));
        assert_eq!((slot.current_backend(), slot.previous_backend()), (B, A));
        assert!(!slot.is_stateless() && slot.creates_flow_entries());
        let changed_twice = slot.transition_to(Slot::stateless(C));
        assert_eq!(
            (
                changed_twice.current_backend(),
                changed_twice.previous_backend()
            ),
            (C, A),
            "keeps the backend from before the first change"
        );
        let drained = changed_twice.after_drain_timeout();
        assert_eq!(
            (drained.current_backend(), drained.previous_backend()),
            (C, C)
        );
        assert!(
            !drained.is_stateless()
                && !drained.creates_flow_entries()
                && drained.may_have_old_backend_flows()
        );
        assert_eq!(drained.without_old_backend_flows_flag(), Slot::stateless(C));
    }

    #[test]
    fn maglev_slot_reassigned_back_to_its_old_backend_still_needs_flow_table_lookups() {
        let between = Slot::stateless(A).transition_to(Slot::stateless(B));
        let back = between.transition_to(Slot::stateless(A));
        assert_eq!((back.current_backend(), back.previous_backend()), (A, A));
        assert!(
            !back.is_stateless()
                && back.may_have_old_backend_flows()
                && !back.creates_flow_entries()
        );
        assert_eq!(
            back.transition_to(Slot::stateless(A)),
            back,
            "unchanged until a sweep"
        );
    }

    #[test]
    fn maglev_slot_that_stops_tracking_new_flows_still_looks_up_the_tracked_ones() {
        let always_tracked = Slot::stateless(A).with_track_all_flows_flag(true);
        assert!(!always_tracked.is_stateless() && always_tracked.creates_flow_entries());
        let slot = always_tracked.transition_to(Slot::stateless(A));
        assert!(slot.may_have_old_backend_flows() && !slot.creates_flow_entries());
        assert_eq!(slot.transition_to(always_tracked), always_tracked);
        let slot = always_tracked.transition_to(Slot::stateless(B));
        assert_eq!(
            slot,
            Slot::stateless(B).with_old_backend_flows_flag(),
            "no stateless flows exist"
        );
        let slot = always_tracked.transition_to(Slot::stateless(B).with_track_all_flows_flag(true));
        assert_eq!(
            slot.after_drain_timeout(),
            Slot::stateless(B).with_track_all_flows_flag(true)
        );
    }

    #[test]
    fn maglev_slot_remembers_that_its_vip_moved_here_until_connection_draining_ends() {
        let slot = Slot::stateless(A).with_vip_takeover_flag();
        assert!(
            slot.may_have_flows_on_previous_vip_owner()
                && slot.is_draining_after_backend_or_vip_move()
                && slot.creates_flow_entries()
        );
        assert!(!slot.is_stateless());
        assert_eq!(slot.with_vip_takeover_flag(), slot);
        let slot = slot.transition_to(Slot::stateless(B));
        assert!(slot.may_have_flows_on_previous_vip_owner(), "{slot:?}");
        // Flows that the previous owner does not know either started here, on the previous backend.
        assert_eq!((slot.current_backend(), slot.previous_backend()), (B, A));
        let drained = slot.after_drain_timeout();
        assert!(
            !drained.may_have_flows_on_previous_vip_owner() && drained.may_have_old_backend_flows(),
            "{drained:?}"
        );
        let drained = Slot::stateless(A)
            .with_vip_takeover_flag()
            .after_drain_timeout();
        assert!(
            drained.may_have_old_backend_flows()
                && !drained.is_draining_after_backend_or_vip_move(),
            "{drained:?}"
        );
        let always_tracked = Slot::stateless(A).with_track_all_flows_flag(true);
        assert_eq!(
            always_tracked
                .with_vip_takeover_flag()
                .after_drain_timeout(),
            always_tracked
        );
    }

    #[test]
    fn assigning_the_same_backend_to_a_maglev_slot_twice_changes_nothing() {
        let slots = [
            Slot::stateless(A),
            Slot::new(A, B),
            Slot::new(A, BackendId::NONE),
        ];
        for slot in slots.map(|slot| slot.transition_to(Slot::stateless(A))) {
            assert_eq!(slot.transition_to(Slot::stateless(A)), slot);
            assert_eq!(
                slot.after_drain_timeout().after_drain_timeout(),
                slot.after_drain_timeout()
            );
        }
    }
}
