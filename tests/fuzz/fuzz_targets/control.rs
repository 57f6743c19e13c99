//! Fuzzes the control socket protocol: parses arbitrary bytes as a request and as a reply.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| naru_fuzz::check_control_protocol(bytes));
