//! Which clients come by frontends to backends on this node.

use lb_common::{Addr, config::MAX_VISITORS, hash};

use crate::{
    maps::{VISITORS, dry_run},
    support::block,
};

/// Notes that the client does.
#[inline(always)]
pub fn greet(addr: &Addr) {
    let (place, name) = visitor(addr);
    match block::place(&VISITORS, place) {
        // SAFETY: a word of a map value, stored as a whole.
        Some(entry) if !dry_run() => unsafe { entry.write_volatile(name) },
        _ => {}
    }
}

/// Whether the client has done so, and nobody since who would be noted in its place.
#[inline(always)]
pub fn know(addr: &Addr) -> bool {
    let (place, name) = visitor(addr);
    block::entry(&VISITORS, place) == Some(name)
}

/// Where a client is noted, and how.
#[inline(always)]
fn visitor(addr: &Addr) -> (u32, u32) {
    let hash = hash::addr_hash(addr);
    (hash::reduce(hash, MAX_VISITORS as u32), hash as u32 | 1)
}
