//! Fuzzes the DHCP parser: reads arbitrary bytes as a server's reply.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| naru_fuzz::check_dhcp_reply(bytes));
