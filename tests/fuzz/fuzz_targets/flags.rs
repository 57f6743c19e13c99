//! Fuzzes the parsers of `--vip`, `--backend` and `--health-check`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| naru_fuzz::check_flags(bytes));
