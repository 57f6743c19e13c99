//! Steers connections to the agent's listeners without binding their ports, so that kube-proxy can
//! bind its health ports at any time.

use aya_ebpf::{
    bindings::sk_action::SK_PASS,
    btf_maps::SockHash,
    macros::{btf_map, sk_lookup},
    programs::SkLookupContext,
};
use lb_common::{Addr, Frontend, Port, Protocol};

const AF_INET: u32 = 2;
const TCP: u8 = Protocol::Tcp as u8;

/// The agent's listening sockets, keyed by the address that they serve. `0.0.0.0` and `::` match a
/// whole family. The kernel removes an entry when its socket is closed.
#[btf_map]
static LISTENERS: SockHash<Frontend, 8192> = SockHash::new();

#[sk_lookup]
fn naru_steer(ctx: SkLookupContext) -> u32 {
    let lookup = ctx.lookup;
    // SAFETY: the pointer is this program's context. Volatile reads keep each access one word wide,
    // which the verifier requires.
    let (addr, wildcard, port) = unsafe {
        if (&raw const (*lookup).protocol).read_volatile() != u32::from(TCP) {
            return SK_PASS;
        }
        let port = Port::new((&raw const (*lookup).local_port).read_volatile() as u16);
        let v4 = (&raw const (*lookup).local_ip4).read_volatile();
        let v6 = [
            (&raw const (*lookup).local_ip6[0]).read_volatile(),
            (&raw const (*lookup).local_ip6[1]).read_volatile(),
            (&raw const (*lookup).local_ip6[2]).read_volatile(),
            (&raw const (*lookup).local_ip6[3]).read_volatile(),
        ];
        match (&raw const (*lookup).family).read_volatile() {
            AF_INET => (Addr::from_v4_word(v4), Addr::from_v4_word(0), port),
            _ => (Addr::from_words(v6), Addr::UNSPECIFIED, port),
        }
    };
    let exact = Frontend::new(addr, port, TCP);
    if LISTENERS.redirect_sk_lookup(&ctx, exact, 0).is_err() {
        // If neither key matches, the kernel continues with its normal socket lookup.
        let _ = LISTENERS.redirect_sk_lookup(&ctx, Frontend::new(wildcard, port, TCP), 0);
    }
    SK_PASS
}
