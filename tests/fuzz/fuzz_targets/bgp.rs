//! Fuzzes the BGP parser: reads arbitrary bytes as the stream from a router.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| naru_fuzz::check_bgp_stream(bytes));
