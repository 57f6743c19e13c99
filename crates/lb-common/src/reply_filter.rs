//! The reply filter: one byte per hash value tells whether a backend's reply may have a flow entry,
//! so that most replies skip the table lookups.

/// Size in bytes of the reply filter, the single value of the `REPLY_FILTER` map.
///
/// Each byte covers all replies with the same [`filter_byte_index_for_hash`]. It is 0 if none of
/// them has an entry in the `REPLIES` or `POD_IP_FLOWS` map. Otherwise it holds the garbage
/// collection epoch (map `REPLY_FILTER_EPOCH`) in which such an entry was last created.
///
/// To collect garbage, the agent starts a new epoch, waits briefly, scans all entries, and clears
/// the bytes of earlier epochs that no entry needs.
pub const LEN: usize = 1 << 16;

/// Returns the index of a reply's byte in the filter, given the [`crate::hash::tuple_hash`] of the
/// reply's tuple.
#[inline(always)]
pub const fn filter_byte_index_for_hash(hash: u64) -> usize {
    // Use the low bits, because the upper half of the hash selects the slot for client tuples.
    (hash as usize) & (LEN - 1)
}

/// Returns the filter byte that marks an entry as created in the garbage collection epoch `epoch`.
/// The result is never 0.
#[inline(always)]
pub const fn filter_byte_for_gc_epoch(epoch: u8) -> u8 {
    epoch | 1
}

/// Returns the garbage collection epoch that follows `epoch`.
#[inline(always)]
pub const fn next_gc_epoch(epoch: u8) -> u8 {
    filter_byte_for_gc_epoch(epoch).wrapping_add(2)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filter_byte_is_nonzero_and_differs_between_consecutive_garbage_collection_epochs() {
        let mut epoch = 0;
        for _ in 0..1000 {
            let after = next_gc_epoch(epoch);
            assert_ne!(
                filter_byte_for_gc_epoch(after),
                filter_byte_for_gc_epoch(epoch)
            );
            assert_ne!(filter_byte_for_gc_epoch(after), 0);
            epoch = after;
        }
    }
}
