//! Any bytes at the control socket, from a client to the agent and back.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| naru_fuzz::control(bytes));
