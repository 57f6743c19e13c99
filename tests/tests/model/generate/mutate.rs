//! Corrupts frames with flipped bits, truncation and inconsistent length fields.

use crate::{
    rng::Rng,
    wire::{read_be16, write_be16},
};

/// Applies one or two random corruptions to a frame. The frame stays long enough for
/// BPF_PROG_TEST_RUN.
pub(super) fn corrupt_frame(rng: &mut Rng, frame: &mut Vec<u8>) {
    for _ in 0..1 + rng.next_below(2) {
        match rng.next_below(8) {
            0..=2 => flip_random_bit(rng, frame),
            3 => {
                let offset = rng.next_below(frame.len().min(120));
                frame[offset] = rng.choose(&[0, 1, 0x7f, 0x80, 0xff, rng.clone().next_u8()]);
            }
            4 => frame.truncate(
                super::packets::MIN_FRAME_LEN
                    + rng.next_below(frame.len() - super::packets::MIN_FRAME_LEN + 1),
            ),
            5 | 6 => corrupt_length_field(rng, frame),
            _ => {
                let word_offset = 2 * rng.next_below(frame.len().min(120) / 2);
                let value = rng.choose(&[0, 0xffff, rng.clone().next_u16()]);
                write_be16(frame, word_offset, value);
            }
        }
    }
}

fn flip_random_bit(rng: &mut Rng, frame: &mut [u8]) {
    // Usually skip the MAC addresses, because the later headers have more that can go wrong.
    let first_offset = if rng.percent_chance(90) {
        12.min(frame.len() - 1)
    } else {
        0
    };
    let offset = first_offset + rng.next_below(frame.len().min(130) - first_offset);
    frame[offset] ^= 1 << rng.next_below(8);
}

/// Corrupts one length field: the IPv4 total length or header length, the IPv6 payload length or
/// extension header length, the TCP data offset or the UDP length.
fn corrupt_length_field(rng: &mut Rng, frame: &mut [u8]) {
    let mut l3 = 14;
    while l3 + 4 < frame.len() && matches!(read_be16(frame, l3 - 2), 0x8100 | 0x88a8) {
        l3 += 4;
    }
    if frame.len() < l3 + 74 {
        return;
    }
    let v6 = frame[l3] >> 4 == 6;
    let l4 = l3
        + if v6 {
            40
        } else {
            usize::from(frame[l3] & 15) * 4
        };
    let adjust = |rng: &mut Rng, frame: &mut [u8], offset: usize| {
        let delta = rng.choose(&[1, 2, 4, 8, 20, 0xffff, 0xfffe, 0xfffc, 0xfff8, 0xffec]);
        let value = read_be16(frame, offset).wrapping_add(delta);
        write_be16(frame, offset, value);
    };
    match rng.next_below(5) {
        0 | 1 if v6 => adjust(rng, frame, l3 + 4),
        0 | 1 => adjust(rng, frame, l3 + 2),
        2 if !v6 => frame[l3] = frame[l3] & 0xf0 | rng.next_u8() & 0x0f,
        2 => frame[l4 + 1] = rng.choose(&[0, 1, 3, 30, 31, 255]),
        3 => frame[l4 + 12] = rng.next_u8(),
        _ => adjust(rng, frame, l4 + 4),
    }
}
