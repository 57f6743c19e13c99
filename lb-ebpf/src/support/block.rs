//! Arrays stored inside a single BPF map value, for the chain of dependent lookups on the fast
//! path.
//!
//! An ordinary BPF array takes its index through the stack, and the next load has to wait for that
//! store. Here the map key is always 0, and the index is added to a base address that is already
//! known.

use lb_common::{CachedNextHop, Slot};

use crate::{
    maps::{BACKEND_NEXT_HOPS, NEXT_HOP_COUNT, SLOT_COUNT, SLOTS, SingleValueArray},
    packet::view::hide_from_optimiser,
    permit::Guarded,
};

/// Returns a pointer to the element at `index` of an array in a map value, or `None` if the index is out of bounds.
#[inline(always)]
pub fn element_ptr<T, const N: usize>(array: *const [T; N], index: u32) -> Option<*const T> {
    element_ptr_within_len(array, index, N as u64)
}

#[inline(always)]
fn element_ptr_within_len<T, const N: usize>(
    array: *const [T; N],
    index: u32,
    len: u64,
) -> Option<*const T> {
    let index = hide_from_optimiser(index.into());
    // SAFETY: the index is within the map value, which the verifier also checks.
    (index < len).then(|| unsafe { array.cast::<T>().add(index as usize) })
}

/// Returns a copy of the element at `index`, or `None` if the index is out of bounds.
#[inline(always)]
pub fn read_element<T: Copy, const N: usize>(
    array: &Guarded<SingleValueArray<T, N>>,
    index: u32,
) -> Option<T> {
    // SAFETY: any bit pattern is a valid element. Elements of several words either let the reader
    // detect a torn read (next hops, cached frontends) or never change once they are referenced
    // (SNAT addresses).
    element_ptr(array.get_ptr(0)?, index).map(|entry| unsafe { *entry })
}

/// Returns the slot at `index` in `SLOTS`, whose length is known only at load time.
#[inline(always)]
pub fn read_slot(index: u32) -> Option<Slot> {
    // SAFETY: a slot is one word, and any bit pattern is valid.
    element_ptr_within_len(SLOTS.get_ptr(0)?, index, SLOT_COUNT.load()).map(|slot| unsafe { *slot })
}

/// Returns a pointer to the element at `index` in `BACKEND_NEXT_HOPS`, whose length is known only at load time.
#[inline(always)]
pub fn backend_next_hop_ptr(index: u32) -> Option<*const CachedNextHop> {
    element_ptr_within_len(BACKEND_NEXT_HOPS.get_ptr(0)?, index, NEXT_HOP_COUNT.load())
}
