//! Lets all hooks change to the programs of a new flow table in the same moment.
//!
//! The kernel replaces the program of one link at a time. An agent that died in between would leave a flow's
//! requests with one table and its replies with the other. So each link first gets a *relay*: a tail call to its
//! old program or its new one, as one word that all relays share selects. After that word has changed, the links
//! get the new programs themselves, so a packet passes a relay only during a resize.

use std::{
    collections::BTreeMap,
    os::fd::{AsFd, AsRawFd, RawFd},
    path::{Path, PathBuf},
};

use aya::{
    Ebpf,
    maps::{Array, Map, MapData, ProgramArray},
    programs::{Program, SchedClassifier, Xdp},
};
use aya_obj::{
    generated::{BPF_PSEUDO_MAP_FD, BPF_PSEUDO_MAP_VALUE, bpf_func_id, bpf_insn, bpf_map_type},
    programs::XdpAttachType,
};

use super::links::AttachedProgram;
use crate::{
    attach::dispatcher::{XDP_PASS, create_program_array},
    error::{DatapathError, Result, pin_error_converter},
    kernel::syscall::{self, ProgramSpec, encode_instruction, opcode},
    load::{XDP, load_error},
    pin_dir::{DISPATCHERS_DIR, create_private_dir, list_pins, remove_pin_if_present},
    verify::{STAGES_PIN_PREFIX, load_program},
};

const PROGRAM_NAME: &str = "naru_relay";
const ARRAY_NAME: &str = "RELAY_TARGETS";
const SELECTOR_NAME: &str = "RELAY_SELECTOR";
/// The start of the names of all pins of relays. They are beside the XDP dispatchers, which outlive an agent too.
const PIN_PREFIX: &str = "relay-";
/// `TCX_NEXT`, which is also `TC_ACT_UNSPEC`.
const TC_NEXT: i32 = -1;

/// The word that selects the target of all relays of one resize: 0 for the old programs, and 1 for the new ones.
pub(super) struct RelaySelector(Array<MapData, u32>);

impl RelaySelector {
    /// Puts a relay on each of the `links` that handles packets. The relays call the programs of `old` for now.
    pub(super) fn install_relays(
        pin_dir: &Path,
        links: &[AttachedProgram],
        old: &mut Ebpf,
        new: &mut Ebpf,
    ) -> Result<Self> {
        let map_type = bpf_map_type::BPF_MAP_TYPE_ARRAY as u32;
        let definition = aya_obj::Map::new_from_params(map_type, 4, 4, 1, 0);
        let selector = MapData::create(definition, SELECTOR_NAME, None)
            .map_err(DatapathError::from_map_error(SELECTOR_NAME))?;
        let mut relays = BTreeMap::new();
        for link in links {
            let name = link.program_name.as_str();
            if !relays.contains_key(name) {
                let targets = [
                    load_program(old, pin_dir, name)?,
                    load_program(new, pin_dir, name)?,
                ];
                relays.insert(name, create_relay(pin_dir, name, targets, &selector)?);
            }
            if let Some(Some(relay)) = relays.get_mut(name) {
                link.switch_to(pin_dir, relay)?;
            }
        }
        Array::try_from(Map::Array(selector))
            .map(Self)
            .map_err(DatapathError::from_map_error(SELECTOR_NAME))
    }

    /// Makes all relays call the new programs.
    pub(super) fn select_new_programs(mut self) -> Result<()> {
        let selected = self.0.set(0, &1, 0);
        selected.map_err(DatapathError::from_map_error(SELECTOR_NAME))
    }
}

/// Returns the pins of relays. Without a running resize, they are those of one that was interrupted.
pub(super) fn list_relay_pins(pin_dir: &Path) -> Result<Vec<PathBuf>> {
    let dir = pin_dir.join(DISPATCHERS_DIR);
    let names = list_pins(&dir)?.into_iter();
    let names =
        names.filter(|name| name.starts_with(PIN_PREFIX) && !name.starts_with(STAGES_PIN_PREFIX));
    Ok(names.map(|name| dir.join(name)).collect())
}

/// Unpins all relays, which then call nothing. No link may have one any more.
pub(super) fn remove_relay_pins(pin_dir: &Path) -> Result<()> {
    let pins = list_relay_pins(pin_dir)?;
    pins.iter().try_for_each(|pin| remove_pin_if_present(pin))
}

/// Creates the relay between the old and the new program `name`. Returns `None` for the programs of sockets, whose
/// flows have no entries in the flow table.
fn create_relay(
    pin_dir: &Path,
    name: &str,
    targets: [&mut Program; 2],
    selector: &MapData,
) -> Result<Option<Program>> {
    let is_xdp = match targets[0] {
        Program::Xdp(_) => true,
        Program::SchedClassifier(_) => false,
        _ => return Ok(None),
    };
    let dir = pin_dir.join(DISPATCHERS_DIR);
    create_private_dir(&dir)?;
    let array = create_program_array(ARRAY_NAME, 2)?;
    let array_fd = array.fd().as_fd().as_raw_fd();
    let mut array = ProgramArray::try_from(Map::ProgramArray(array))
        .map_err(DatapathError::from_map_error(ARRAY_NAME))?;
    for (index, target) in (0..).zip(targets) {
        let target = target.fd().map_err(load_error(name))?;
        let stored = array.set(index, target, 0);
        stored.map_err(DatapathError::from_map_error(ARRAY_NAME))?;
    }
    // The ID keeps the pins apart from those of an interrupted resize, which a link may still need.
    let id = selector.info().map(|info| info.id());
    let id = id.map_err(DatapathError::from_map_error(SELECTOR_NAME))?;
    let [array_pin, program_pin] =
        ["targets", "program"].map(|kind| dir.join(format!("{PIN_PREFIX}{id}-{name}-{kind}")));
    let spec = ProgramSpec {
        name: PROGRAM_NAME,
        instructions: &assemble_relay(
            array_fd,
            selector.fd().as_fd().as_raw_fd(),
            if is_xdp { XDP_PASS } else { TC_NEXT },
        ),
        // The kernel requires the same value of a program and the programs in its array.
        has_frags: name == XDP,
        btf_fd_and_func_info: None,
    };
    let relay = match is_xdp {
        true => syscall::load_xdp_instructions(&spec),
        false => syscall::load_tc_instructions(&spec),
    };
    let relay = relay.map_err(|error| DatapathError::Load {
        program: PROGRAM_NAME.to_owned(),
        reason: error.to_string(),
    })?;
    // The kernel empties an array that has neither a pin nor a file descriptor.
    array
        .pin(&array_pin)
        .map_err(pin_error_converter(&array_pin))?;
    // aya opens a program only by its pin or, with CAP_SYS_ADMIN, by its ID.
    syscall::pin_object(relay.as_fd(), &program_pin)
        .map_err(DatapathError::from_io_error(&program_pin))?;
    let opened = match is_xdp {
        true => Xdp::from_pin(&program_pin, XdpAttachType::Interface).map(Program::Xdp),
        false => SchedClassifier::from_pin(&program_pin).map(Program::SchedClassifier),
    };
    opened.map(Some).map_err(pin_error_converter(&program_pin))
}

/// Returns the instructions of `bpf_tail_call(ctx, array, *selector); return verdict;`.
fn assemble_relay(array: RawFd, selector: RawFd, verdict: i32) -> [bpf_insn; 8] {
    let tail_call = bpf_func_id::BPF_FUNC_tail_call as i32;
    [
        encode_instruction(opcode::LOAD_IMM64, 2, BPF_PSEUDO_MAP_FD as u8, 0, array),
        encode_instruction(0, 0, 0, 0, 0),
        encode_instruction(
            opcode::LOAD_IMM64,
            3,
            BPF_PSEUDO_MAP_VALUE as u8,
            0,
            selector,
        ),
        encode_instruction(0, 0, 0, 0, 0),
        encode_instruction(opcode::LOAD_U32, 3, 3, 0, 0),
        encode_instruction(opcode::CALL, 0, 0, 0, tail_call),
        encode_instruction(opcode::MOVE_IMM, 0, 0, 0, verdict),
        encode_instruction(opcode::EXIT, 0, 0, 0, 0),
    ]
}
