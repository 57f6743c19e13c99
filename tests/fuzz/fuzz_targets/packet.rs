//! Fuzzes the eBPF program's packet parser, NAT rewriting and generated responses.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| naru_fuzz::check_packet(bytes));
