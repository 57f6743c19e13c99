//! The cgroup socket programs. They load-balance the clients whose packets pass no pod veth with Naru's
//! TC programs: the node's own processes, and pods that have started while the agent was down.
//!
//! A TCP socket is normally connected straight to a backend. Two cases need NAT per packet instead: a
//! UDP socket must follow changes of its Service's backends, and checking source ranges needs a
//! packet's source address. These sockets get the frontend's alias, a substitute address that is routed
//! to the veth pair on which TC translates the node's own traffic. The application always sees the
//! frontend as its peer.
//!
//! That veth pair gives packets the node's source address, which is wrong for a pod. A pod's UDP
//! sockets therefore send straight to a backend too ([`datagram_peers`]).

use aya_ebpf::{
    EbpfContext,
    bindings::bpf_sock,
    btf_maps::SkStorage,
    helpers::generated::{
        bpf_get_netns_cookie, bpf_get_prandom_u32, bpf_ktime_get_ns, bpf_set_retval,
        bpf_sk_storage_get,
    },
    macros::{btf_map, cgroup_sock_addr},
    programs::SockAddrContext,
};
use lb_common::{
    Addr, Backend, Family, Frontend, Port, Protocol, Setting, SocketTranslation, Tuple,
    avoidance::{Arrival, FlowKind},
    hash,
    internal::PodsWithTcPrograms,
    socket::DatagramPeer,
};

use crate::{
    conntrack::{failures, flow, host_socket},
    forward::node_veth,
    internal::{
        datagram_peers,
        frontend::{self, FrontendKind},
    },
    maps::{NODE, POD_NETNS, has_node_left_cluster, read_setting},
    permit::WritePermit,
    service::port_range::HostPrecedence,
    service::{affinity, avoidance, slots},
    support::{addresses::is_loopback, clock, counters},
};

/// For each TCP socket whose `connect()` was rewritten to a backend, the frontend that the application
/// asked for.
#[btf_map]
static SOCKET_PEERS: SkStorage<SocketTranslation> = SkStorage::new();

/// Number of slots tried when selecting a backend. A backend may be removed after its slot was
/// read.
const MAX_BACKEND_ATTEMPTS: u32 = 4;
const ALLOW: i32 = 1;
const DENY: i32 = 0;
const ENOBUFS: i32 = 105;
const ECONNREFUSED: i32 = 111;
const IPPROTO_MPTCP: u32 = 262;

/// A `connect`, `sendmsg`, `recvmsg` or `getpeername` call, as a cgroup hook sees it.
///
/// An IPv6 socket reaches IPv4 through IPv4-mapped addresses, which is also how [`Addr`] stores
/// them.
struct SockAddrSyscall {
    ctx: SockAddrContext,
    family: Family,
    permit: WritePermit,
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
    SockAddrSyscall::new(ctx, Family::V4).translate_destination(false)
}

#[cgroup_sock_addr(sendmsg6)]
fn naru_sendmsg6(ctx: SockAddrContext) -> i32 {
    SockAddrSyscall::new(ctx, Family::V6).translate_destination(false)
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
    SockAddrSyscall::new(ctx, Family::V4).handle_getpeername()
}

#[cgroup_sock_addr(getpeername6)]
fn naru_getpeername6(ctx: SockAddrContext) -> i32 {
    SockAddrSyscall::new(ctx, Family::V6).handle_getpeername()
}

/// Returns the frontend that the application asked for, and the chosen backend, if the TCP socket's
/// `connect()` was rewritten to a backend.
#[inline(always)]
pub fn find_connect_translation(socket: *mut bpf_sock) -> Option<&'static SocketTranslation> {
    // aya's methods of this map take only the context of `connect`.
    let map = (&raw const SOCKET_PEERS).cast_mut().cast();
    // SAFETY: the verifier checks the socket, and only `connect` writes its value.
    unsafe {
        bpf_sk_storage_get(map, socket.cast(), core::ptr::null_mut(), 0)
            .cast::<SocketTranslation>()
            .as_ref()
    }
}

/// Returns the address that stands for all sockets of the network namespace with this `cookie`, which may not
/// have a source address yet. No real source address has its prefix.
#[inline(always)]
pub const fn identify_client_by_netns(cookie: u64) -> Addr {
    Addr::from_words([u32::MAX, u32::MAX, cookie as u32, (cookie >> 32) as u32])
}

/// Makes the system call fail with `errno`.
#[inline(always)]
fn fail_syscall(errno: i32) -> i32 {
    // SAFETY: the helper takes only an integer.
    unsafe { bpf_set_retval(-errno) };
    DENY
}

impl SockAddrSyscall {
    #[inline(always)]
    const fn new(ctx: SockAddrContext, family: Family) -> Self {
        // SAFETY: the socket programs have no dry runs.
        let permit = unsafe { WritePermit::new_unchecked() };
        Self {
            ctx,
            family,
            permit,
        }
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
    fn ip_protocol(&self) -> u8 {
        // SAFETY: the pointer is this program's context.
        unsafe { (*self.ctx.sock_addr).protocol as u8 }
    }

    #[inline(always)]
    fn socket(&self) -> *mut bpf_sock {
        // SAFETY: the pointer is this program's context, which has a socket.
        unsafe { (*self.ctx.sock_addr).__bindgen_anon_1.sk }
    }

    /// Returns the cookie of the socket's network namespace.
    #[inline(always)]
    fn netns_cookie(&self) -> u64 {
        // SAFETY: the helper gets this program's context.
        unsafe { bpf_get_netns_cookie(self.ctx.as_ptr()) }
    }

    /// Returns whether the socket is in a pod whose veth has the TC programs.
    ///
    /// A socket program cannot see interfaces, so it compares the time of the namespace's first socket
    /// call with the time up to which the agent has attached the programs to all pods.
    #[inline(always)]
    fn is_in_pod_with_tc_programs(&self) -> bool {
        let cookie = self.netns_cookie();
        if cookie == NODE.load() {
            return false;
        }
        let coverage = PodsWithTcPrograms(read_setting(Setting::PodsWithTcPrograms));
        // SAFETY: the helper takes no arguments.
        let now = unsafe { bpf_ktime_get_ns() };
        // SAFETY: the value is one word, so it cannot be torn.
        if let Some(&first_seen) = unsafe { POD_NETNS.get(cookie) } {
            return coverage.pod_has_tc_programs(first_seen, now);
        }
        // If the insert fails, the next call repeats it.
        let _ = POD_NETNS.insert(self.permit, cookie, now, 0);
        coverage.pod_has_tc_programs(now, now)
    }

    /// Selects a backend for a new flow.
    #[inline(always)]
    fn select_backend(&self, service: u32) -> Option<&'static Backend> {
        let table = slots::lookup_slot_table(service);
        let cookie = self.netns_cookie();
        // SAFETY: the helper takes no arguments.
        let random = unsafe { bpf_get_prandom_u32() };
        let client = identify_client_by_netns(cookie);
        let now = flow::flow_clock_now();
        let mut affinity_backend = affinity::lookup_affinity(client, service, table, now);
        let mut index = if affinity_backend.is_some() {
            0
        } else if table.is_empty() {
            failures::record_service_without_backend(self.permit, service);
            return None;
        } else if table.is_hash_based() {
            hash::reduce_to_range(u64::from(random) << 32, table.len())
        } else if avoidance::may_skip_backends(table, self.ip_protocol(), now) {
            // A UDP socket records no refusal, but heeds those of UDP flows, which have the same record.
            let arrival = Arrival::new(FlowKind::Socket, &client, clock::read_coarse_ns());
            avoidance::find_next_usable_turn(Some(self.permit), service, table, arrival).index
        } else {
            slots::next_round_robin_slot(Some(self.permit), service, table)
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
            // In a container, a loopback address is the container's own.
            if let Some(backend) =
                candidate.filter(|backend| cookie == NODE.load() || !is_loopback(&backend.addr))
            {
                affinity::update_affinity(self.permit, client, service, table, backend.id, now);
                counters::count_new_flow(self.permit, service, backend.id);
                return Some(backend);
            }
        }
        None
    }

    #[inline(always)]
    fn handle_connect(&self) -> i32 {
        // Only a socket that is connected for the second time has a value to delete.
        let _ = SOCKET_PEERS.delete(self.socket());
        self.translate_destination(true)
    }

    /// Rewrites the destination of `connect` or `sendmsg` if it is a frontend. The new destination is a
    /// backend, or the frontend's alias: a substitute address that leads the packets to the TC program
    /// that translates them.
    #[inline(always)]
    fn translate_destination(&self, is_connect: bool) -> i32 {
        let (addr, port) = self.peer_address();
        if let Some(peers) = datagram_peers::find_udp_socket_backends(self.socket()) {
            // The application may name a backend itself.
            peers.remove_backend(&addr, port);
        }
        if has_node_left_cluster() || self.is_in_pod_with_tc_programs() {
            return ALLOW;
        }
        let protocol = self.ip_protocol();
        let key = &mut Frontend::new(addr, port, protocol);
        let Some((service, kind)) = frontend::lookup_service_index_and_frontend_kind(key) else {
            return ALLOW;
        };
        if frontend::find_host_precedence(key, kind) == HostPrecedence::AllSockets
            && self.may_reach_socket_of_host(&addr, port)
        {
            return ALLOW;
        }
        let has_source_ranges = match kind {
            FrontendKind::External(value) => value.has_source_ranges(),
            // In a pod, the loopback address is the pod's own and reaches no frontend.
            FrontendKind::Loopback if self.netns_cookie() != NODE.load() => return ALLOW,
            FrontendKind::ClusterIp
                if frontend::has_bound_socket(self.ctx.as_ptr(), &addr, port, protocol) =>
            {
                return ALLOW;
            }
            FrontendKind::Loopback | FrontendKind::ClusterIp => false,
        };
        // A traffic policy that leaves this node without backends drops packets instead of refusing.
        let is_dropped = slots::lookup_slot_table(service).has_only_remote_backends();
        // SAFETY: the socket is the context's. Binding an IPv6 address sets this field too.
        let is_bound = unsafe { (*self.socket()).src_ip4 } != 0;
        // A socket that is bound to the loopback address has no route to a backend.
        let needs_snat = is_bound && matches!(kind, FrontendKind::Loopback);
        if !has_source_ranges && !is_dropped && !needs_snat {
            if is_connect && protocol == Protocol::Tcp as u8 {
                return self.translate_connect_to_backend(&addr, port, service);
            }
            if protocol == Protocol::Udp as u8 && !self.can_use_node_veth(is_connect) {
                return self.translate_udp_destination_to_backend(&addr, port, service);
            }
        }
        if node_veth::read_node_veth_ifindexes().host_stack_end_ifindex != 0
            && let Some(alias) = frontend::get_or_assign_frontend_alias(self.permit, &addr)
        {
            self.set_peer_address(&alias, port);
        }
        ALLOW
    }

    /// Returns whether the socket's datagrams can get NAT on the veth pair for the node's own traffic.
    ///
    /// The socket must be in the host's network namespace, because that veth pair gives datagrams the
    /// node's source address. It must also not be bound to a device, or it could not receive the
    /// replies from that veth. A device binding is ignored during `connect`, because systemd-resolved
    /// binds its sockets only for the duration of that call.
    #[inline(always)]
    fn can_use_node_veth(&self, is_connect: bool) -> bool {
        // SAFETY: the socket is the context's.
        self.netns_cookie() == NODE.load()
            && (is_connect || unsafe { (*self.socket()).bound_dev_if } == 0)
    }

    /// Returns whether a socket of the host may receive what this socket sends to the host address
    /// `addr` and `port`. Always returns true in a pod, from which the host's sockets cannot be looked
    /// up.
    #[inline(always)]
    fn may_reach_socket_of_host(&self, addr: &Addr, port: Port) -> bool {
        // SAFETY: the socket is the context's.
        let own_port = unsafe { (*self.socket()).src_port };
        // The source of a packet to a local address is that address.
        let inbound = Tuple::new(
            *addr,
            Port::new(own_port as u16),
            *addr,
            port,
            self.ip_protocol(),
        );
        self.netns_cookie() != NODE.load()
            || host_socket::find_receiving_socket(self.ctx.as_ptr(), &inbound).is_some()
    }

    #[inline(always)]
    fn translate_connect_to_backend(&self, addr: &Addr, port: Port, service: u32) -> i32 {
        let Some(backend) = self.select_backend(service) else {
            return fail_syscall(ECONNREFUSED);
        };
        let mut peer = SocketTranslation::new(*addr, port, backend.id);
        // Without memory for the value, the call still succeeds, but `getpeername` reports the backend.
        SOCKET_PEERS.get_or_insert_ptr_mut(&self.ctx, Some(&mut peer));
        self.set_peer_address(&backend.addr, backend.target_port_for(port));
        ALLOW
    }

    /// Rewrites the destination of a UDP socket from a frontend to the backend that it has used for
    /// that frontend before, or else to a newly selected one.
    #[inline(always)]
    fn translate_udp_destination_to_backend(&self, addr: &Addr, port: Port, service: u32) -> i32 {
        let Some(peers) = datagram_peers::find_or_create_udp_socket_backends(self.socket()) else {
            return fail_syscall(ENOBUFS);
        };
        let previous = peers.find_backend_of_frontend(addr, port);
        let backend = match slots::find_backend_if_udp_flows_may_stay(service, previous) {
            Some(backend) => backend,
            None => {
                let Some(backend) = self.select_backend(service) else {
                    return fail_syscall(ECONNREFUSED);
                };
                let frontend = &SocketTranslation::new(*addr, port, backend.id);
                peers.insert(frontend, &backend.addr, backend.target_port_for(port));
                backend
            }
        };
        self.set_peer_address(&backend.addr, backend.target_port_for(port));
        ALLOW
    }

    #[inline(always)]
    fn handle_getpeername(&self) -> i32 {
        // SAFETY: the pointer is this program's context.
        let is_translated = match unsafe { (*self.ctx.sock_addr).protocol } {
            // `connect` has run for the first subflow, which is a TCP socket with the same tuple.
            IPPROTO_MPTCP => {
                let inbound = &self.read_inbound_tuple();
                host_socket::inspect_receiving_socket(self.ctx.as_ptr(), inbound, |subflow| {
                    self.report_connected_frontend_as_peer(subflow)
                }) == Some(true)
            }
            _ => self.report_connected_frontend_as_peer(self.socket()),
        };
        match is_translated {
            true => ALLOW,
            false => self.report_frontend_as_peer(),
        }
    }

    /// Makes `getpeername` return the frontend that the application connected `socket` to, instead of
    /// the backend. Returns false if the socket's destination was not translated.
    #[inline(always)]
    fn report_connected_frontend_as_peer(&self, socket: *mut bpf_sock) -> bool {
        let peer = find_connect_translation(socket);
        peer.map(|peer| self.set_peer_address(&peer.addr, peer.port))
            .is_some()
    }

    /// Returns the TCP tuple of the packets from the peer to the socket.
    #[inline(always)]
    fn read_inbound_tuple(&self) -> Tuple {
        let ((peer, peer_port), socket) = (self.peer_address(), self.socket());
        // SAFETY: the socket is the context's, and is read one word at a time as the verifier requires.
        let (v4_word, v6_words, port) = unsafe {
            let read_v6_word = |index: usize| (&raw const (*socket).src_ip6[index]).read_volatile();
            (
                (&raw const (*socket).src_ip4).read_volatile(),
                [
                    read_v6_word(0),
                    read_v6_word(1),
                    read_v6_word(2),
                    read_v6_word(3),
                ],
                (&raw const (*socket).src_port).read_volatile(),
            )
        };
        let own = match self.family {
            Family::V4 => Addr::from_v4_word(v4_word),
            Family::V6 => Addr::from_words(v6_words),
        };
        Tuple::new(
            peer,
            peer_port,
            own,
            Port::new(port as u16),
            Protocol::Tcp as u8,
        )
    }

    /// Replaces an alias or a backend with its frontend in the result of `recvmsg` or `getpeername`.
    #[inline(always)]
    fn report_frontend_as_peer(&self) -> i32 {
        let (addr, port) = self.peer_address();
        if let Some(frontend_addr) = frontend::resolve_alias_to_frontend_address(&addr) {
            self.set_peer_address(frontend_addr, port);
        } else if let Some(peers) = datagram_peers::find_udp_socket_backends(self.socket())
            && let Some(DatagramPeer { frontend, .. }) = peers.find_by_backend(&addr, port)
        {
            self.set_peer_address(&frontend.addr, frontend.port);
        }
        ALLOW
    }
}
