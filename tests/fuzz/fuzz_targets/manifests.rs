//! Any text as a manifest, through to what the maps would hold.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| naru_fuzz::manifests(bytes));
