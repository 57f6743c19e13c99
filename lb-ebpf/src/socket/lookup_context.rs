//! Reads the context of an `sk_lookup` program.

use aya_ebpf::programs::SkLookupContext;
use lb_common::{Addr, Port, Tuple};

const AF_INET: u32 = 2;

/// Returns the tuple of the packet for which the kernel looks up a socket.
#[inline(always)]
pub fn read_tuple(ctx: &SkLookupContext) -> Tuple {
    macro_rules! read {
        ($field:ident $([$index:literal])?) => {
            // SAFETY: the pointer is this program's context. Volatile reads keep each access as wide as its field,
            // which the verifier requires.
            unsafe { (&raw const (*ctx.lookup).$field $([$index])?).read_volatile() }
        };
    }
    let v4 = [read!(remote_ip4), read!(local_ip4)].map(Addr::from_v4_word);
    let v6 = [
        Addr::from_words([
            read!(remote_ip6[0]),
            read!(remote_ip6[1]),
            read!(remote_ip6[2]),
            read!(remote_ip6[3]),
        ]),
        Addr::from_words([
            read!(local_ip6[0]),
            read!(local_ip6[1]),
            read!(local_ip6[2]),
            read!(local_ip6[3]),
        ]),
    ];
    let [src, dst] = if read!(family) == AF_INET { v4 } else { v6 };
    let src_port = Port::from_network_order(read!(remote_port));
    let dst_port = Port::new(read!(local_port) as u16);
    Tuple::new(src, src_port, dst, dst_port, read!(protocol) as u8)
}
