//! Loads programs into the kernel, each together with the [stages](lb_common::stage) that it reaches by tail calls.
//!
//! The kernel empties a table of stages when its last pin and descriptor are gone, even while a hook runs a program that
//! needs it. So the table gets a pin for each such program, which lasts until no hook runs that.

use std::{
    panic::resume_unwind,
    path::{Path, PathBuf},
    sync::{Mutex, PoisonError},
    thread,
};

use aya::{
    Ebpf,
    maps::{Map, ProgramArray},
    programs::{Program, ProgramError},
};
use lb_common::stage::{self, Callers};

use super::{
    error::{DatapathError, Result, pin_error_converter},
    kernel::syscall::repeat_interrupted_call,
    load::{
        TC_EGRESS, TC_FROM_POD, TC_INGRESS, TC_INGRESS_L3, TC_TO_POD, XDP, find_program, load_error,
    },
    maps::table,
    pin_dir::{DISPATCHERS_DIR, create_private_dir, list_pins},
};

/// The start of the name of a table's pin, before the ID of the program that needs it. Every release keeps a pin whose
/// name begins with `relay-` until it has switched all hooks to its own programs.
pub(super) const STAGES_PIN_PREFIX: &str = "relay-stages-";

/// Returns the groups of stages that the entry program `name` may reach.
fn list_stage_groups(name: &str) -> &'static [Callers] {
    match name {
        XDP => &[Callers::Xdp],
        TC_INGRESS | TC_INGRESS_L3 | TC_EGRESS => &[Callers::Tc],
        TC_FROM_POD | TC_TO_POD => &[Callers::Tc, Callers::Veth],
        _ => &[],
    }
}

const fn select_table(callers: Callers) -> &'static str {
    match callers {
        Callers::Xdp => table::XDP_STAGES.name,
        Callers::Tc | Callers::Veth => table::TC_STAGES.name,
    }
}

pub(super) fn is_loaded(ebpf: &Ebpf, name: &str) -> bool {
    ebpf.program(name)
        .is_some_and(|program| program.fd().is_ok())
}

/// Returns the program `name`, which it loads on first use.
pub(super) fn load_program<'a, T>(
    ebpf: &'a mut Ebpf,
    pin_dir: &Path,
    name: &str,
) -> Result<&'a mut T>
where
    &'a mut T: TryFrom<&'a mut Program>,
{
    if !is_loaded(ebpf, name) {
        let names = list_unloaded_programs(ebpf, &[name]);
        load_programs(ebpf, pin_dir, &names, 1)?;
    }
    find_program(ebpf, name)
}

/// Returns the programs `names` and their stages, without those that `ebpf` has loaded.
pub(super) fn list_unloaded_programs<'a>(ebpf: &Ebpf, names: &[&'a str]) -> Vec<&'a str> {
    let groups = || names.iter().flat_map(|name| list_stage_groups(name));
    let stages = stage::PROGRAMS.iter();
    let stages = stages.filter(|(_, callers)| groups().any(|group| group == callers));
    let all = names.iter().copied().chain(stages.map(|(name, _)| *name));
    all.filter(|name| !is_loaded(ebpf, name)).collect()
}

/// Loads the programs of [`list_unloaded_programs`] on several threads. Verification takes most of the time of a start.
pub(super) fn load_programs(
    ebpf: &mut Ebpf,
    pin_dir: &Path,
    names: &[&str],
    max_threads: usize,
) -> Result<()> {
    // Linux before 6.7 can crash if a table changes while one of its callers is being loaded.
    let loaded = verify_in_parallel(ebpf, names, max_threads)
        .and_then(|()| store_stages(ebpf, names))
        .and_then(|()| pin_tables(ebpf, pin_dir, names));
    if loaded.is_err() {
        // A later call would take a program for usable although its stages are missing.
        for (name, program) in ebpf.programs_mut() {
            if names.contains(&name) && program.fd().is_ok() {
                unload(program).map_err(load_error(name))?;
            }
        }
    }
    loaded
}

fn unload(program: &mut Program) -> Result<(), ProgramError> {
    match program {
        Program::Xdp(program) => program.unload(),
        Program::SchedClassifier(program) => program.unload(),
        _ => Ok(()),
    }
}

fn verify_in_parallel(ebpf: &mut Ebpf, names: &[&str], max_threads: usize) -> Result<()> {
    let position = |name: &str| names.iter().position(|wanted| *wanted == name);
    let programs = ebpf.programs_mut();
    let mut programs: Vec<_> = programs
        .filter(|(name, _)| position(name).is_some())
        .collect();
    programs.sort_by_key(|(name, _)| position(name));
    let queue = Mutex::new(programs.into_iter());
    let take_next = || queue.lock().unwrap_or_else(PoisonError::into_inner).next();
    let threads = max_threads.min(thread::available_parallelism().map_or(1, usize::from));
    let verify_queued =
        || std::iter::from_fn(take_next).try_for_each(|(name, program)| verify(name, program));
    thread::scope(|scope| {
        let others = (1..threads).map(|_| scope.spawn(verify_queued));
        let others: Vec<_> = others.collect();
        others.into_iter().fold(verify_queued(), |result, other| {
            result.and(other.join().unwrap_or_else(|panic| resume_unwind(panic)))
        })
    })
}

fn verify(name: &str, program: &mut Program) -> Result<()> {
    let loaded = repeat_interrupted_call(|| match program {
        Program::Xdp(program) => program.load(),
        Program::SchedClassifier(program) => program.load(),
        Program::CgroupSockAddr(program) => program.load(),
        Program::SockOps(program) => program.load(),
        Program::SkLookup(program) => program.load(),
        _ => Err(ProgramError::UnexpectedProgramType),
    });
    loaded.map_err(load_error(name))
}

fn find_table<'a>(ebpf: &'a mut Ebpf, name: &str) -> Result<&'a mut Map> {
    let what = format!("map {name}");
    ebpf.map_mut(name)
        .ok_or(DatapathError::MissingFromObject { what })
}

/// Puts the stages among the programs `names` into their tables.
fn store_stages(ebpf: &mut Ebpf, names: &[&str]) -> Result<()> {
    for (index, &(name, callers)) in (0..).zip(stage::PROGRAMS) {
        if !names.contains(&name) {
            continue;
        }
        let fd = find_program::<Program>(ebpf, name)?.fd();
        let fd = fd.and_then(|fd| Ok(fd.try_clone()?));
        let (fd, table) = (fd.map_err(load_error(name))?, select_table(callers));
        ProgramArray::try_from(find_table(ebpf, table)?)
            .and_then(|mut stages| stages.set(index, &fd, 0))
            .map_err(DatapathError::from_map_error(table))?;
    }
    Ok(())
}

/// Pins a table of stages for each of the programs `names` that needs one.
fn pin_tables(ebpf: &mut Ebpf, pin_dir: &Path, names: &[&str]) -> Result<()> {
    let dir = pin_dir.join(DISPATCHERS_DIR);
    for name in names {
        if let [callers, ..] = list_stage_groups(name) {
            let info = find_program::<Program>(ebpf, name)?.info();
            let id = info.map_err(load_error(name))?.id();
            let pin = dir.join(format!("{STAGES_PIN_PREFIX}{id}"));
            create_private_dir(&dir)?;
            let pinned = find_table(ebpf, select_table(*callers))?.pin(&pin);
            pinned.map_err(pin_error_converter(&pin))?;
        }
    }
    Ok(())
}

/// Returns the pins of the tables of stages, each with the ID of its program.
pub(super) fn list_table_pins(pin_dir: &Path) -> Result<Vec<(u32, PathBuf)>> {
    let dir = pin_dir.join(DISPATCHERS_DIR);
    let pins = list_pins(&dir)?.into_iter().filter_map(|name| {
        let id = name.strip_prefix(STAGES_PIN_PREFIX)?.parse().ok()?;
        Some((id, dir.join(name)))
    });
    Ok(pins.collect())
}

/// Returns the IDs of the programs that `ebpf` has loaded, and that need a table of stages.
pub(super) fn list_ids_of_callers(ebpf: &Ebpf) -> Result<Vec<u32>> {
    let programs = ebpf.programs();
    let callers = programs
        .filter(|(name, program)| !list_stage_groups(name).is_empty() && program.fd().is_ok());
    let ids = callers.map(|(name, program)| Ok(program.info().map_err(load_error(name))?.id()));
    ids.collect()
}
