//! Runs BPF instructions (RFC 9669). Registers hold real addresses, and nothing is checked: the tier
//! `kernel` shows that the verifier accepts the programs.

use aya_obj::generated::{BPF_CMPXCHG, BPF_PSEUDO_CALL, bpf_func_id};

/// The opcode that loads 64 bits. It is followed by a second instruction with the upper half.
pub(super) const LOAD_WIDE: u8 = 0x18;

const STACK_WORDS: usize = 64;

#[repr(C)]
#[derive(Clone, Copy)]
pub(crate) struct Instruction {
    pub(super) opcode: u8,
    registers: u8,
    offset: i16,
    pub(super) immediate: i32,
}

/// A function that carries out the helper with a number.
type CallHelper<'a> = &'a mut dyn FnMut(u32, [u64; 5]) -> u64;

impl Instruction {
    pub(super) const fn source(self) -> usize {
        (self.registers >> 4) as usize
    }

    const fn destination(self) -> usize {
        (self.registers & 0xf) as usize
    }

    /// Returns the number of bytes that a load or a store moves.
    const fn size(self) -> usize {
        [4, 2, 1, 8][(self.opcode >> 3 & 3) as usize]
    }
}

/// Runs the function that begins at the instruction `next`, and returns its result.
///
/// # Safety
///
/// The verifier must accept `code`, and `arguments` must be those that the function expects.
pub(super) unsafe fn run_function(
    code: &[Instruction],
    mut next: usize,
    arguments: [u64; 5],
    call_helper: CallHelper<'_>,
) -> u64 {
    let (mut stack, mut registers) = ([0_u64; STACK_WORDS], [0_u64; 16]);
    registers[1..6].copy_from_slice(&arguments);
    registers[10] = stack.as_mut_ptr_range().end as u64;
    loop {
        let instruction = code[next];
        next += 1;
        let Instruction { opcode, offset, .. } = instruction;
        let (destination, source) = (instruction.destination(), instruction.source());
        let immediate = i64::from(instruction.immediate) as u64;
        let operand = match opcode & 8 {
            0 => immediate,
            _ => registers[source],
        };
        let (value, size) = (registers[destination], instruction.size());
        let address_in = |register: u64| register.wrapping_add_signed(offset.into());
        // SAFETY: the verifier has proved each access of memory and each call.
        unsafe {
            match opcode & 7 {
                0 => {
                    let upper = code[next].immediate as u64;
                    registers[destination] = upper << 32 | u64::from(immediate as u32);
                    next += 1;
                }
                1 => registers[destination] = load(address_in(registers[source]), size),
                2 => store(address_in(value), size, immediate),
                3 if opcode >> 5 == 6 => run_atomic(instruction, address_in(value), &mut registers),
                3 => store(address_in(value), size, registers[source]),
                4 | 7 if opcode >> 4 == 0xd => {
                    registers[destination] = swap_bytes(instruction, value);
                }
                4 => {
                    let (value, operand) = (u64::from(value as u32), u64::from(operand as u32));
                    registers[destination] = u64::from(compute(opcode, value, operand, 32) as u32);
                }
                7 => registers[destination] = compute(opcode, value, operand, 64),
                5 if opcode == 0x95 => return registers[0],
                5 if opcode == 0x85 => {
                    let arguments = *registers[1..].first_chunk().unwrap();
                    registers[0] = call(code, next, instruction, arguments, call_helper);
                }
                class => {
                    // A comparison of the lower halves gives the same result in the upper halves.
                    let shift = if class == 6 { 32 } else { 0 };
                    if is_jump_taken(opcode, value << shift, operand << shift) {
                        next = next.wrapping_add_signed(offset.into());
                    }
                }
            }
        }
    }
}

unsafe fn call(
    code: &[Instruction],
    next: usize,
    instruction: Instruction,
    arguments: [u64; 5],
    call_helper: CallHelper<'_>,
) -> u64 {
    // SAFETY: the verifier has checked the callee with these arguments.
    let mut run = |start, arguments| unsafe { run_function(code, start, arguments, call_helper) };
    if instruction.source() == BPF_PSEUDO_CALL as usize {
        return run(
            next.wrapping_add_signed(instruction.immediate as isize),
            arguments,
        );
    }
    if instruction.immediate == bpf_func_id::BPF_FUNC_loop as i32 {
        let [count, callback, context, ..] = arguments;
        let count = u64::from(count as u32);
        let last = (0..count).find(|index| run(callback as usize, [*index, context, 0, 0, 0]) != 0);
        return last.map_or(count, |index| index + 1);
    }
    call_helper(instruction.immediate as u32, arguments)
}

fn compute(opcode: u8, value: u64, operand: u64, bits: u32) -> u64 {
    let shift = operand as u32 % bits;
    match opcode >> 4 {
        0x0 => value.wrapping_add(operand),
        0x1 => value.wrapping_sub(operand),
        0x2 => value.wrapping_mul(operand),
        0x3 => value.checked_div(operand).unwrap_or(0),
        0x4 => value | operand,
        0x5 => value & operand,
        0x6 => value << shift,
        0x7 => value >> shift,
        0x8 => value.wrapping_neg(),
        0x9 => value.checked_rem(operand).unwrap_or(value),
        0xa => value ^ operand,
        0xb => operand,
        0xc => ((value << (64 - bits)) as i64 >> (64 - bits + shift)) as u64,
        _ => panic!("the opcode {opcode:#x} is not simulated"),
    }
}

fn swap_bytes(instruction: Instruction, value: u64) -> u64 {
    const TO_LITTLE_ENDIAN: u8 = 0xd4;
    let unused_bits = 64 - instruction.immediate;
    match instruction.opcode {
        TO_LITTLE_ENDIAN => value << unused_bits >> unused_bits,
        _ => value.swap_bytes() >> unused_bits,
    }
}

fn is_jump_taken(opcode: u8, left: u64, right: u64) -> bool {
    let (signed_left, signed_right) = (left as i64, right as i64);
    match opcode >> 4 {
        0x0 => true,
        0x1 => left == right,
        0x2 => left > right,
        0x3 => left >= right,
        0x4 => left & right != 0,
        0x5 => left != right,
        0x6 => signed_left > signed_right,
        0x7 => signed_left >= signed_right,
        0xa => left < right,
        0xb => left <= right,
        0xc => signed_left < signed_right,
        0xd => signed_left <= signed_right,
        _ => panic!("the opcode {opcode:#x} is not simulated"),
    }
}

/// Carries out an atomic operation. No other thread runs meanwhile.
unsafe fn run_atomic(instruction: Instruction, address: u64, registers: &mut [u64; 16]) {
    const FETCH: u32 = 1;
    const EXCHANGE: u32 = 0xe1;
    let (size, source) = (instruction.size(), instruction.source());
    // SAFETY: the caller guarantees the address.
    let old = unsafe { load(address, size) };
    let expected = registers[0] & u64::MAX >> (64 - 8 * size);
    let (new, result) = match instruction.immediate as u32 {
        BPF_CMPXCHG => (
            if old == expected {
                registers[source]
            } else {
                old
            },
            Some(0),
        ),
        EXCHANGE => (registers[source], Some(source)),
        operation => (
            compute(operation as u8, old, registers[source], 64),
            (operation & FETCH != 0).then_some(source),
        ),
    };
    // SAFETY: the caller guarantees the address.
    unsafe { store(address, size, new) };
    if let Some(register) = result {
        registers[register] = old;
    }
}

unsafe fn load(address: u64, size: usize) -> u64 {
    // SAFETY: the caller guarantees the address.
    unsafe {
        match size {
            1 => (address as *const u8).read().into(),
            2 => (address as *const u16).read_unaligned().into(),
            4 => (address as *const u32).read_unaligned().into(),
            _ => (address as *const u64).read_unaligned(),
        }
    }
}

unsafe fn store(address: u64, size: usize, value: u64) {
    // SAFETY: the caller guarantees the address.
    unsafe {
        match size {
            1 => (address as *mut u8).write(value as u8),
            2 => (address as *mut u16).write_unaligned(value as u16),
            4 => (address as *mut u32).write_unaligned(value as u32),
            _ => (address as *mut u64).write_unaligned(value),
        }
    }
}
