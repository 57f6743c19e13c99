//! Records in each UDP socket's BPF socket storage which backend was chosen for each frontend that the
//! socket sends to.
//!
//! The cgroup socket programs write these records, and use them to show the frontend as the source of a
//! reply. The TC program on a pod's veth reads them to replace a backend that has left its service. The
//! cgroup programs cannot do that for a connected socket, because its `sendmsg` runs none of them.

use core::ptr;

use aya_ebpf::{
    bindings::{__sk_buff, BPF_SK_STORAGE_GET_F_CREATE, bpf_sock},
    btf_maps::SkStorage,
    helpers::generated::{bpf_sk_fullsock, bpf_sk_storage_get},
    macros::btf_map,
};
use lb_common::{Protocol, Tuple, socket::DatagramPeers};

use crate::packet::frame::Context;

#[btf_map]
static DATAGRAM_PEERS: SkStorage<DatagramPeers> = SkStorage::new();

/// Returns the frontends and backends that are recorded for a UDP `socket`, or `None` if none has ever
/// been recorded.
#[inline(always)]
pub fn find_udp_socket_backends(socket: *mut bpf_sock) -> Option<&'static mut DatagramPeers> {
    get_socket_storage(socket, 0)
}

/// Returns the frontends and backends that are recorded for a UDP `socket`, and creates the socket
/// storage if needed. Returns `None` if there is no memory for it.
#[inline(always)]
pub fn find_or_create_udp_socket_backends(
    socket: *mut bpf_sock,
) -> Option<&'static mut DatagramPeers> {
    get_socket_storage(socket, BPF_SK_STORAGE_GET_F_CREATE)
}

/// Returns the frontends and backends that are recorded for the socket that has sent this packet into a
/// veth. Returns `None` unless the packet is UDP and its socket has such a record.
#[inline(always)]
pub fn find_backends_of_sending_socket(
    ctx: Context<'_>,
    tuple: &Tuple,
) -> Option<&'static DatagramPeers> {
    if tuple.protocol != Protocol::Udp as u8 {
        return None;
    }
    // SAFETY: the pointer is this program's context. A packet keeps its socket across a veth pair.
    let socket = unsafe { (*ctx.raw.cast::<__sk_buff>()).__bindgen_anon_2.sk };
    if socket.is_null() {
        return None;
    }
    // SAFETY: the socket is the context's.
    let socket = unsafe { bpf_sk_fullsock(socket) };
    if socket.is_null() {
        return None;
    }
    find_udp_socket_backends(socket).map(|peers| &*peers)
}

#[inline(always)]
fn get_socket_storage(socket: *mut bpf_sock, flags: u32) -> Option<&'static mut DatagramPeers> {
    // aya's methods of this map take only the context of `connect`.
    let map = (&raw const DATAGRAM_PEERS).cast_mut().cast();
    // SAFETY: the value outlives the program run, and any bit pattern is valid for it. Threads that
    // send on one socket at the same time can tear an entry, which costs a datagram.
    unsafe {
        bpf_sk_storage_get(map, socket.cast(), ptr::null_mut(), flags.into())
            .cast::<DatagramPeers>()
            .as_mut()
    }
}
