//! The dispatcher: the program that a driver runs for native XDP. It only makes a tail call to the
//! real program.
//!
//! Some drivers reset the device whenever their XDP program is replaced, see [`super::drivers`]. So
//! the dispatcher stays attached across restarts and upgrades, and an agent replaces only the entry
//! of the dispatcher's program array, of which the driver learns nothing. Each interface has its
//! own dispatcher, so that its XDP program is replaced after its TC programs.
//!
//! Every later version reuses the pinned dispatchers, so the names of the pins are an external
//! format.
//!
//! `freplace` cannot exchange one extension for another atomically, so packets would miss both.

use std::{
    fs, io,
    os::fd::{AsFd, AsRawFd, RawFd},
    path::{Path, PathBuf},
};

use aya::{
    maps::{Map, MapData, ProgramArray},
    programs::{ProgramFd, Xdp},
};
use aya_obj::{
    generated::{BPF_PSEUDO_MAP_FD, bpf_func_id, bpf_insn, bpf_map_type},
    programs::XdpAttachType,
};

use crate::{
    error::{DatapathError, Result, pin_error_converter},
    kernel::syscall::{self, ProgramSpec, encode_instruction, opcode},
    pin_dir::{DISPATCHERS_DIR, create_private_dir},
};

pub(crate) const XDP_PASS: i32 = 2;

/// The bpffs paths of one interface's XDP dispatcher, the small program that tail-calls the real XDP
/// program, and of its program array.
pub(crate) struct DispatcherPins {
    dir: PathBuf,
    /// The path at which the dispatcher program is pinned. An agent cannot get that program from the
    /// link, because opening a program by its ID requires `CAP_SYS_ADMIN`.
    pub(crate) dispatcher: PathBuf,
    /// The path at which the array for the dispatcher's tail call is pinned. The kernel empties an array
    /// that has neither a pin nor a file descriptor, even while a program uses it.
    pub(crate) program_array: PathBuf,
}

impl DispatcherPins {
    pub(crate) fn for_interface(pin_dir: &Path, ifindex: u32) -> Self {
        let dir = pin_dir.join(DISPATCHERS_DIR);
        Self {
            dispatcher: dir.join(format!("xdp-dispatcher@{ifindex}")),
            program_array: dir.join(format!("xdp-program@{ifindex}")),
            dir,
        }
    }

    /// Returns whether both the dispatcher program and its program array are pinned.
    pub(super) fn are_dispatcher_and_array_pinned(&self) -> bool {
        self.dispatcher.exists() && self.program_array.exists()
    }

    /// Makes the dispatcher call `program`, and returns the dispatcher. Each packet runs either the
    /// previous program or this one. Creates the dispatcher if there is no usable one.
    pub(super) fn install_tail_call_target(&self, program: &ProgramFd) -> Result<Xdp> {
        if self.are_dispatcher_and_array_pinned() {
            match self.replace_tail_call_target(program) {
                Ok(dispatcher) => return Ok(dispatcher),
                // For example, an array holds either JIT-compiled programs or interpreted ones.
                Err(error) => tracing::warn!("{error}; creating a new XDP dispatcher"),
            }
        }
        self.remove_pins()?;
        self.create_dispatcher()?;
        self.replace_tail_call_target(program)
    }

    /// Unpins the dispatcher program and its program array, if they are pinned. A dispatcher that is
    /// still attached then passes all packets.
    pub(super) fn remove_pins(&self) -> Result<()> {
        for pin in [&self.dispatcher, &self.program_array] {
            match fs::remove_file(pin) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                removed => removed.map_err(DatapathError::from_io_error(pin))?,
            }
        }
        Ok(())
    }

    /// Makes the existing dispatcher call `program`, and returns the dispatcher.
    pub(crate) fn replace_tail_call_target(&self, program: &ProgramFd) -> Result<Xdp> {
        MapData::from_pin(&self.program_array)
            .and_then(|array| ProgramArray::try_from(Map::ProgramArray(array)))
            .and_then(|mut array| array.set(0, program, 0))
            .map_err(pin_error_converter(&self.program_array))?;
        Xdp::from_pin(&self.dispatcher, XdpAttachType::Interface)
            .map_err(pin_error_converter(&self.dispatcher))
    }

    fn create_dispatcher(&self) -> Result<()> {
        create_private_dir(&self.dir)?;
        let array = create_program_array("XDP_PROGRAM", 1)?;
        let spec = ProgramSpec {
            name: "naru_dispatch",
            instructions: &assemble_dispatcher(array.fd().as_fd().as_raw_fd()),
            // The kernel requires the same value of the dispatcher and the programs in its array.
            has_frags: true,
            btf_fd_and_func_info: None,
        };
        let dispatcher =
            syscall::load_xdp_instructions(&spec).map_err(|error| DatapathError::Load {
                program: spec.name.to_owned(),
                reason: error.to_string(),
            })?;
        array
            .pin(&self.program_array)
            .map_err(pin_error_converter(&self.program_array))?;
        syscall::pin_object(dispatcher.as_fd(), &self.dispatcher)
            .map_err(DatapathError::from_io_error(&self.dispatcher))
    }
}

/// Creates an array for `len` targets of tail calls.
pub(crate) fn create_program_array(name: &'static str, len: u32) -> Result<MapData> {
    let map_type = bpf_map_type::BPF_MAP_TYPE_PROG_ARRAY as u32;
    let definition = aya_obj::Map::new_from_params(map_type, 4, 4, len, 0);
    MapData::create(definition, name, None).map_err(DatapathError::from_map_error(name))
}

/// Returns the instructions of `bpf_tail_call(ctx, array, 0); return XDP_PASS;`.
///
/// The constant index lets the x86-64 JIT compile the call to a direct jump. The dispatcher has no
/// stack frame and no subprogram, so the real program keeps all 512 bytes of stack.
fn assemble_dispatcher(array: RawFd) -> [bpf_insn; 6] {
    let tail_call = bpf_func_id::BPF_FUNC_tail_call as i32;
    [
        encode_instruction(opcode::LOAD_IMM64, 2, BPF_PSEUDO_MAP_FD as u8, 0, array),
        encode_instruction(0, 0, 0, 0, 0),
        encode_instruction(opcode::MOVE_IMM, 3, 0, 0, 0),
        encode_instruction(opcode::CALL, 0, 0, 0, tail_call),
        encode_instruction(opcode::MOVE_IMM, 0, 0, 0, XDP_PASS),
        encode_instruction(opcode::EXIT, 0, 0, 0, 0),
    ]
}
