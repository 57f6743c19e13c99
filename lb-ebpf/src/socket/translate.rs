//! Socket-level load balancing for clients on the node and in its pods. The destination is
//! translated once, at `connect`, so their packets need no translation on the uplink.
//!
//! An unconnected UDP socket passes an address with every datagram. Each datagram goes to the same
//! backend as the previous one, and replies are reported as coming from the frontend.

use aya_ebpf::{
    EbpfContext,
    helpers::generated::{
        bpf_get_netns_cookie, bpf_get_prandom_u32, bpf_get_socket_cookie, bpf_set_retval,
    },
    macros::cgroup_sock_addr,
    programs::SockAddrContext,
};
use lb_common::{
    Addr, Backend, BackendId, Family, Frontend, Port, Protocol, SocketKey, SocketTranslation, hash,
    socket,
};

use crate::{
    conntrack::flow,
    maps::{NODE, SOCKET_FRONTENDS, SOCKETS},
    service::{affinity, slots},
    support::counters,
};

/// Number of slots tried when selecting a backend. A backend may be removed after its slot was
/// read.
const MAX_BACKEND_ATTEMPTS: u32 = 4;
const ALLOW: i32 = 1;
const DENY: i32 = 0;
const ECONNREFUSED: i32 = 111;

/// A `connect`, `sendmsg`, `recvmsg` or `getpeername` call, as a cgroup hook sees it.
///
/// An IPv6 socket reaches IPv4 through IPv4-mapped addresses, which is also how [`Addr`] stores
/// them.
struct SockAddrSyscall {
    ctx: SockAddrContext,
    family: Family,
}

#[cgroup_sock_addr(connect4)]
fn naru_connect4(ctx: SockAddrContext) -> i32 {
    SockAddrSyscall::new(ctx, Family::V4).handle_connect()
}

#[cgroup_sock_addr(connect6)]
fn naru_connect6(ctx: SockAddrContext) -> i32 {
    SockAddrSyscall::new(ctx, Family::V6).handle_connect()
}

#[cgroup_sock_addr(sendmsg4)]
fn naru_sendmsg4(ctx: SockAddrContext) -> i32 {
    SockAddrSyscall::new(ctx, Family::V4).handle_sendmsg()
}

#[cgroup_sock_addr(sendmsg6)]
fn naru_sendmsg6(ctx: SockAddrContext) -> i32 {
    SockAddrSyscall::new(ctx, Family::V6).handle_sendmsg()
}

#[cgroup_sock_addr(recvmsg4)]
fn naru_recvmsg4(ctx: SockAddrContext) -> i32 {
    SockAddrSyscall::new(ctx, Family::V4).report_frontend_as_peer()
}

#[cgroup_sock_addr(recvmsg6)]
fn naru_recvmsg6(ctx: SockAddrContext) -> i32 {
    SockAddrSyscall::new(ctx, Family::V6).report_frontend_as_peer()
}

#[cgroup_sock_addr(getpeername4)]
fn naru_getpeername4(ctx: SockAddrContext) -> i32 {
    SockAddrSyscall::new(ctx, Family::V4).report_frontend_as_peer()
}

#[cgroup_sock_addr(getpeername6)]
fn naru_getpeername6(ctx: SockAddrContext) -> i32 {
    SockAddrSyscall::new(ctx, Family::V6).report_frontend_as_peer()
}

impl SockAddrSyscall {
    #[inline(always)]
    const fn new(ctx: SockAddrContext, family: Family) -> Self {
        Self { ctx, family }
    }

    #[inline(always)]
    fn peer_address(&self) -> (Addr, Port) {
        let sock_addr = self.ctx.sock_addr;
        // SAFETY: the pointer is this program's context, and each field is read as one word.
        unsafe {
            let addr = match self.family {
                Family::V4 => Addr::from_v4_word((*sock_addr).user_ip4),
                Family::V6 => Addr::from_words([
                    (*sock_addr).user_ip6[0],
                    (*sock_addr).user_ip6[1],
                    (*sock_addr).user_ip6[2],
                    (*sock_addr).user_ip6[3],
                ]),
            };
            (
                addr,
                Port::from_network_order((*sock_addr).user_port as u16),
            )
        }
    }

    #[inline(always)]
    fn set_peer_address(&self, addr: &Addr, port: Port) {
        let sock_addr = self.ctx.sock_addr;
        // SAFETY: the pointer is this program's context. The kernel allows only word-sized writes
        // here, and volatile stops the compiler from merging them.
        unsafe {
            match self.family {
                Family::V4 => (&raw mut (*sock_addr).user_ip4).write_volatile(addr.v4_word()),
                Family::V6 => {
                    let words = addr.words();
                    (&raw mut (*sock_addr).user_ip6[0]).write_volatile(words[0]);
                    (&raw mut (*sock_addr).user_ip6[1]).write_volatile(words[1]);
                    (&raw mut (*sock_addr).user_ip6[2]).write_volatile(words[2]);
                    (&raw mut (*sock_addr).user_ip6[3]).write_volatile(words[3]);
                }
            }
            (&raw mut (*sock_addr).user_port).write_volatile(port.network_order().into());
        }
    }

    #[inline(always)]
    fn socket_map_key(&self, addr: Addr, port: Port) -> SocketKey {
        // SAFETY: the helper gets this program's context.
        let cookie = unsafe { bpf_get_socket_cookie(self.ctx.as_ptr()) };
        SocketKey::new(cookie, addr, port)
    }

    #[inline(always)]
    fn ip_protocol(&self) -> u8 {
        // SAFETY: the pointer is this program's context.
        unsafe { (*self.ctx.sock_addr).protocol as u8 }
    }

    /// Returns the cookie of the socket's network namespace.
    #[inline(always)]
    fn netns_cookie(&self) -> u64 {
        // SAFETY: the helper gets this program's context.
        unsafe { bpf_get_netns_cookie(self.ctx.as_ptr()) }
    }

    /// Returns the index of the service that has this address and port as a frontend.
    #[inline(always)]
    fn lookup_service(&self, addr: &Addr, port: Port) -> Option<u32> {
        // In a pod, the loopback address is the pod's own and does not reach node ports.
        if *addr == Addr::loopback(addr.family()) && self.netns_cookie() != NODE.load() {
            return None;
        }
        // SAFETY: the value is one word, so it cannot be torn.
        unsafe { SOCKET_FRONTENDS.get(Frontend::new(*addr, port, self.ip_protocol())) }.copied()
    }

    /// Selects a backend for a new flow. Session affinity identifies the client by its network
    /// namespace, because the socket may not have a source address yet.
    #[inline(always)]
    fn select_backend(&self, service: u32) -> Option<&'static Backend> {
        let table = slots::lookup_slot_table(service);
        if table.is_empty() {
            return None;
        }
        let cookie = self.netns_cookie();
        // SAFETY: the helper takes no arguments.
        let random = unsafe { bpf_get_prandom_u32() };
        // Build a pseudo-address from the cookie, with a prefix that no real source address has.
        let client = Addr::from_words([u32::MAX, u32::MAX, cookie as u32, (cookie >> 32) as u32]);
        let now = flow::flow_clock_now();
        let mut affinity_backend = affinity::lookup_affinity(client, service, table, now);
        let mut index = if affinity_backend.is_some() {
            0
        } else if table.is_hash_based() {
            hash::reduce_to_range(u64::from(random) << 32, table.len())
        } else {
            slots::next_round_robin_slot(service, table)
        };
        for _ in 0..MAX_BACKEND_ATTEMPTS {
            let candidate = affinity_backend.take().or_else(|| {
                let backend =
                    flow::lookup_backend(slots::read_backend_slot(table, index)?.current_backend());
                index += 1;
                if index >= table.len() {
                    index = 0;
                }
                backend
            });
            if let Some(backend) = candidate {
                affinity::update_affinity(client, service, table, backend.id, now);
                counters::count_new_flow(service, backend.id);
                return Some(backend);
            }
        }
        None
    }

    #[inline(always)]
    fn fail_with_econnrefused(&self) -> i32 {
        // SAFETY: the helper takes only an integer.
        unsafe { bpf_set_retval(-ECONNREFUSED) };
        DENY
    }

    /// Redirects the socket call from the frontend `addr` and `port` to a backend.
    #[inline(always)]
    fn redirect_to_backend(&self, backend: &Backend, addr: Addr, port: Port) -> i32 {
        self.set_destination(
            (backend.addr, backend.port),
            &SocketTranslation::new(addr, port, backend.id),
        )
    }

    /// Rewrites the call's destination, and stores the `original` frontend so that `recvmsg` and
    /// `getpeername` can report it.
    #[inline(always)]
    fn set_destination(&self, (addr, port): (Addr, Port), original: &SocketTranslation) -> i32 {
        // If the insert fails, the call still succeeds, but the application sees the translated
        // address.
        let _ = SOCKETS.insert(&self.socket_map_key(addr, port), original, 0);
        self.set_peer_address(&addr, port);
        ALLOW
    }

    #[inline(always)]
    fn handle_connect(&self) -> i32 {
        let (addr, port) = self.peer_address();
        let Some(service) = self.lookup_service(&addr, port) else {
            return ALLOW;
        };
        match self.select_backend(service) {
            Some(backend) => self.redirect_to_backend(backend, addr, port),
            None if self.ip_protocol() == Protocol::Udp as u8 => {
                let peer = SocketTranslation::new(addr, port, BackendId::NONE);
                self.set_destination(socket::closed_loopback_addr_and_port(addr.family()), &peer)
            }
            None => self.fail_with_econnrefused(),
        }
    }

    #[inline(always)]
    fn handle_sendmsg(&self) -> i32 {
        let (addr, port) = self.peer_address();
        let Some(service) = self.lookup_service(&addr, port) else {
            return ALLOW;
        };
        let frontend_key = self.socket_map_key(addr, port);
        // SAFETY: only this socket writes the entry.
        let last_backend = unsafe { SOCKETS.get(&frontend_key) }.map(|peer| peer.backend);
        let last_backend = last_backend
            .and_then(flow::lookup_backend)
            .filter(|backend| backend.accepts_new_flows != 0);
        let backend = match last_backend {
            Some(backend) => backend,
            None => {
                let Some(backend) = self.select_backend(service) else {
                    return self.fail_with_econnrefused();
                };
                let _ = SOCKETS.insert(
                    &frontend_key,
                    &SocketTranslation::new(addr, port, backend.id),
                    0,
                );
                backend
            }
        };
        self.redirect_to_backend(backend, addr, port)
    }

    /// Replaces a backend's address with the original frontend's in the result of `recvmsg` or
    /// `getpeername`.
    #[inline(always)]
    fn report_frontend_as_peer(&self) -> i32 {
        let (addr, port) = self.peer_address();
        // SAFETY: only this socket writes the entry.
        if let Some(peer) = unsafe { SOCKETS.get(&self.socket_map_key(addr, port)) } {
            self.set_peer_address(&peer.addr, peer.port);
        }
        ALLOW
    }
}
