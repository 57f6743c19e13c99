//! Fuzzes the parser of the configuration file: reads arbitrary bytes as such a file.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| naru_fuzz::check_config(bytes));
