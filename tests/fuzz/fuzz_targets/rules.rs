//! Fuzzes the parsers of the host's filter rules.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| naru_fuzz::check_filter_rules(bytes));
