//! The four variants in which the packet tests and the model run: with native XDP or with TC ingress
//! as the first hook, and with or without the fast path.
//!
//! All variants must give a frame the same verdict and the same output bytes. These are the only
//! differences between the hooks:
//!
//! - TC sends with a redirect where XDP uses `XDP_TX`.
//! - XDP passes on the frames that need an skb, mostly with the verdict `left_to_tc`, and TC ingress
//!   then treats them as it does without XDP. These are frames to forward that have a VLAN tag, exceed
//!   the MTU or lack a next hop that XDP can use, DHCP replies, and the replies to host flows with a
//!   translated port and to flows of the node.
//! - BPF_PROG_TEST_RUN rejects a frame at TC that ends within its IP header ([`test_run_accepts`]).
//! - BPF_PROG_TEST_RUN leaves a VLAN tag in the frame, whereas the kernel moves it into the skb before
//!   TC ingress. Priority tags can therefore be tested only at XDP.

use std::fmt;

use lb_common::Hook;

/// One way to run the kernel program.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Variant {
    /// The hook that sees an incoming frame first. With TC ingress, no interface has native XDP.
    pub(crate) first_hook: Hook,
    pub(crate) has_fast_path: bool,
}

impl Variant {
    /// All variants. Those that can share loaded programs are adjacent.
    pub(crate) const ALL: [Self; 4] = [
        Self::new(Hook::Xdp, true),
        Self::new(Hook::TcIngress, true),
        Self::new(Hook::Xdp, false),
        Self::new(Hook::TcIngress, false),
    ];

    const fn new(first_hook: Hook, has_fast_path: bool) -> Self {
        Self {
            first_hook,
            has_fast_path,
        }
    }

    pub(crate) fn uses_xdp(self) -> bool {
        self.first_hook == Hook::Xdp
    }
}

impl fmt::Display for Variant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let hook = if self.uses_xdp() { "xdp" } else { "tc" };
        let path = if self.has_fast_path { "fast" } else { "slow" };
        write!(f, "{hook}/{path}")
    }
}

/// Returns whether BPF_PROG_TEST_RUN accepts a frame. The frame must hold an Ethernet header and,
/// at TC, also the IP header that its EtherType announces.
pub(crate) fn test_run_accepts(hook: Hook, frame: &[u8]) -> bool {
    let header = match frame.get(12..14) {
        None => return false,
        Some([0x08, 0x00]) => 20,
        Some([0x86, 0xdd]) => 40,
        Some(_) => 0,
    };
    hook == Hook::Xdp || frame.len() >= 14 + header
}
