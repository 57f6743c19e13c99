//! Fuzzes the parser of `resolv.conf`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| naru_fuzz::check_resolver_config(bytes));
