//! Models slot tables: the flow hash that selects a slot, and the meaning of a slot's fields.

use std::{net::IpAddr, rc::Rc};

use lb_common::{Algorithm, SlotTable};

use super::{parse::Packet, snat::unspecified_address, state::ModelState};
use crate::wire::{Tuple, ip_octets};

/// The seed of the flow hash. It differs from the built-in default, so that the test fails if the
/// seed is not applied.
pub(crate) const FLOW_HASH_SEED: u64 = 0x0123_4567_89ab_cdef;

/// The special backend ID of a flow that is forwarded to the VIP's previous owner.
pub(super) const PREVIOUS_OWNER_ID: u32 = 1 << 20;

/// The special backend ID of a flow in which the client addresses a backend's own IP address.
pub(super) const POD_IP_BACKEND_ID: u32 = 2 << 20;

/// A decoded entry of a service's slot table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Slot {
    /// The ID of the backend for new flows.
    pub(crate) current_backend: u32,
    /// The ID of the backend for existing stateless flows. 0 means that the service's previous
    /// table determines their backend.
    pub(crate) previous_backend: u32,
    /// Whether some of the slot's flows may still have flow entries that point to a different
    /// backend.
    has_stale_entries: bool,
    /// Whether flows without an entry may have started on the VIP's previous owner.
    vip_taken_over: bool,
    /// Whether every flow of the slot gets a flow entry.
    always_tracked: bool,
}

impl Slot {
    /// Decodes a 64-bit word of the `SLOTS` map.
    pub(crate) fn from_word(word: u64) -> Self {
        let backend_id = |bits: u64| (bits & 0x3fff_ffff) as u32;
        Self {
            current_backend: backend_id(word),
            previous_backend: backend_id(word >> 32),
            has_stale_entries: word >> 31 & 1 != 0,
            vip_taken_over: word >> 62 & 1 != 0,
            always_tracked: word >> 63 != 0,
        }
    }

    /// Returns whether the slot's flows are forwarded without consulting the flow table.
    pub(super) fn is_stateless(self) -> bool {
        !self.is_draining() && !self.has_stale_entries && !self.always_tracked
    }

    /// Returns whether the flow table must be consulted for leftover entries, even though flows
    /// without an entry use the current backend.
    pub(super) fn may_have_stale_entries(self) -> bool {
        self.has_stale_entries
    }

    /// Returns whether new flows of this slot get a flow entry.
    pub(super) fn tracks_new_flows(self) -> bool {
        self.always_tracked || self.is_draining()
    }

    /// Returns whether every flow of this slot has an entry, so that a flow without an entry cannot
    /// have started on this node.
    pub(super) fn tracks_all_flows(self) -> bool {
        self.always_tracked
    }

    /// Returns whether a flow without an entry is assumed to have started on the VIP's previous
    /// owner.
    pub(super) fn is_taken_over(self) -> bool {
        self.vip_taken_over
    }

    /// Returns whether the slot changed its backend, or the VIP changed its owner, within the drain
    /// window.
    pub(super) fn is_draining(self) -> bool {
        self.current_backend != self.previous_backend || self.vip_taken_over
    }
}

/// One of a service's slot tables: the current table, the table for packets that peers forward by
/// DSR, or the previous table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ModelSlotTable {
    pub(crate) algorithm: Algorithm,
    pub(crate) slots: Rc<[Slot]>,
    /// Whether the service uses session affinity.
    pub(crate) has_affinity: bool,
}

impl ModelSlotTable {
    /// Decodes a table from its descriptor in the `SERVICES` map and the words of its slots.
    pub(crate) fn from_words(word: u64, slots: impl Iterator<Item = u64>) -> Self {
        let table = SlotTable(word);
        Self {
            algorithm: table.algorithm(),
            slots: slots.map(Slot::from_word).collect(),
            has_affinity: table.has_affinity(),
        }
    }

    /// Returns whether any slot sends new flows to `backend`.
    pub(super) fn contains_backend(&self, backend: u32) -> bool {
        self.slots
            .iter()
            .any(|slot| slot.current_backend == backend)
    }

    /// Returns the index of the slot that the hash of a client's tuple selects.
    pub(super) fn hashed_slot_index(&self, tuple: &Tuple) -> usize {
        let hashed = if self.has_affinity {
            // With session affinity, only the client's address is hashed.
            Tuple {
                src: tuple.src,
                sport: 0,
                dst: unspecified_address(true),
                dport: 0,
                protocol: 0,
            }
        } else {
            *tuple
        };
        let high = hash_tuple(&hashed, FLOW_HASH_SEED) >> 32;
        ((high * self.slots.len() as u64) >> 32) as usize
    }

    /// Returns the slot that the hash of a client's tuple selects. Returns `None` for a round-robin
    /// or empty table.
    pub(super) fn hashed_slot(&self, tuple: &Tuple) -> Option<Slot> {
        if self.algorithm == Algorithm::RoundRobin || self.slots.is_empty() {
            return None;
        }
        Some(self.slots[self.hashed_slot_index(tuple)])
    }
}

impl ModelState {
    /// Returns the slot that a client's tuple selects in the Maglev table at index `service`.
    pub(super) fn lookup_slot(&self, service: u32, tuple: &Tuple) -> Option<Slot> {
        self.slot_tables.get(&service)?.hashed_slot(tuple)
    }

    /// Returns the backend on which a stateless flow started, if that may differ from the slot's
    /// current backend. The flow continues on that backend. A non-TCP flow does so only while the
    /// backend is healthy and accepts new flows, because its first packet cannot be told from later
    /// ones.
    pub(super) fn find_previous_backend(
        &self,
        packet: &Packet,
        service: u32,
        hashed_slot: Option<Slot>,
    ) -> Option<u32> {
        if packet.is_initial_syn() {
            return None;
        }
        let id = match hashed_slot {
            Some(slot) if slot.previous_backend != 0 && slot.is_draining() => slot.previous_backend,
            Some(slot) if slot.previous_backend != 0 => return None,
            _ => {
                self.lookup_slot(previous_table_index(service), &packet.tuple())?
                    .previous_backend
            }
        };
        let backend = self.backends.get(&id)?;
        let keeps_backend =
            packet.protocol == crate::wire::TCP || backend.is_healthy && backend.accepts_new_flows;
        keeps_backend.then_some(id)
    }
}

/// Returns the index of a service's slot table for packets that peers forward by DSR.
pub(super) const fn dsr_lookup_table_index(service: u32) -> u32 {
    service + 65_536
}

/// Returns the index of a service's previous slot table, which is kept during the drain window.
pub(crate) const fn previous_table_index(service: u32) -> u32 {
    service + 2 * 65_536
}

/// Computes the flow hash, mixing in 64 bits at a time. For IPv6, the input starts with the first
/// halves of both addresses, followed by their third quarters. For both families, it ends with the
/// last four bytes of both addresses, the ports and the protocol.
pub(super) fn hash_tuple(tuple: &Tuple, seed: u64) -> u64 {
    let (src, dst) = (ipv6_mapped_octets(tuple.src), ipv6_mapped_octets(tuple.dst));
    let mut words = Vec::new();
    if tuple.dst.is_ipv6() {
        words.extend([&src[..8], &dst[..8], &src[8..12], &dst[8..12]].concat());
    }
    words.extend([&src[12..], &dst[12..]].concat());
    words.extend([tuple.sport.to_be_bytes(), tuple.dport.to_be_bytes()].concat());
    words.extend([tuple.protocol, 0, 0, 0]);
    let mut hash = seed;
    for word in words.chunks(8) {
        let word = u64::from_le_bytes(word.try_into().expect("eight bytes"));
        let mixed = (hash ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        hash = mixed ^ mixed >> 32;
    }
    let mixed = (hash ^ hash >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed ^ mixed >> 31
}

/// Returns an address as 16 bytes, using the IPv4-mapped form for IPv4 (RFC 4291 section 2.5.5.2).
fn ipv6_mapped_octets(ip: IpAddr) -> Vec<u8> {
    match ip {
        IpAddr::V4(ip) => ip_octets(ip.to_ipv6_mapped().into()),
        IpAddr::V6(_) => ip_octets(ip),
    }
}
