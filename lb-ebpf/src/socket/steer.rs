//! Steers connections to the agent's listeners without binding their ports, so that kube-proxy can
//! bind its health ports at any time.

use aya_ebpf::{
    bindings::sk_action::SK_PASS,
    btf_maps::SockHash,
    macros::{btf_map, sk_lookup},
    programs::SkLookupContext,
};
use lb_common::{Addr, Family, Frontend, Protocol};

use crate::socket::lookup_context::read_tuple;

const TCP: u8 = Protocol::Tcp as u8;

/// The agent's listening sockets, keyed by the address that they serve. `0.0.0.0` and `::` match a
/// whole family. The kernel removes an entry when its socket is closed.
#[btf_map]
static LISTENERS: SockHash<Frontend, 8192> = SockHash::new();

#[sk_lookup]
fn naru_steer(ctx: SkLookupContext) -> u32 {
    let tuple = read_tuple(&ctx);
    if tuple.protocol != TCP {
        return SK_PASS;
    }
    let (exact, port) = (
        Frontend::new(tuple.dst, tuple.dst_port, TCP),
        tuple.dst_port,
    );
    let wildcard = match tuple.family() {
        Family::V4 => Addr::from_v4_word(0),
        Family::V6 => Addr::UNSPECIFIED,
    };
    if LISTENERS.redirect_sk_lookup(&ctx, &exact, 0).is_err() {
        // If neither key matches, the kernel continues with its normal socket lookup.
        let _ = LISTENERS.redirect_sk_lookup(&ctx, &Frontend::new(wildcard, port, TCP), 0);
    }
    SK_PASS
}
