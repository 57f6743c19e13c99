//! Checks the invariants of the eBPF program's packet handling on arbitrary packets, at XDP and TC.

use lb_common::{Addr, Family, Port, Protocol, Tuple, Verdict};

use crate::{
    address_resolution,
    checksums::{self, ChecksumField},
    error_responses,
    machine::{self, programs},
    packet::{
        frame::Frame,
        headers::{FragmentKind, Headers, PayloadKind},
        parse,
        tc::TcFrame,
        xdp::XdpFrame,
    },
    reference_parser,
    respond::{icmp, refuse},
    support::workspace::Workspace,
    wire::{address_offsets, put_ip},
};

/// Length of the header that precedes the frame in a fuzz input: flags, two addresses, two ports.
const INPUT_HEADER_LEN: usize = 1 + 2 * 16 + 2 * 2;
/// Flag in the first input byte: decrement the TTL when rewriting.
const FLAG_DECREMENT_TTL: u8 = 1;
/// Flag in the first input byte: fix the packet's checksums before the run.
const FLAG_FIX_CHECKSUMS: u8 = 2;

/// A decoded fuzz input: a frame and the rewrite to apply to it.
struct FuzzInput<'a> {
    decrement_ttl: bool,
    fix_checksums: bool,
    new_tuple_bytes: &'a [u8],
    frame: &'a [u8],
}

/// A parsed packet, with the rewrite that the checks apply to it.
struct TestPacket {
    bytes: Vec<u8>,
    headers: Headers,
    checksums: Vec<ChecksumField>,
    /// The addresses and ports that the packet is rewritten to.
    new_tuple: Tuple,
    decrement_ttl: bool,
    /// Whether all of the packet's checksums are known to be correct.
    has_valid_checksums: bool,
}

/// An XDP or TC frame type of the eBPF program that can wrap a mock frame in host memory.
trait HookFrame: Frame {
    fn from_mock(frame: &mut machine::MockFrame) -> Self;
}

impl HookFrame for XdpFrame {
    fn from_mock(frame: &mut machine::MockFrame) -> Self {
        Self::new(programs::XdpContext::new(frame))
    }
}

impl HookFrame for TcFrame<false> {
    fn from_mock(frame: &mut machine::MockFrame) -> Self {
        Self::with_linear_headers(programs::TcContext::new(frame))
    }
}

/// Decodes a fuzz input and checks every operation that the eBPF program can apply to its frame.
///
/// The input consists of a flag byte ([`FLAG_DECREMENT_TTL`], [`FLAG_FIX_CHECKSUMS`]), the new
/// source and destination addresses (16 bytes each, of which IPv4 uses the first four), the new
/// ports, and the frame.
pub fn check_packet(data: &[u8]) {
    let Some((header, frame)) = data.split_at_checked(INPUT_HEADER_LEN) else {
        return;
    };
    let input = FuzzInput {
        decrement_ttl: header[0] & FLAG_DECREMENT_TTL != 0,
        fix_checksums: header[0] & FLAG_FIX_CHECKSUMS != 0,
        new_tuple_bytes: &header[1..],
        frame,
    };
    address_resolution::check_arp_and_ndp(input.frame, input.fix_checksums);
    // Frames that the parser rejects are never rewritten, so there is nothing more to check.
    let Some(packet) = TestPacket::new(&input) else {
        return;
    };
    packet.check_all_operations::<XdpFrame>();
    packet.check_all_operations::<TcFrame<false>>();
}

impl TestPacket {
    fn new(input: &FuzzInput<'_>) -> Option<Self> {
        let mut bytes = input.frame.to_vec();
        let headers = parse_headers::<XdpFrame>(&bytes);
        if let Some(packet) = reference_parser::ReferencePacket::parse(&bytes) {
            match &headers {
                Ok(headers) if headers.payload_kind == PayloadKind::Ports => {
                    assert!(packet.has_same_tuple(headers), "{bytes:02x?}");
                }
                // etherparse accepts UDP lengths that the eBPF program rejects.
                Ok(headers) if headers.payload_kind == PayloadKind::BadUdp => {}
                _ => assert!(!packet.must_be_accepted(), "{bytes:02x?} was not parsed"),
            }
        }
        let headers = headers.ok()?;
        let checksums = checksums::find_checksums(&bytes, &headers);
        if input.fix_checksums {
            checksums::fix_checksums(&mut bytes, &checksums);
        }
        Some(Self {
            new_tuple: decode_new_tuple(input.new_tuple_bytes, &headers.tuple),
            // The program leaves packets whose TTL would expire to the network stack.
            decrement_ttl: input.decrement_ttl && headers.ttl > 1,
            has_valid_checksums: input.fix_checksums
                && headers.fragment_kind == FragmentKind::Unfragmented,
            bytes,
            headers,
            checksums,
        })
    }

    fn check_all_operations<F: HookFrame>(&self) {
        match self.headers.payload_kind {
            PayloadKind::Ports => {
                self.check_nat_rewrite::<F>();
                self.check_refusal::<F>();
                self.check_packet_too_big::<F>();
            }
            PayloadKind::EchoRequest => self.check_echo_reply::<F>(),
            PayloadKind::IcmpError => self.check_icmp_error_translation::<F>(),
            _ => {}
        }
    }

    /// Checks that a NAT rewrite changes only addresses, ports, TTL and checksums, and that
    /// rewriting back restores the packet.
    fn check_nat_rewrite<F: HookFrame>(&self) {
        let rewrite_to = |tuple: Tuple, decrement_ttl| {
            move |frame: &mut F, headers: &mut Headers| {
                frame.rewrite_tuple(headers, &tuple, decrement_ttl)
            }
        };
        let after = run_stage_or_panic(&self.bytes, rewrite_to(self.new_tuple, self.decrement_ttl));
        let mut expected = self.bytes.clone();
        self.write_addresses(&mut expected, self.headers.l3_offset(), &self.new_tuple);
        if self.headers.fragment_kind != FragmentKind::Later {
            write_ports(&mut expected, self.headers.l4_offset(), &self.new_tuple);
        }
        self.write_ttl(
            &mut expected,
            self.headers.ttl - u8::from(self.decrement_ttl),
        );
        checksums::assert_rewritten_as_expected(&self.bytes, &expected, &after, &self.checksums);
        if self.has_valid_checksums
            && let Some(packet) = reference_parser::ReferencePacket::parse(&after)
        {
            assert!(packet.has_valid_checksums(), "{after:02x?}");
        }

        let restored = run_stage_or_panic(&after, rewrite_to(self.headers.tuple, false));
        let mut expected = self.bytes.clone();
        self.write_ttl(
            &mut expected,
            self.headers.ttl - u8::from(self.decrement_ttl),
        );
        checksums::assert_rewritten_as_expected(&self.bytes, &expected, &restored, &self.checksums);
    }

    /// Checks that NAT of an ICMP error rewrites the outer and the quoted packet consistently,
    /// including their checksums.
    fn check_icmp_error_translation<F: HookFrame>(&self) {
        let mut quoted = self.new_tuple.reversed();
        quoted.protocol = self.headers.icmp_quoted_tuple.protocol;
        let after = run_stage_or_panic(&self.bytes, |frame: &mut F, headers| {
            let scratch = &mut Workspace::for_packet(frame.context())?.scratch;
            (scratch.translated, scratch.translated_icmp_quote) = (self.new_tuple, quoted);
            icmp::translate_icmp_error(frame, headers, scratch, self.decrement_ttl)
        });
        let mut expected = self.bytes.clone();
        self.write_addresses(&mut expected, self.headers.l3_offset(), &self.new_tuple);
        self.write_addresses(&mut expected, self.headers.quoted_l3_offset(), &quoted);
        write_ports(&mut expected, self.headers.quoted_l4_offset(), &quoted);
        self.write_ttl(
            &mut expected,
            self.headers.ttl - u8::from(self.decrement_ttl),
        );
        checksums::assert_rewritten_as_expected(&self.bytes, &expected, &after, &self.checksums);
    }

    /// Checks that an echo reply equals the request, except for swapped addresses, the ICMP type
    /// and a TTL of 64.
    fn check_echo_reply<F: HookFrame>(&self) {
        let after = run_stage_or_panic(&self.bytes, |frame: &mut F, headers| {
            icmp::write_echo_reply(frame, headers)
        });
        let mut expected = self.bytes.clone();
        expected[..6].copy_from_slice(&self.bytes[6..12]);
        expected[6..12].copy_from_slice(&self.bytes[..6]);
        let tuple = self.headers.tuple.reversed();
        self.write_addresses(&mut expected, self.headers.l3_offset(), &tuple);
        self.write_ttl(&mut expected, 64);
        expected[self.headers.l4_offset()] = match tuple.family() {
            Family::V4 => 0,
            Family::V6 => 129,
        };
        checksums::assert_rewritten_as_expected(&self.bytes, &expected, &after, &self.checksums);
    }

    fn check_refusal<F: HookFrame>(&self) {
        let outcome = run_stage(&self.bytes, |frame: &mut F, headers| {
            refuse::write_reset_or_port_unreachable(frame, headers)
        });
        if let Some(response) = self.expect_response_unless_suppressed(outcome) {
            if self.headers.is_tcp() {
                error_responses::assert_valid_tcp_reset(&self.bytes, &self.headers, &response);
            } else {
                let type_and_code = match self.new_tuple.family() {
                    Family::V4 => [3, 3],
                    Family::V6 => [1, 4],
                };
                error_responses::assert_valid_icmp_error(
                    &self.bytes,
                    &self.headers,
                    &response,
                    type_and_code,
                    0,
                );
            }
        }
    }

    fn check_packet_too_big<F: HookFrame>(&self) {
        let mtu = self.new_tuple.src_port.get();
        let outcome = run_stage(&self.bytes, |frame: &mut F, headers| {
            let scratch = &mut Workspace::for_packet(frame.context())?.scratch;
            scratch.fib.__bindgen_anon_1.mtu_result = mtu;
            refuse::write_packet_too_big(frame, headers, scratch)
        });
        if let Some(response) = self.expect_response_unless_suppressed(outcome) {
            let type_and_code = match self.new_tuple.family() {
                Family::V4 => [3, 4],
                Family::V6 => [2, 0],
            };
            error_responses::assert_valid_icmp_error(
                &self.bytes,
                &self.headers,
                &response,
                type_and_code,
                mtu.into(),
            );
        }
    }

    /// Returns the generated response, or `None` if it was suppressed. Panics unless the program
    /// suppressed it exactly when it had to.
    fn expect_response_unless_suppressed(
        &self,
        outcome: Result<Vec<u8>, Verdict>,
    ) -> Option<Vec<u8>> {
        let must_suppress = error_responses::must_suppress_response(&self.headers);
        match outcome {
            Ok(response) => {
                assert!(!must_suppress, "{:02x?} was answered", self.bytes);
                Some(response)
            }
            Err(Verdict::RefusalSuppressed) if must_suppress => None,
            Err(verdict) => panic!("{:02x?} was not answered: {verdict}", self.bytes),
        }
    }

    /// Writes the addresses of `tuple` into the IP header at offset `l3`.
    fn write_addresses(&self, bytes: &mut [u8], l3: usize, tuple: &Tuple) {
        let (src, dst) = address_offsets(tuple.family() == Family::V6);
        put_ip(bytes, l3 + src, tuple.src.to_ip());
        put_ip(bytes, l3 + dst, tuple.dst.to_ip());
    }

    fn write_ttl(&self, bytes: &mut [u8], ttl: u8) {
        let offset = match self.headers.tuple.family() {
            Family::V4 => 8,
            Family::V6 => 7,
        };
        bytes[self.headers.l3_offset() + offset] = ttl;
    }
}

fn write_ports(bytes: &mut [u8], l4: usize, tuple: &Tuple) {
    bytes[l4..l4 + 2].copy_from_slice(&tuple.src_port.get().to_be_bytes());
    bytes[l4 + 2..l4 + 4].copy_from_slice(&tuple.dst_port.get().to_be_bytes());
}

/// Builds the tuple to rewrite to from fuzz input bytes, with the family and protocol of
/// `original`.
fn decode_new_tuple(tuple_bytes: &[u8], original: &Tuple) -> Tuple {
    let addr = |offset: usize| {
        let word = |n: usize| {
            let bytes = &tuple_bytes[offset + 4 * n..];
            u32::from_ne_bytes([bytes[0], bytes[1], bytes[2], bytes[3]])
        };
        match original.family() {
            Family::V4 => Addr::from_v4_word(word(0)),
            // Setting a bit in the first word keeps the address from being IPv4-mapped.
            Family::V6 => Addr::from_words([word(0) | 1, word(1), word(2), word(3)]),
        }
    };
    let port = |offset: usize| {
        Port::from_network_order(u16::from_ne_bytes([
            tuple_bytes[offset],
            tuple_bytes[offset + 1],
        ]))
    };
    let (mut src_port, mut dst_port) = (port(32), port(34));
    if original.protocol == Protocol::Sctp as u8 {
        // The SCTP checksum covers the ports, so the program never rewrites them.
        (src_port, dst_port) = (original.src_port, original.dst_port);
    }
    Tuple::new(addr(0), src_port, addr(16), dst_port, original.protocol)
}

fn parse_headers<F: HookFrame>(bytes: &[u8]) -> Result<Headers, Verdict> {
    let mut mock_frame = machine::MockFrame::new(bytes);
    let headers = run_parser(&F::from_mock(&mut mock_frame))?;
    // SAFETY: `Headers` holds only integers. It is copied because the next packet overwrites the
    // scratch memory.
    Ok(unsafe { std::ptr::read(headers) })
}

/// Runs the eBPF parser on a frame. Never inlined, because the parser is `inline(always)` and would
/// be duplicated in every caller.
#[inline(never)]
fn run_parser<F: HookFrame>(frame: &F) -> Result<&'static mut Headers, Verdict> {
    let headers = &mut Workspace::for_packet(frame.context())?.headers;
    parse::parse_frame(frame.context(), headers)?;
    Ok(headers)
}

/// Runs a stage on a frame and returns the resulting bytes. Panics if the stage fails.
fn run_stage_or_panic<F: HookFrame>(
    bytes: &[u8],
    stage: impl FnOnce(&mut F, &mut Headers) -> Result<(), Verdict>,
) -> Vec<u8> {
    match run_stage(bytes, stage) {
        Ok(bytes) => bytes,
        Err(verdict) => panic!("{bytes:02x?}: {verdict}"),
    }
}

fn run_stage<F: HookFrame>(
    bytes: &[u8],
    stage: impl FnOnce(&mut F, &mut Headers) -> Result<(), Verdict>,
) -> Result<Vec<u8>, Verdict> {
    let mut mock_frame = machine::MockFrame::new(bytes);
    let mut frame = F::from_mock(&mut mock_frame);
    let headers = run_parser(&frame)?;
    stage(&mut frame, headers)?;
    Ok(mock_frame.bytes().to_vec())
}
