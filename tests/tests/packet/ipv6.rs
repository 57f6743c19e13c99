//! Tests behaviour that is specific to IPv6. The other modules cover both address families.

use crate::prelude::*;

pub(crate) fn register_tests() {
    case("IPv6: a packet with too many extension headers passes to the stack").register(|| {
        let mut packet = V6.tcp_to_vip(0, SYN);
        packet.headers.ipv6_extensions = vec![(0, 8), (60, 8), (60, 8), (60, 8), (60, 8)];
        V6.round_robin_node(&V6.local_pods)
            .assert_unchanged(first_hook(), &packet, Unparsed);
    });
    case("IPv6: an IPv4-mapped destination does not match an IPv4 frontend").register(|| {
        let mapped = V6.tcp_to_vip(0, SYN).with_dst("[::ffff:192.168.56.11]:80");
        V4.round_robin_node(&[POD])
            .assert_unchanged(first_hook(), &mapped, Unparsed);
    });
}
