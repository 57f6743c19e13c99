//! The reply filter. One byte per tuple hash says whether a reply may have a flow entry or belong
//! to a direct pod-IP connection. All other replies skip those lookups.

use lb_common::{Tuple, hash, reply_filter};

use crate::maps::{REPLY_FILTER, REPLY_FILTER_EPOCH, SEED, is_dry_run};

/// Marks a reply tuple in the filter. Must be called before an entry for the tuple is created.
#[inline(always)]
pub fn mark_tuple(reply: &Tuple) {
    if is_dry_run() {
        return;
    }
    let epoch = REPLY_FILTER_EPOCH.get(0).copied().unwrap_or_default() as u8;
    if let Some(byte) = filter_byte_ptr(reply) {
        // SAFETY: the pointer is to one byte of a map value. Concurrent writers store the same
        // value.
        unsafe { byte.write_volatile(reply_filter::epoch_stamp(epoch)) };
    }
}

/// Returns whether a reply tuple may have a flow entry or a pod-IP entry. False positives are
/// possible.
#[inline(always)]
pub fn may_have_entry(reply: &Tuple) -> bool {
    // SAFETY: the pointer is to one byte of a map value.
    filter_byte_ptr(reply).is_none_or(|byte| unsafe { byte.read_volatile() } != 0)
}

#[inline(always)]
fn filter_byte_ptr(reply: &Tuple) -> Option<*mut u8> {
    let index = reply_filter::byte_index(hash::tuple_hash(reply, SEED.load()));
    let bytes = REPLY_FILTER.get_ptr_mut(0)?;
    // SAFETY: the index is within the map value.
    Some(unsafe { bytes.cast::<u8>().add(index) })
}
