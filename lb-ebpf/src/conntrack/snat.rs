//! Source port allocation, for `nat` flows and for host flows that collide with one.
//!
//! The search state is in [`Work::ports`]. Each attempt is a stage of its own, so that the verifier
//! walks it once.

use lb_common::{BackendId, Port, Protocol};

use crate::{
    conntrack::{
        entry::{self, Yields},
        host_flow, pod_ip, table,
    },
    maps::{PORT_CURSORS, dry_run},
    packet::headers::Headers,
    support::{
        atomic::fetch_add,
        scratch::{Ports, Work},
    },
};

/// Ports tried before a flow is refused. With 50,000 of the default 64,512 ports in use, fewer than
/// one flow in a billion is.
pub const ATTEMPTS: u32 = 96;
/// Attempts that accept only an unused port. Later ones evict closed flows, although the backend's
/// socket may be in TIME_WAIT, and flows that are not assured and have been idle.
const UNUSED_ONLY: u32 = 18;
/// Attempts that spare active flows which are not assured yet. In a SYN flood all are of that kind.
const SPARE_ACTIVE: u32 = 23;

/// Prefers the backend's least recently allocated port, whose TIME_WAIT is the first to end.
#[inline(always)]
pub fn prefer_oldest_port(backend: BackendId, ports: &mut Ports) {
    let Some(cursor) = PORT_CURSORS.get_ptr_mut(backend.index()) else {
        return;
    };
    // A random start, so that a rebooted node does not repeat the ports of its last connections.
    let turn = fetch_add(cursor, (!dry_run()).into()).wrapping_add(table::secret() >> 32);
    let offset = turn.checked_rem(ports.count.into()).unwrap_or_default();
    ports.preferred = ports.first + offset as u32;
}

/// Tries one source port for the packet [`Work::to`], and leaves it there. Returns whether it is free.
#[inline(always)]
pub fn try_port(headers: &Headers, attempt: u32, work: &mut Work) -> bool {
    let now = work.arrival.now;
    // SCTP's checksum covers the ports, so the source port cannot change.
    let sctp = headers.tuple.protocol == Protocol::Sctp as u8;
    work.to.src_port = if sctp {
        headers.tuple.src_port
    } else if attempt == 0 || attempt == UNUSED_ONLY {
        Port::new(work.ports.preferred as u16)
    } else {
        work.ports.next_port()
    };
    let yields = if attempt < UNUSED_ONLY || sctp {
        Yields::Nothing
    } else if attempt < SPARE_ACTIVE {
        Yields::Quiet
    } else {
        Yields::Unassured
    } as u32;
    entry::is_free(headers, now, yields, work)
        && match work.ports.here {
            0 => host_flow::try_evict(&work.reply_key, now, yields),
            _ => !pod_ip::is_open(&work.reply_key, now),
        }
}
