//! Fuzzes the decoders of gossip: reads arbitrary bytes as the input from another node.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| naru_fuzz::check_gossip_input(bytes));
