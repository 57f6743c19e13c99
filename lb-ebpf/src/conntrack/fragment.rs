//! IP fragment tracking. Only the first fragment carries the ports, so they are cached for the
//! later fragments.
//!
//! A later fragment that arrives before the first is dropped, as in any load balancer that does not
//! queue fragments. Networks rarely reorder them.

use lb_common::{Port, Tuple, flow::has_expired};

use crate::{
    maps::FRAGMENTS,
    packet::headers::{FragmentKind, Headers},
    permit::WritePermit,
};

/// Time for which the ports of a first fragment are cached, in ticks of about one second. Linux
/// waits 30 s for reassembly, and RFC 8200 specifies 60 s.
const LIFETIME_TICKS: u32 = 30;

/// Fills in the ports of a non-first fragment from the cache. Returns false if the first fragment was
/// not seen or its entry has expired.
///
/// Given a first fragment, overwrites any cache entry left by an earlier packet with the same IP ID,
/// even if the new packet is not for a service. The new packet's remaining fragments would otherwise be
/// translated with the earlier packet's ports.
#[inline(always)]
pub fn restore_ports_of_later_fragment(headers: &mut Headers, now: u32) -> bool {
    if headers.fragment_kind == FragmentKind::Unfragmented {
        return true;
    }
    let key = headers.fragment_key();
    // SAFETY: the value is one word, so it cannot be torn.
    let Some(&entry) = (unsafe { FRAGMENTS.get(&key) }) else {
        return headers.fragment_kind == FragmentKind::First;
    };
    if headers.fragment_kind == FragmentKind::First {
        if let Some(permit) = headers.write_permit() {
            insert_fragment_cache_entry(permit, &key, headers, now);
        }
        return true;
    }
    headers.tuple.src_port = Port::from_network_order(entry as u16);
    headers.tuple.dst_port = Port::from_network_order((entry >> 16) as u16);
    // The entry may have been written by a CPU whose clock is one tick ahead.
    !has_expired((entry >> 32) as u32, now)
}

/// Caches the ports of a forwarded first fragment. Does nothing for other packets.
#[inline(always)]
pub fn cache_ports_of_first_fragment(permit: WritePermit, headers: &Headers, now: u32) {
    if headers.fragment_kind != FragmentKind::First {
        return;
    }
    insert_fragment_cache_entry(permit, &headers.fragment_key(), headers, now);
}

#[inline(always)]
fn insert_fragment_cache_entry(permit: WritePermit, key: &Tuple, headers: &Headers, now: u32) {
    let ports = u64::from(headers.tuple.src_port.network_order())
        | u64::from(headers.tuple.dst_port.network_order()) << 16;
    let entry = ports | u64::from(now.wrapping_add(LIFETIME_TICKS)) << 32;
    // If the insert fails, the later fragments are dropped and counted.
    let _ = FRAGMENTS.insert(permit, key, &entry, 0);
}
