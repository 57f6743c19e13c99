//! The reply filter. One byte per tuple hash says whether a reply may have a flow entry or belong
//! to a direct pod-IP connection. All other replies skip those lookups.

use lb_common::{Tuple, hash, reply_filter};

use crate::maps::{REPLY_FILTER, REPLY_FILTER_EPOCH, SEED, is_dry_run};

/// Marks a reply tuple as possibly tracked, so that such replies no longer skip the connection
/// lookups. Must be called before an entry for the tuple is created.
#[inline(always)]
pub fn mark_reply_as_tracked(reply: &Tuple) {
    if is_dry_run() {
        return;
    }
    let epoch = REPLY_FILTER_EPOCH.get(0).copied().unwrap_or_default() as u8;
    if let Some(byte) = filter_byte_ptr(reply) {
        // SAFETY: the pointer is to one byte of a map value. Concurrent writers store the same
        // value.
        unsafe { byte.write_volatile(reply_filter::filter_byte_for_gc_epoch(epoch)) };
    }
}

/// Returns whether a backend's reply may belong to a tracked connection, either through a service
/// or directly to its pod IP. False positives are possible.
#[inline(always)]
pub fn may_be_tracked_reply(reply: &Tuple) -> bool {
    // SAFETY: the pointer is to one byte of a map value.
    filter_byte_ptr(reply).is_none_or(|byte| unsafe { byte.read_volatile() } != 0)
}

#[inline(always)]
fn filter_byte_ptr(reply: &Tuple) -> Option<*mut u8> {
    let index = reply_filter::filter_byte_index_for_hash(hash::tuple_hash(reply, SEED.load()));
    let bytes = REPLY_FILTER.get_ptr_mut(0)?;
    // SAFETY: the index is within the map value.
    Some(unsafe { bytes.cast::<u8>().add(index) })
}
