//! Replaces the program behind every pinned link with the newly loaded one that uses the resized maps.

use std::{
    collections::BTreeSet,
    io,
    os::fd::AsFd,
    path::{Path, PathBuf},
};

use aya::{
    Ebpf,
    programs::{Program, ProgramInfo},
};
use nix::{errno::Errno, net::if_::if_indextoname};

use super::raw_map::RawMap;
use crate::{
    attach::{
        clsact::{self, FILTER_PIN_SUFFIX},
        dispatcher::DispatcherPins,
        firewall::API_SERVER_PIN_SUFFIX,
        interfaces::NATIVE_XDP_LINK,
        pins::{parse_interface_pin, read_pinned_program_id},
        tc::select_l2_or_l3_program,
        unpin,
    },
    error::{DatapathError, Result},
    kernel::syscall,
    load::{XDP, find_program, load_error},
    pin_dir::{LINKS_DIR, list_pins},
    verify::load_program,
};

/// A pinned link or clsact filter, and the name of the program that it runs.
pub(super) struct AttachedProgram {
    pin: PathBuf,
    pub(super) program_name: String,
}

/// Lists the BPF links pinned below `pin_dir`, and loads from `ebpf` the new program for each of them.
/// A link is left out if `ebpf` has no program for it.
pub(super) fn list_links_and_load_programs(
    pin_dir: &Path,
    ebpf: &mut Ebpf,
) -> Result<Vec<AttachedProgram>> {
    let dir = pin_dir.join(LINKS_DIR);
    let mut links = Vec::new();
    for name in list_pins(&dir)? {
        let pin = dir.join(&name);
        let program = match parse_interface_pin(&pin) {
            None => name.trim_end_matches(API_SERVER_PIN_SUFFIX),
            Some((kind, ifindex)) => match kind.trim_end_matches(FILTER_PIN_SUFFIX) {
                NATIVE_XDP_LINK => XDP,
                kind => select_l2_or_l3_program(kind, ifindex)?,
            },
        };
        if ebpf.program(program).is_some() {
            load_program::<Program>(ebpf, pin_dir, program)?;
            let program = program.to_owned();
            links.push(AttachedProgram {
                pin,
                program_name: program,
            });
        }
    }
    Ok(links)
}

/// Returns the IDs of the programs that the pinned links, filters and XDP dispatchers run.
pub(super) fn list_attached_program_ids(pin_dir: &Path) -> Result<BTreeSet<u32>> {
    let (dir, mut ids) = (pin_dir.join(LINKS_DIR), BTreeSet::new());
    for name in list_pins(&dir)? {
        let pin = dir.join(&name);
        if clsact::parse_filter_pin(&pin).is_some() {
            ids.insert(ProgramInfo::from_pin(&pin).map_err(load_error(&name))?.id());
        } else if let Some((NATIVE_XDP_LINK, ifindex)) = parse_interface_pin(&pin)
            && let array = DispatcherPins::for_interface(pin_dir, ifindex).program_array
            && array.exists()
        {
            let id = RawMap::open(XDP, &array)?.get(&0_u32.to_ne_bytes())?;
            ids.extend(id.and_then(|id| id.try_into().ok()).map(u32::from_ne_bytes));
        } else {
            ids.extend(read_pinned_program_id(&pin));
        }
    }
    Ok(ids)
}

/// Switches all `links` to the programs of `ebpf`, and returns the first failure.
pub(super) fn switch_links_to_new_programs(
    pin_dir: &Path,
    links: &[AttachedProgram],
    ebpf: &mut Ebpf,
) -> Result<()> {
    let results = links
        .iter()
        .map(|link| link.switch_to(pin_dir, find_program(ebpf, &link.program_name)?));
    let results: Vec<Result<()>> = results.collect();
    results.into_iter().collect()
}

impl AttachedProgram {
    /// Makes this link or filter run `program`. It is not an error if the interface or cgroup is gone.
    pub(super) fn switch_to(&self, pin_dir: &Path, program: &mut Program) -> Result<()> {
        let pin = &self.pin;
        if let Some((ifindex, direction)) = clsact::parse_filter_pin(pin)
            && let Program::SchedClassifier(classifier) = program
        {
            // nix returns an empty name instead of an error for an index that does not exist.
            let exists = || if_indextoname(ifindex).is_ok_and(|name| !name.is_empty());
            return match clsact::attach_filter(classifier, ifindex, direction, pin) {
                Err(reason) if exists() => {
                    Err(DatapathError::from_io_error(pin)(io::Error::other(reason)))
                }
                _ => Ok(()),
            };
        }
        let fd = program.fd().map_err(load_error(&self.program_name))?;
        if let Some((NATIVE_XDP_LINK, ifindex)) = parse_interface_pin(pin) {
            let dispatcher = DispatcherPins::for_interface(pin_dir, ifindex);
            return dispatcher.replace_tail_call_target(fd).map(drop);
        }
        let link = unpin::open_pinned_object(pin);
        match link.and_then(|link| syscall::update_link(link.as_fd(), fd.as_fd())) {
            Err(error) if error.raw_os_error() == Some(Errno::ENOLINK as i32) => Ok(()),
            updated => updated.map_err(DatapathError::from_io_error(pin)),
        }
    }
}
