//! Locates and verifies the Internet checksums in a frame.
//!
//! Data and a correct checksum add up to a multiple of 65,535. A rewrite must preserve the
//! remainder of that sum, so that a correct checksum stays correct and a corrupt packet stays
//! corrupt.

use std::{iter, ops::Range};

use lb_common::{Family, Protocol};

use crate::{
    packet::headers::{FragmentKind, Headers, PayloadKind},
    wire::{checksum, read_be16, sum, write_be16},
};

const MODULUS: u32 = 0xffff;

/// The location of one checksum in a frame, and the data that it covers.
pub(crate) struct ChecksumField {
    /// Offset of the checksum field from the start of the frame.
    pub(crate) offset: usize,
    /// Byte ranges of the frame that the checksum covers, including the checksum field.
    covered_ranges: Vec<Range<usize>>,
    /// Sum of the pseudo-header's protocol and length, or 0 if they are not covered.
    pseudo_header_sum: u32,
    /// Whether a value of 0 means that the packet has no checksum, as in UDP.
    is_optional: bool,
}

impl ChecksumField {
    /// Returns `false` if the checksum is optional and the packet omits it.
    pub(crate) fn is_present(&self, bytes: &[u8]) -> bool {
        !self.is_optional || read_be16(bytes, self.offset) != 0
    }

    /// Returns the sum of the covered data modulo 65,535, which is 0 if the checksum is correct.
    pub(crate) fn remainder(&self, bytes: &[u8]) -> u32 {
        let data_sum: u32 = self
            .covered_ranges
            .iter()
            .map(|range| sum(&bytes[range.clone()]))
            .sum();
        (self.pseudo_header_sum + data_sum) % MODULUS
    }

    /// Writes the correct checksum into `bytes`, unless the packet omits this checksum.
    fn write_correct_value(&self, bytes: &mut [u8]) {
        if !self.is_present(bytes) {
            return;
        }
        write_be16(bytes, self.offset, 0);
        let correct = match checksum(self.remainder(bytes)) {
            0 if self.is_optional => 0xffff,
            correct => correct,
        };
        write_be16(bytes, self.offset, correct);
    }

    fn set_to_zero(&self, bytes: &mut [u8]) {
        write_be16(bytes, self.offset, 0);
    }
}

/// Returns all checksum fields of a frame. A checksum comes before any other checksum that covers
/// it.
pub(crate) fn find_checksums(bytes: &[u8], headers: &Headers) -> Vec<ChecksumField> {
    let (l3, l4, end) = (
        headers.l3_offset(),
        headers.l4_offset(),
        headers.end_offset(),
    );
    let family = headers.tuple.family();
    let mut checksums = Vec::new();
    if headers.payload_kind == PayloadKind::IcmpError {
        add_quoted_packet_checksums(headers, &mut checksums);
    }
    let (offset, is_optional) = match headers.payload_kind {
        PayloadKind::Ports if headers.fragment_kind == FragmentKind::Later => (None, false),
        PayloadKind::Ports => l4_checksum_offset(headers.tuple.protocol),
        PayloadKind::EchoRequest | PayloadKind::IcmpError => (Some(2), false),
        _ => (None, false),
    };
    if let Some(offset) = offset {
        // The checksum does not cover bytes after the end of a UDP datagram that is shorter than
        // its IP packet.
        let len = match is_optional {
            true => usize::from(read_be16(bytes, l4 + 4)).min(end - l4),
            false => end - l4,
        };
        let has_pseudo_header = headers.payload_kind == PayloadKind::Ports || family == Family::V6;
        let pseudo_header = has_pseudo_header.then(|| address_byte_range(l3, family));
        let protocol_and_len = u32::from(headers.tuple.protocol) + len as u32;
        checksums.push(ChecksumField {
            offset: l4 + offset,
            covered_ranges: iter::once(l4..l4 + len).chain(pseudo_header).collect(),
            pseudo_header_sum: if has_pseudo_header {
                protocol_and_len
            } else {
                0
            },
            is_optional,
        });
    }
    if family == Family::V4 {
        checksums.push(ipv4_header_checksum(l3, l4));
    }
    checksums
}

/// Writes correct values into all the given checksum fields, in order.
pub(crate) fn fix_checksums(bytes: &mut [u8], checksums: &[ChecksumField]) {
    for field in checksums {
        field.write_correct_value(bytes);
    }
}

/// Asserts that `after` equals `expected` outside the checksum fields, and that each checksum has
/// the same remainder as in `before`.
#[track_caller]
pub(crate) fn assert_rewritten_as_expected(
    before: &[u8],
    expected: &[u8],
    after: &[u8],
    checksums: &[ChecksumField],
) {
    let (mut expected, mut actual) = (expected.to_vec(), after.to_vec());
    for field in checksums {
        assert_eq!(
            field.is_present(before),
            field.is_present(after),
            "checksum at {}: {before:02x?} became {after:02x?}",
            field.offset
        );
        if field.is_present(before) {
            assert_eq!(
                field.remainder(before),
                field.remainder(after),
                "remainder of the checksum at {}: {before:02x?} became {after:02x?}",
                field.offset
            );
        }
        field.set_to_zero(&mut expected);
        field.set_to_zero(&mut actual);
    }
    assert_eq!(
        expected, actual,
        "the frames differ outside the checksum fields"
    );
}

/// Adds the checksum fields of the packet quoted in an ICMP error. The quote may be truncated, so
/// its L4 checksum is only checked against the addresses and ports.
fn add_quoted_packet_checksums(headers: &Headers, checksums: &mut Vec<ChecksumField>) {
    let (l3, l4) = (headers.quoted_l3_offset(), headers.quoted_l4_offset());
    let family = headers.icmp_quoted_tuple.family();
    let (offset, is_optional) = l4_checksum_offset(headers.icmp_quoted_tuple.protocol);
    if let Some(offset) = offset
        && l4 + offset + 2 <= headers.end_offset()
    {
        let field_offset = l4 + offset;
        checksums.push(ChecksumField {
            offset: field_offset,
            covered_ranges: vec![
                address_byte_range(l3, family),
                l4..l4 + 4,
                field_offset..field_offset + 2,
            ],
            pseudo_header_sum: 0,
            is_optional,
        });
    }
    if family == Family::V4 {
        checksums.push(ipv4_header_checksum(l3, l4));
    }
}

fn ipv4_header_checksum(l3: usize, l4: usize) -> ChecksumField {
    ChecksumField {
        offset: l3 + 10,
        covered_ranges: vec![l3..l4; 1],
        pseudo_header_sum: 0,
        is_optional: false,
    }
}

fn address_byte_range(l3: usize, family: Family) -> Range<usize> {
    match family {
        Family::V4 => l3 + 12..l3 + 20,
        Family::V6 => l3 + 8..l3 + 40,
    }
}

/// Returns the offset of the checksum in the L4 header of `protocol`, and whether the checksum is
/// optional.
fn l4_checksum_offset(protocol: u8) -> (Option<usize>, bool) {
    match Protocol::from_number(protocol) {
        Some(Protocol::Tcp) => (Some(16), false),
        Some(Protocol::Udp) => (Some(6), true),
        // The SCTP checksum covers neither the addresses nor any other rewritten field.
        Some(Protocol::Sctp) | None => (None, false),
    }
}
