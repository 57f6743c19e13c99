//! Fuzzes the BFD parser: reads arbitrary bytes as a control packet.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| naru_fuzz::check_bfd_packet(bytes));
