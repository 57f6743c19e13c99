//! Random header variations that apply to any kind of packet.

use crate::{
    common::frame::{FragmentSpec, FrameSpec},
    rng::Rng,
};

/// Randomly adds VLAN tags, IPv4 options, IPv6 extension headers, unusual TTLs, fragmentation and
/// padding to a frame.
pub(super) fn randomise_headers(rng: &mut Rng, spec: &mut FrameSpec, fragment_ids: &mut [u32]) {
    if rng.percent_chance(8) {
        let tags = rng.choose(&[1, 1, 1, 2, 2, 3]);
        let tpids = [0x8100, 0x8100, 0x88a8];
        // The VLAN ID is never 0, because the model does not cover priority tags.
        spec.vlan_tags = (0..tags)
            .map(|_| (rng.choose(&tpids), rng.next_u16() | 1))
            .collect();
    }
    if rng.percent_chance(8) {
        spec.ttl = rng.choose(&[0, 1, 2, 255]);
    }
    spec.traffic_class = rng.choose(&[0, 0, 0, 0x10, 0xff]);
    spec.dont_fragment = rng.percent_chance(70);
    if rng.percent_chance(8) {
        spec.ipv4_options = vec![1; 4 * rng.next_below(11)];
        for _ in 0..1 + rng.next_below(5) {
            let kind = rng.choose(&[0, 43, 60, 60]);
            let len = rng.choose(&[8, 8, 8, 16, 64, 128]);
            spec.ipv6_extensions.push((kind, len));
        }
    }
    if rng.percent_chance(10) {
        let index = rng.next_below(fragment_ids.len());
        if rng.percent_chance(20) {
            fragment_ids[index] = rng.next_u64() as u32;
        }
        let (offset, more) = rng.choose(&[
            (0, true),
            (0, true),
            (0, false),
            (185, true),
            (370, false),
            (1, false),
        ]);
        spec.fragment = Some(FragmentSpec {
            id: fragment_ids[index],
            offset,
            more_fragments: more,
        });
    }
    if rng.percent_chance(15) {
        spec.padding_len = rng.next_below(46);
    }
}
