//! A lossy set of the client IPs that have reached a local backend through a frontend.

use lb_common::{Addr, config::MAX_VIP_CLIENTS, hash};

use crate::{
    maps::{VIP_CLIENTS, is_dry_run},
    support::block,
};

/// Records that a client IP has reached a pod on this node through a service address. Overwrites
/// any other client that hashes to the same index.
#[inline(always)]
pub fn record_client_of_local_backend(addr: &Addr) {
    let (index, fingerprint) = index_and_fingerprint(addr);
    match block::element_ptr(&VIP_CLIENTS, index) {
        // SAFETY: the pointer is to one word of a map value, which is stored atomically.
        Some(entry) if !is_dry_run() => unsafe { entry.write_volatile(fingerprint) },
        _ => {}
    }
}

/// Returns whether a client IP is known to have reached a pod on this node through a service
/// address. False negatives are possible, because a hash collision overwrites the record.
#[inline(always)]
pub fn is_known_client_of_local_backend(addr: &Addr) -> bool {
    let (index, fingerprint) = index_and_fingerprint(addr);
    block::read_element(&VIP_CLIENTS, index) == Some(fingerprint)
}

/// Hashes a client IP to its index in the `VIP_CLIENTS` set and the non-zero fingerprint stored there.
#[inline(always)]
fn index_and_fingerprint(addr: &Addr) -> (u32, u32) {
    let hash = hash::addr_hash(addr);
    (
        hash::reduce_to_range(hash, MAX_VIP_CLIENTS as u32),
        hash as u32 | 1,
    )
}
