//! Fuzzes the agent's parsers of ARP and NDP.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| naru_fuzz::check_neighbour_frame(bytes));
