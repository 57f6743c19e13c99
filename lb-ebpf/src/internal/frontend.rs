//! Looks up the frontends that pods and the node's own processes connect to, and assigns their aliases
//! (the substitute addresses that sockets use for them). Both the TC and the socket programs use this
//! module.

use core::ffi::c_void;

use aya_ebpf::bindings::BPF_NOEXIST;
use lb_common::{
    Addr, AddressRoles, Frontend, FrontendMapValue, NodePortState, Port, Tuple, internal,
};

use crate::{
    conntrack::host_socket,
    maps::{ADDRESSES, ALIASES, CLUSTER_IPS, FRONTENDS, NODE_PORTS, SOCKET_FRONTENDS},
    permit::WritePermit,
    service::port_range::{self, HostPrecedence},
    support::addresses::is_loopback,
};

/// The kind of address that a frontend has.
#[derive(Clone, Copy)]
pub enum FrontendKind {
    /// A cluster IP.
    ClusterIp,
    /// A frontend on a loopback address, which only the node's own processes may use.
    Loopback,
    /// A frontend that external clients use too, with its value in `FRONTENDS`.
    External(FrontendMapValue),
}

/// Returns the index of the service that pods and the node's own processes reach at `key`. If a port
/// range serves it, `key` becomes the key of that range.
#[inline(always)]
pub fn lookup_service_index(key: &mut Frontend) -> Option<u32> {
    // SAFETY: the values are one word, so they cannot be torn.
    unsafe {
        match SOCKET_FRONTENDS.get(&*key) {
            Some(service) => Some(*service),
            None => (SOCKET_FRONTENDS.get(port_range::resolve_range_key(key)?)).copied(),
        }
    }
}

/// Returns the host's own sockets that take precedence over the frontend `key`. Only a wildcard has some, and a port
/// range on one of the host's addresses.
#[inline(always)]
pub fn find_host_precedence(key: &Frontend, kind: FrontendKind) -> HostPrecedence {
    // SAFETY: the values are one word, so they cannot be torn.
    let state = unsafe {
        match key.is_range() {
            true => ADDRESSES
                .get(&key.addr)
                .filter(|roles| roles.contains(AddressRoles::HOST))
                .map(|_| NodePortState::NONE),
            false if matches!(kind, FrontendKind::ClusterIp) => None,
            false => NODE_PORTS.get(key).copied(),
        }
    };
    state.map_or(HostPrecedence::None, |state| {
        HostPrecedence::of_frontend(key, state)
    })
}

/// Returns the index of the service that pods and the node's own processes reach at `frontend`, and the
/// kind of the frontend. If a port range serves it, `frontend` becomes the key of that range.
#[inline(always)]
pub fn lookup_service_index_and_frontend_kind(
    frontend: &mut Frontend,
) -> Option<(u32, FrontendKind)> {
    let service = lookup_service_index(frontend)?;
    let frontend = &*frontend;
    // SAFETY: the value is one word, so it cannot be torn.
    let kind = match unsafe { FRONTENDS.get(frontend) } {
        Some(&value) if value.has_source_ranges() => FrontendKind::External(value),
        _ if is_cluster_ip(&frontend.addr) => FrontendKind::ClusterIp,
        Some(&value) => FrontendKind::External(value),
        None if is_loopback(&frontend.addr) => FrontendKind::Loopback,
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

/// Returns the frontend address that `addr` stands for, if `addr` is an alias: a substitute address
/// that the socket programs have given to a socket.
#[inline(always)]
pub fn resolve_alias_to_frontend_address(addr: &Addr) -> Option<&'static Addr> {
    if !internal::is_frontend_alias_addr(addr) {
        return None;
    }
    // SAFETY: an entry is never changed or removed.
    unsafe { ALIASES.get(addr) }
}

/// Returns the alias of the frontend address `addr` (the substitute address that sockets use for it),
/// and assigns one if it has none. An alias is never reassigned to another frontend address, so a
/// socket that is connected to an alias keeps reaching the same Service.
#[inline(always)]
pub fn get_or_assign_frontend_alias(permit: WritePermit, addr: &Addr) -> Option<Addr> {
    for attempt in 0..internal::ALIAS_CANDIDATES {
        let alias = internal::candidate_frontend_alias_addr(addr, attempt);
        if ALIASES.get_ptr(&alias).is_none() {
            // The lookup below shows whether the insert has succeeded.
            let _ = ALIASES.insert(permit, &alias, addr, BPF_NOEXIST.into());
        }
        // SAFETY: an entry is never changed or removed.
        if unsafe { ALIASES.get(&alias) }?.nonzero_if_different(addr) == 0 {
            return Some(alias);
        }
    }
    None
}

/// Returns whether a socket in the network namespace of `ctx` is bound to exactly this address and port.
/// NodeLocal DNSCache takes over the cluster IP of the DNS Service in this way.
#[inline(always)]
pub fn has_bound_socket(ctx: *mut c_void, addr: &Addr, port: Port, protocol: u8) -> bool {
    // Any source will do.
    let inbound = Tuple::new(*addr, Port::new(1), *addr, port, protocol);
    host_socket::find_receiving_socket(ctx, &inbound).is_some_and(|socket| !socket.is_wildcard)
}
