//! Fuzzes the fast YAML parser against the full one.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| naru_fuzz::check_yaml(bytes));
