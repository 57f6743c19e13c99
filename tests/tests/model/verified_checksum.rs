//! Runs TC ingress on a frame whose checksum counts as verified (`CHECKSUM_UNNECESSARY`), as after a
//! card or GRO has checked it. The fast path rewrites only such frames in place.
//!
//! BPF_PROG_TEST_RUN cannot set that state, so a small program sets it and tail-calls TC ingress.
#![allow(unsafe_code, reason = "aya loads programs only from ELF objects")]

use std::{
    os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd},
    ptr,
};

use lb_datapath::ProgTestRunOutput;
use nix::{errno::Errno, libc};

/// Command numbers of bpf(2).
const BPF_MAP_CREATE: i64 = 0;
const BPF_MAP_UPDATE_ELEM: i64 = 2;
const BPF_PROG_LOAD: i64 = 5;
const BPF_PROG_TEST_RUN: i64 = 10;

const BPF_MAP_TYPE_PROG_ARRAY: u32 = 3;
const BPF_PROG_TYPE_SCHED_CLS: u32 = 3;

/// The program that marks the checksum as verified, with the map through which it calls TC ingress.
pub(crate) struct VerifiedChecksumEntry {
    program: OwnedFd,
    _program_array: OwnedFd,
}

impl VerifiedChecksumEntry {
    pub(crate) fn load(tc_ingress: &impl AsFd) -> Self {
        let program_array = create_object(
            BPF_MAP_CREATE,
            &mut [pack(BPF_MAP_TYPE_PROG_ARRAY, 4), pack(4, 1)],
        );
        let (key, value) = (0_u32, tc_ingress.as_fd().as_raw_fd());
        let map_fd = program_array.as_raw_fd().cast_unsigned();
        let (key, value) = (ptr::from_ref(&key) as u64, ptr::from_ref(&value) as u64);
        call_bpf(BPF_MAP_UPDATE_ELEM, &mut [pack(map_fd, 0), key, value]);
        let instructions = assemble(map_fd);
        let program = create_object(
            BPF_PROG_LOAD,
            &mut [
                pack(BPF_PROG_TYPE_SCHED_CLS, instructions.len() as u32),
                instructions.as_ptr() as u64,
                c"Dual MIT/GPL".as_ptr() as u64,
            ],
        );
        Self {
            program,
            _program_array: program_array,
        }
    }

    /// Runs TC ingress on a frame at the interface `ifindex`.
    pub(crate) fn test_run(&self, frame: &[u8], ifindex: u32) -> ProgTestRunOutput {
        // The layout of `struct __sk_buff`, up to its `ifindex`.
        let context = [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, ifindex];
        let mut output_frame = vec![0; frame.len() + 256];
        let mut attributes = [
            // prog_fd and retval
            pack(self.program.as_raw_fd().cast_unsigned(), 0),
            // data_size_in and data_size_out
            pack(frame.len() as u32, output_frame.len() as u32),
            frame.as_ptr() as u64,
            output_frame.as_mut_ptr() as u64,
            // repeat and duration
            0,
            // ctx_size_in and ctx_size_out
            pack(size_of_val(&context) as u32, 0),
            context.as_ptr() as u64,
            0,
        ];
        call_bpf(BPF_PROG_TEST_RUN, &mut attributes);
        output_frame.truncate((attributes[1] >> 32) as usize);
        ProgTestRunOutput {
            return_code: (attributes[0] >> 32) as u32,
            output_frame,
        }
    }
}

fn assemble(program_array_fd: u32) -> [u64; 10] {
    const MOV_REGISTER: u32 = 0xbf;
    const MOV_IMMEDIATE: u32 = 0xb7;
    const LOAD_64_BITS: u32 = 0x18;
    const CALL: u32 = 0x85;
    const EXIT: u32 = 0x95;
    const BPF_PSEUDO_MAP_FD: u32 = 1;
    const BPF_FUNC_TAIL_CALL: u32 = 12;
    const BPF_FUNC_CSUM_LEVEL: u32 = 135;
    const BPF_CSUM_LEVEL_INC: u32 = 1;
    /// A return code that is no TC action, so that a failed tail call fails the test.
    const INVALID_ACTION: u32 = 99;
    [
        // (opcode, destination register, source register, immediate)
        (MOV_REGISTER, 6, 1, 0),
        (MOV_IMMEDIATE, 2, 0, BPF_CSUM_LEVEL_INC),
        (CALL, 0, 0, BPF_FUNC_CSUM_LEVEL),
        (MOV_REGISTER, 1, 6, 0),
        (LOAD_64_BITS, 2, BPF_PSEUDO_MAP_FD, program_array_fd),
        (0, 0, 0, 0),
        (MOV_IMMEDIATE, 3, 0, 0),
        (CALL, 0, 0, BPF_FUNC_TAIL_CALL),
        (MOV_IMMEDIATE, 0, 0, INVALID_ACTION),
        (EXIT, 0, 0, 0),
    ]
    .map(|(opcode, dst, src, immediate)| pack(opcode | dst << 8 | src << 12, immediate))
}

/// Returns two adjacent 32-bit fields as one word of a little-endian machine.
fn pack(first: u32, second: u32) -> u64 {
    u64::from(first) | u64::from(second) << 32
}

fn create_object(command: i64, attributes: &mut [u64]) -> OwnedFd {
    // SAFETY: the command returns a new file descriptor, which nothing else owns.
    unsafe { OwnedFd::from_raw_fd(call_bpf(command, attributes) as i32) }
}

/// Calls bpf(2) with the first words of `union bpf_attr`. The kernel takes the others as zero.
fn call_bpf(command: i64, attributes: &mut [u64]) -> i64 {
    let size = size_of_val(attributes);
    // SAFETY: the callers pass pointers to buffers of the sizes that they state.
    let result = unsafe { libc::syscall(libc::SYS_bpf, command, attributes.as_mut_ptr(), size) };
    Errno::result(result).unwrap_or_else(|error| panic!("bpf command {command}: {error}"))
}
