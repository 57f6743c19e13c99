//! Verifies the programs that a running agent needs for the first time, such as those for a VPN's interface.
//!
//! A thread loads a second copy of the object on the same maps, so it must not overlap a resize.

use std::{
    collections::BTreeSet,
    mem,
    panic::resume_unwind,
    thread::{self, JoinHandle},
};

use aya::{Ebpf, programs::Program};

use crate::{
    Datapath,
    error::{DatapathError, Result},
    heap,
    load::{decompress_object, find_program, load_object},
    maps::dirs,
    verify::{is_loaded, list_unloaded_programs, load_programs},
};

#[derive(Default)]
pub(super) struct LatePrograms {
    wanted: BTreeSet<&'static str>,
    loader: Option<JoinHandle<Result<Ebpf>>>,
}

impl LatePrograms {
    pub(super) const fn is_loading(&self) -> bool {
        self.loader.is_some()
    }
}

impl Datapath {
    /// Asks for the programs `names`, and fails until they are loaded. Does nothing before
    /// [`Self::stop_waiting_for_verifier`], when a program is loaded on its first use.
    pub(crate) fn request_programs(&mut self, names: &[&'static str]) -> Result<()> {
        let state = &mut self.map_resize_state;
        if !state.must_not_block || names.iter().all(|name| is_loaded(&self.links.ebpf, name)) {
            return Ok(());
        }
        state.late_programs.wanted.extend(names);
        state.is_check_requested = true;
        Err(DatapathError::ProgramsLoading)
    }

    /// Starts to load the requested programs, if there are any.
    pub(super) fn start_late_load(&mut self) -> Result<()> {
        let late = &mut self.map_resize_state.late_programs;
        let wanted = Vec::from_iter(mem::take(&mut late.wanted));
        let names = list_unloaded_programs(&self.links.ebpf, &wanted);
        if names.is_empty() {
            return Ok(());
        }
        let (compressed, options, capacities) = (
            self.bpf_object_bytes,
            self.options.clone(),
            self.capacities.clone(),
        );
        let load = move || {
            let object = decompress_object(compressed)?;
            let mut ebpf = load_object(&object, &options, &capacities, |map| {
                dirs::pin_path(&options.pin_dir, map)
            })?;
            drop(object);
            load_programs(&mut ebpf, &options.pin_dir, &names, 1)?;
            Ok(ebpf)
        };
        let thread = thread::Builder::new()
            .name("verifier".to_owned())
            .spawn(load);
        late.loader = Some(thread.map_err(DatapathError::from_io_error(&self.options.pin_dir))?);
        Ok(())
    }

    /// Adopts the programs of a load that has ended. Returns whether one is still running.
    pub(super) fn poll_late_load(&mut self) -> Result<bool> {
        let loader = &mut self.map_resize_state.late_programs.loader;
        let Some(finished) = loader.take_if(|thread| thread.is_finished()) else {
            return Ok(loader.is_some());
        };
        let mut copy = finished
            .join()
            .unwrap_or_else(|panic| resume_unwind(panic))?;
        for (name, program) in copy.programs_mut() {
            if program.fd().is_ok() && !is_loaded(&self.links.ebpf, name) {
                mem::swap(
                    program,
                    find_program::<Program>(&mut self.links.ebpf, name)?,
                );
            }
        }
        drop(copy);
        heap::trim_heap();
        Ok(false)
    }
}
