//! The frontends of internal clients, and their aliases. The TC and socket programs share this.

use core::ffi::c_void;

use aya_ebpf::{
    bindings::{BPF_F_CURRENT_NETNS, BPF_NOEXIST, bpf_sock_tuple},
    helpers::generated::{bpf_sk_lookup_tcp, bpf_sk_lookup_udp, bpf_sk_release},
};
use lb_common::{Addr, Family, Frontend, FrontendMapValue, Protocol, internal};

use crate::maps::{ALIASES, CLUSTER_IPS, FRONTENDS, SOCKET_FRONTENDS};

/// The kind of address that a frontend has.
#[derive(Clone, Copy)]
pub enum FrontendKind {
    /// A cluster IP.
    ClusterIp,
    /// A node port on the loopback address, which only the node's own processes may use.
    Loopback,
    /// A frontend that external clients use too, with its value in `FRONTENDS`.
    External(FrontendMapValue),
}

/// Returns the index of the service that internal clients reach at `frontend`, and the kind of the
/// frontend.
#[inline(always)]
pub fn lookup_internal_service(frontend: &Frontend) -> Option<(u32, FrontendKind)> {
    // SAFETY: the value is one word, so it cannot be torn.
    let service = *unsafe { SOCKET_FRONTENDS.get(frontend) }?;
    let loopback = Addr::loopback(frontend.addr.family());
    // SAFETY: the value is one word, so it cannot be torn.
    let kind = match unsafe { FRONTENDS.get(frontend) } {
        Some(&value) if value.has_source_ranges() => FrontendKind::External(value),
        _ if is_cluster_ip(&frontend.addr) => FrontendKind::ClusterIp,
        Some(&value) => FrontendKind::External(value),
        None if frontend.addr.nonzero_if_different(&loopback) == 0 => FrontendKind::Loopback,
        // The frontend is being removed, and its source ranges are no longer known.
        None => return None,
    };
    Some((service, kind))
}

/// Returns whether `addr` is a cluster IP that Naru serves.
#[inline(always)]
pub fn is_cluster_ip(addr: &Addr) -> bool {
    CLUSTER_IPS.get_ptr(addr).is_some()
}

/// Returns the frontend address that `addr` is the alias of.
#[inline(always)]
pub fn resolve_alias(addr: &Addr) -> Option<&'static Addr> {
    if !internal::is_alias(addr) {
        return None;
    }
    // SAFETY: an entry is never changed or removed.
    unsafe { ALIASES.get(addr) }
}

/// Returns the alias of the frontend address `addr`, and assigns one if it has none. An alias keeps
/// its meaning, so a socket that is connected to it follows its Service for as long as it exists.
#[inline(always)]
pub fn assign_alias(addr: &Addr) -> Option<Addr> {
    for attempt in 0..internal::ALIAS_CANDIDATES {
        let alias = internal::candidate_alias(addr, attempt);
        if ALIASES.get_ptr(&alias).is_none() {
            // The lookup below shows whether the insert has succeeded.
            let _ = ALIASES.insert(&alias, addr, BPF_NOEXIST.into());
        }
        // SAFETY: an entry is never changed or removed.
        if unsafe { ALIASES.get(&alias) }?.nonzero_if_different(addr) == 0 {
            return Some(alias);
        }
    }
    None
}

/// Returns whether a socket in the network namespace of `ctx` is bound to exactly this frontend.
/// NodeLocal DNSCache takes over the cluster IP of the DNS Service in this way.
#[inline(always)]
pub fn has_bound_socket(ctx: *mut c_void, frontend: &Frontend) -> bool {
    let [a, b, c, d] = frontend.addr.words();
    let [high, low] = frontend.port.network_order().to_ne_bytes();
    let ports = u32::from_ne_bytes([0, 1, high, low]);
    // The layout of `bpf_sock_tuple`. Any source will do, so it repeats the destination.
    let mut tuple = [a, b, c, d, a, b, c, d, ports];
    let is_v4 = frontend.addr.family() == Family::V4;
    let mut len = size_of_val(&tuple);
    if is_v4 {
        (tuple[0], tuple[1], tuple[2]) = (d, d, ports);
        len = 3 * size_of::<u32>();
    }
    let (tuple, netns) = (
        (&raw mut tuple).cast::<bpf_sock_tuple>(),
        BPF_F_CURRENT_NETNS as u64,
    );
    // SAFETY: the helpers get this program's context and `len` readable bytes. The socket is read
    // only before it is released, one word at a time as the verifier requires.
    unsafe {
        let socket = match Protocol::from_number(frontend.protocol) {
            Some(Protocol::Tcp) => bpf_sk_lookup_tcp(ctx, tuple, len as u32, netns, 0),
            Some(Protocol::Udp) => bpf_sk_lookup_udp(ctx, tuple, len as u32, netns, 0),
            _ => return false,
        };
        if socket.is_null() {
            return false;
        }
        // The lookup matches the frontend's address or the wildcard address, which is all zeros.
        let bound_address = ((&raw const (*socket).src_ip4).read_volatile() * u32::from(is_v4))
            | (&raw const (*socket).src_ip6[0]).read_volatile();
        bpf_sk_release(socket.cast());
        bound_address != 0
    }
}
