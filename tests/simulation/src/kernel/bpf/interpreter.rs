//! Runs BPF instructions (RFC 9669). Registers hold real addresses, and no access is checked: the tier
//! `kernel` shows that the verifier accepts the programs.
//!
//! The instruction set is v3, without the legacy packet loads and without calls of kernel functions.

use std::ops::ControlFlow::{self, Break, Continue};

use aya_obj::generated::{
    BPF_CMPXCHG, BPF_PSEUDO_CALL, BPF_PSEUDO_FUNC, BPF_PSEUDO_MAP_FD, BPF_PSEUDO_MAP_VALUE,
    bpf_func_id,
};

/// The opcode that loads 64 bits. It is followed by a second instruction with the upper half.
pub(super) const LOAD_WIDE: u8 = 0x18;

const STACK_WORDS: usize = 64;
/// The flag of an atomic operation that returns the old value.
const FETCH: u32 = 1;
const EXCHANGE: u32 = 0xe1;

#[repr(C)]
#[derive(Clone, Copy, Debug)]
pub(crate) struct Instruction {
    pub(super) opcode: u8,
    registers: u8,
    offset: i16,
    pub(super) immediate: i32,
}

/// A function that carries out the helper with a number. `Break` ends the calling function, as a tail call does.
type CallHelper<'a> = &'a mut dyn FnMut(u32, [u64; 5]) -> ControlFlow<u64, u64>;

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

    /// Returns whether [`run_function`] implements the instruction. The opcode alone does not tell: v4 encodes signed
    /// division and sign-extending moves in the offset of the unsigned instructions.
    fn is_known(self) -> bool {
        const MODE_MEMORY: u8 = 3;
        let Self { opcode, offset, .. } = self;
        let (source, immediate) = (self.source() as u32, self.immediate as u32);
        match (opcode, opcode & 7) {
            (LOAD_WIDE, _) => {
                [0, BPF_PSEUDO_MAP_FD, BPF_PSEUDO_MAP_VALUE, BPF_PSEUDO_FUNC].contains(&source)
            }
            // The atomic operations are ADD, OR, AND, XOR, and the two exchanges.
            (0xc3 | 0xdb, _) => {
                matches!(immediate & !FETCH, 0x00 | 0x40 | 0x50 | 0xa0)
                    || matches!(immediate, EXCHANGE | BPF_CMPXCHG)
            }
            // The conversions to little and big endian have their width in the immediate.
            (0xd4 | 0xdc, _) => matches!(immediate, 16 | 32 | 64),
            // A call goes to a helper or to a function of the program.
            (0x85, _) => matches!(source, 0 | BPF_PSEUDO_CALL),
            // JA and EXIT exist only in the class JMP.
            (0x05 | 0x95, _) => true,
            (_, 1..=3) => opcode >> 5 == MODE_MEMORY,
            (_, 4 | 7) => opcode >> 4 <= 0xc && offset == 0,
            (_, 5 | 6) => matches!(opcode >> 4, 0x1..=0x7 | 0xa..=0xd),
            _ => false,
        }
    }
}

/// Checks that the interpreter implements each instruction of `code`, also those that no test reaches.
///
/// # Panics
///
/// Panics at the first unknown instruction.
pub(super) fn assert_known_instructions(code: &[Instruction]) {
    let mut index = 0;
    while let Some(instruction) = code.get(index) {
        assert!(
            instruction.is_known(),
            "the instruction {index} is not simulated: {instruction:02x?}"
        );
        index += 1 + usize::from(instruction.opcode == LOAD_WIDE);
    }
}

/// Runs the function that begins at the instruction `next`, and returns its result.
///
/// # Safety
///
/// The verifier and [`assert_known_instructions`] must accept `code`, and `arguments` must be those that the function
/// expects.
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
                4 if opcode >> 4 == 0xd => {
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
                    match call(code, next, instruction, arguments, call_helper) {
                        Continue(result) => registers[0] = result,
                        Break(result) => return result,
                    }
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
) -> ControlFlow<u64, u64> {
    // SAFETY: the verifier has checked the callee with these arguments.
    let mut run = |start, arguments| unsafe { run_function(code, start, arguments, call_helper) };
    if instruction.source() == BPF_PSEUDO_CALL as usize {
        let start = next.wrapping_add_signed(instruction.immediate as isize);
        return Continue(run(start, arguments));
    }
    if instruction.immediate == bpf_func_id::BPF_FUNC_loop as i32 {
        let [count, callback, context, ..] = arguments;
        let count = u64::from(count as u32);
        let last = (0..count).find(|index| run(callback as usize, [*index, context, 0, 0, 0]) != 0);
        return Continue(last.map_or(count, |index| index + 1));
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

#[cfg(test)]
mod tests {
    use super::*;

    const fn encode(opcode: u8, source: u8, offset: i16, immediate: i32) -> Instruction {
        Instruction {
            opcode,
            registers: source << 4,
            offset,
            immediate,
        }
    }

    #[test]
    fn an_unknown_instruction_is_told_from_its_nearest_known_one() {
        #[rustfmt::skip]
        let cases = [
            ("signed division", encode(0x3f, 1, 1, 0), encode(0x3f, 1, 0, 0)),
            ("signed division of 32 bits", encode(0x34, 0, 1, 3), encode(0x34, 0, 0, 3)),
            ("signed modulo", encode(0x97, 0, 1, 3), encode(0x97, 0, 0, 3)),
            ("signed modulo of 32 bits", encode(0x9c, 1, 1, 0), encode(0x9c, 1, 0, 0)),
            ("sign-extending move", encode(0xbf, 1, 32, 0), encode(0xbf, 1, 0, 0)),
            ("sign-extending move of 32 bits", encode(0xbc, 1, 8, 0), encode(0xbc, 1, 0, 0)),
            ("sign-extending load of a byte", encode(0x91, 1, 4, 0), encode(0x71, 1, 4, 0)),
            ("sign-extending load of a word", encode(0x81, 1, 4, 0), encode(0x61, 1, 4, 0)),
            ("bswap", encode(0xd7, 0, 0, 16), encode(0xdc, 0, 0, 16)),
            ("gotol", encode(0x06, 0, 0, 5), encode(0x05, 0, 5, 0)),
            ("may_goto", encode(0xe5, 0, 5, 0), encode(0xd5, 0, 5, 0)),
            ("load-acquire", encode(0xdb, 1, 0, 0x100), encode(0xdb, 1, 0, 0x01)),
            ("atomic addition to a byte", encode(0xd3, 1, 0, 0), encode(0xc3, 1, 0, 0)),
            ("call of a kernel function", encode(0x85, 2, 0, 7), encode(0x85, 1, 0, 7)),
            ("address of a kernel variable", encode(0x18, 3, 0, 7), encode(0x18, 2, 0, 7)),
            ("legacy packet load", encode(0x20, 0, 0, 12), encode(0x18, 0, 0, 12)),
        ];
        for (name, unknown, known) in cases {
            assert!(!unknown.is_known(), "{name}");
            assert!(known.is_known(), "the counterpart of {name}");
        }
    }

    #[test]
    #[should_panic(expected = "the instruction 3 is not simulated")]
    fn a_program_is_refused_for_an_unknown_instruction_even_if_that_never_runs() {
        let (lower_half, upper_half) = (encode(LOAD_WIDE, 0, 0, 1), encode(0, 0, 0, 2));
        let (exit, signed_division) = (encode(0x95, 0, 0, 0), encode(0x3f, 1, 1, 0));
        assert_known_instructions(&[lower_half, upper_half, exit, signed_division]);
    }
}
