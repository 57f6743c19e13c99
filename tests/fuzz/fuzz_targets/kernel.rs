//! Fuzzes the parsers of the kernel's notifications, conntrack entries and BTF.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| naru_fuzz::check_kernel_answer(bytes));
