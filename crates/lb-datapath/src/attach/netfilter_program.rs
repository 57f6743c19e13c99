//! The netfilter program that ends the firewall's questions, see [`lb_common::firewall`]. It is assembled here, because it
//! reads two fields of the kernel's own `struct sk_buff`. A packet without a ticket is not a question of this agent.
//!
//! ```text
//! if (!(ctx->skb->tc_index & TC_INDEX_FLAG)) return NF_ACCEPT;
//! if (!(ticket = bpf_map_lookup_elem(tickets, &ctx->skb->hash))) return NF_ACCEPT;
//! if (ticket->is_about_forward()) return NF_ACCEPT;                       // only outside FORWARD
//! if (digest_address(destination) == ticket->note) return NF_DROP;        // only in FORWARD
//! ticket->state = ADMITTED, ticket->note = 0;
//! return NF_DROP;
//! ```

use std::os::fd::RawFd;

use aya_obj::generated::{BPF_PSEUDO_KFUNC_CALL, BPF_PSEUDO_MAP_FD, bpf_func_id, bpf_insn};
use lb_common::{
    Family,
    firewall::{DIGEST_FACTOR, FORWARD_FLAG, TC_INDEX_FLAG, Ticket},
};

use crate::kernel::{
    btf::{find_function_id, find_member_offsets},
    syscall::{encode_instruction, opcode},
};

const SKB_REGISTER: u8 = 6;
const TICKET_REGISTER: u8 = 7;
const FRAME_POINTER: u8 = 10;

/// The facts about this kernel and this agent that the instructions contain.
pub(super) struct ProgramInputs {
    tickets: RawFd,
    tc_index_offset: i16,
    hash_offset: i16,
    /// The BTF ID of the kernel function `bpf_dynptr_from_skb`, the only way in which the program can read a packet.
    dynptr_from_skb: i32,
}

impl ProgramInputs {
    pub(super) fn new(kernel_btf: &[u8], tickets: RawFd) -> Option<Self> {
        let [tc_index_offset, hash_offset] =
            find_member_offsets(kernel_btf, "sk_buff", ["tc_index", "hash"])?;
        let dynptr_from_skb = find_function_id(kernel_btf, "bpf_dynptr_from_skb")?;
        Some(Self {
            tickets,
            tc_index_offset,
            hash_offset,
            dynptr_from_skb,
        })
    }

    /// Returns the instructions. `forwarded_family` selects those for FORWARD.
    pub(super) fn assemble(&self, forwarded_family: Option<Family>) -> Vec<bpf_insn> {
        const SKB_IN_CONTEXT: i16 = 8;
        const NF_DROP: i32 = 0;
        const NF_ACCEPT: i32 = 1;
        let exit_with = |verdict| {
            [
                encode_instruction(opcode::MOVE_IMM, 0, 0, 0, verdict),
                encode_instruction(opcode::EXIT, 0, 0, 0, 0),
            ]
        };
        // Returns `verdict` if register 0 is zero.
        let exit_if_zero = |verdict| {
            let skip = encode_instruction(opcode::JUMP_UNLESS_EQUAL_IMM, 0, 0, 2, 0);
            [&[skip][..], &exit_with(verdict)].concat()
        };
        let lookup = bpf_func_id::BPF_FUNC_map_lookup_elem as i32;
        let mut program = vec![
            encode_instruction(opcode::LOAD_U64, SKB_REGISTER, 1, SKB_IN_CONTEXT, 0),
            encode_instruction(opcode::LOAD_U16, 0, SKB_REGISTER, self.tc_index_offset, 0),
            encode_instruction(opcode::AND_IMM, 0, 0, 0, TC_INDEX_FLAG.into()),
        ];
        program.extend(exit_if_zero(NF_ACCEPT));
        program.extend([
            encode_instruction(opcode::LOAD_U32, 2, SKB_REGISTER, self.hash_offset, 0),
            encode_instruction(opcode::STORE_U32, FRAME_POINTER, 2, -4, 0),
            encode_instruction(
                opcode::LOAD_IMM64,
                1,
                BPF_PSEUDO_MAP_FD as u8,
                0,
                self.tickets,
            ),
            encode_instruction(0, 0, 0, 0, 0),
        ]);
        program.extend(point_to_stack(2, -4));
        program.push(encode_instruction(opcode::CALL, 0, 0, 0, lookup));
        program.extend(exit_if_zero(NF_ACCEPT));
        program.push(encode_instruction(opcode::MOVE, TICKET_REGISTER, 0, 0, 0));
        if let Some(family) = forwarded_family {
            program.extend(self.compare_destination(family));
            program.extend(exit_if_zero(NF_DROP));
        } else {
            const TICK_IN_TICKET: i16 = 4;
            program.extend([
                encode_instruction(opcode::LOAD_U32, 0, TICKET_REGISTER, TICK_IN_TICKET, 0),
                encode_instruction(
                    opcode::SHIFT_RIGHT_IMM,
                    0,
                    0,
                    0,
                    FORWARD_FLAG.ilog2().cast_signed(),
                ),
                encode_instruction(opcode::ADD_IMM, 0, 0, 0, -1),
            ]);
            program.extend(exit_if_zero(NF_ACCEPT));
        }
        let admitted = Ticket::ADMITTED.into();
        program.push(encode_instruction(
            opcode::STORE_IMM_U32,
            TICKET_REGISTER,
            0,
            0,
            admitted,
        ));
        program.extend(exit_with(NF_DROP));
        program
    }

    /// Returns the instructions that leave zero in register 0 if the destination is still the ticket's.
    fn compare_destination(&self, family: Family) -> Vec<bpf_insn> {
        const DYNPTR: i16 = -24;
        const DESTINATION: i16 = -40;
        const NOTE_IN_TICKET: i16 = 2;
        let (offset, words) = match family {
            Family::V4 => (16, 1),
            Family::V6 => (24, 4),
        };
        let (kernel_function, read) = (
            BPF_PSEUDO_KFUNC_CALL as u8,
            bpf_func_id::BPF_FUNC_dynptr_read as i32,
        );
        let mut code = vec![
            encode_instruction(opcode::MOVE, 1, SKB_REGISTER, 0, 0),
            encode_instruction(opcode::MOVE_IMM, 2, 0, 0, 0),
        ];
        code.extend(point_to_stack(3, DYNPTR));
        code.push(encode_instruction(
            opcode::CALL,
            0,
            kernel_function,
            0,
            self.dynptr_from_skb,
        ));
        code.extend(point_to_stack(1, DESTINATION));
        code.extend(point_to_stack(3, DYNPTR));
        // The read cannot fail, because the packet has been routed by that header.
        code.extend([
            encode_instruction(opcode::MOVE_IMM, 2, 0, 0, 4 * i32::from(words)),
            encode_instruction(opcode::MOVE_IMM, 4, 0, 0, offset),
            encode_instruction(opcode::MOVE_IMM, 5, 0, 0, 0),
            encode_instruction(opcode::CALL, 0, 0, 0, read),
            encode_instruction(opcode::MOVE_IMM, 0, 0, 0, 0),
        ]);
        for word in 0..words {
            code.extend([
                encode_instruction(
                    opcode::LOAD_U32,
                    1,
                    FRAME_POINTER,
                    DESTINATION + 4 * word,
                    0,
                ),
                encode_instruction(opcode::ADD_U32, 0, 1, 0, 0),
                encode_instruction(
                    opcode::MULTIPLY_IMM_U32,
                    0,
                    0,
                    0,
                    DIGEST_FACTOR.cast_signed(),
                ),
            ]);
        }
        code.extend([
            encode_instruction(opcode::SHIFT_RIGHT_IMM, 0, 0, 0, 16),
            encode_instruction(opcode::LOAD_U16, 1, TICKET_REGISTER, NOTE_IN_TICKET, 0),
            encode_instruction(opcode::XOR, 0, 1, 0, 0),
        ]);
        code
    }
}

fn point_to_stack(register: u8, offset: i16) -> [bpf_insn; 2] {
    [
        encode_instruction(opcode::MOVE, register, FRAME_POINTER, 0, 0),
        encode_instruction(opcode::ADD_IMM, register, 0, 0, offset.into()),
    ]
}
