//! Fuzzes manifest parsing, address allocation and compilation into BPF map contents.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| naru_fuzz::check_manifest(bytes));
