//! Lookups in the kernel's socket tables.

use core::ffi::c_void;

use aya_ebpf::{
    bindings::{
        BPF_F_CURRENT_NETNS, BPF_TCP_CLOSE, BPF_TCP_ESTABLISHED, BPF_TCP_LISTEN, bpf_sock,
        bpf_sock_tuple,
    },
    helpers::generated::{bpf_sk_lookup_tcp, bpf_sk_lookup_udp, bpf_sk_release},
};
use lb_common::{Family, Protocol, Tuple};

/// A socket that would receive a packet.
pub struct ReceivingSocket {
    /// Whether the socket is bound to the wildcard address rather than the packet's destination.
    pub is_wildcard: bool,
    /// Whether the socket has a peer.
    pub is_connected: bool,
    /// Whether the socket takes any client: it listens, or is a UDP socket without a peer.
    pub is_listener: bool,
}

/// Finds the connected or listening socket in the network namespace of `ctx` that would receive a
/// packet with the tuple `inbound`. The kernel has no such lookup for SCTP.
#[inline(always)]
pub fn find_receiving_socket(ctx: *mut c_void, inbound: &Tuple) -> Option<ReceivingSocket> {
    let is_v4 = inbound.family() == Family::V4;
    // SAFETY: the socket is valid, and is read one word at a time as the verifier requires.
    inspect_receiving_socket(ctx, inbound, |socket| unsafe {
        let bound_address = ((&raw const (*socket).src_ip4).read_volatile() * u32::from(is_v4))
            | (&raw const (*socket).src_ip6[0]).read_volatile();
        let state = (&raw const (*socket).state).read_volatile();
        ReceivingSocket {
            is_wildcard: bound_address == 0,
            is_connected: state == BPF_TCP_ESTABLISHED,
            is_listener: (state == BPF_TCP_LISTEN) | (state == BPF_TCP_CLOSE),
        }
    })
}

/// Looks up the socket that would receive a packet with the tuple `inbound`, and calls `inspect` with
/// it. The pointer is valid only during that call.
#[inline(always)]
pub fn inspect_receiving_socket<T>(
    ctx: *mut c_void,
    inbound: &Tuple,
    inspect: impl FnOnce(*mut bpf_sock) -> T,
) -> Option<T> {
    let is_v4 = inbound.family() == Family::V4;
    let ports = u32::from(inbound.src_port.network_order())
        | u32::from(inbound.dst_port.network_order()) << 16;
    let v4_key = [inbound.src.v4_word(), inbound.dst.v4_word(), ports];
    // A `Tuple` starts with the layout of `bpf_sock_tuple` for IPv6.
    let (key, len): (*const bpf_sock_tuple, _) = match is_v4 {
        true => (v4_key.as_ptr().cast(), size_of_val(&v4_key)),
        false => ((&raw const *inbound).cast(), size_of::<bpf_sock_tuple>()),
    };
    let (key, netns) = (key.cast_mut(), BPF_F_CURRENT_NETNS as u64);
    // SAFETY: the helpers get this program's context and `len` bytes, which they only read. The
    // socket is read only before it is released.
    unsafe {
        let socket = match Protocol::from_number(inbound.protocol) {
            Some(Protocol::Tcp) => bpf_sk_lookup_tcp(ctx, key, len as u32, netns, 0),
            Some(Protocol::Udp) => bpf_sk_lookup_udp(ctx, key, len as u32, netns, 0),
            _ => return None,
        };
        if socket.is_null() {
            return None;
        }
        let result = inspect(socket);
        bpf_sk_release(socket.cast());
        Some(result)
    }
}
