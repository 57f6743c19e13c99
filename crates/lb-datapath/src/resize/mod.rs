//! Replaces maps by maps of another size while traffic flows.
//!
//! A program is bound to its maps when it is loaded, so a resize loads all programs again:
//!
//! 1. A thread creates the new maps in the staging directory, copies the entries and verifies the
//!    programs. The maps that keep their size are shared.
//! 2. The agent locks out its other threads, and copies what has changed.
//! 3. If the flow tables are among the maps, the programs drop new connections, and the agent copies
//!    the last ones. Both tables then have all connections, so a request and its reply may pass programs
//!    of either kind. New UDP flows go on, and get their replies again with step 5.
//! 4. One rename commits the staged maps. The agent switches every link, and ends the pause. For a new flow table,
//!    [`relays`] make that switch atomic.
//! 5. The agent merges what the old programs have written in the meantime.
//!
//! If the agent dies before step 4, the next agent discards the staged maps. If it dies after the
//! rename, the next agent adopts them. The pause ends by itself, so that agent also copies the flows
//! that the old programs have created since.

pub(crate) mod alarm;
mod demand;
mod failures;
mod late_programs;
mod links;
mod map_copy;
pub(crate) mod memory;
pub(crate) mod old_stages;
mod raw_map;
mod relays;
mod staged;
mod wanted;

use std::{
    collections::BTreeSet,
    mem,
    panic::resume_unwind,
    path::PathBuf,
    sync::Arc,
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use lb_common::{Setting, stage};

pub(crate) use self::demand::PeerDemand;
use self::{
    alarm::AlarmRecords,
    demand::FlowTrend,
    failures::ResizeFailures,
    relays::RelaySelector,
    staged::{ResizePlan, StagedDatapath},
    wanted::WantedSizes,
};
use super::{
    Datapath,
    error::{DatapathError, Result},
    heap,
    load::SK_LOOKUP_PROGRAM,
    maps::{
        dirs,
        flow_tables::FlowTableCopy,
        spec::{MapGroup, MapSize},
    },
    options::Options,
};

/// Interval between two checks of how full the maps are, while the programs insert entries.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Interval between two checks while the flows increase fast enough to fill the table.
const BURST_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// Interval between two checks of whether the background thread has created and filled the resized maps.
const STAGING_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The number of ticks after which the programs accept connections again by themselves. The first may be nearly over.
const MAX_PAUSE_TICKS: u64 = 2;
/// Time to wait for running BPF programs to finish. It is longer than any single run.
const PROGRAM_RUN_GRACE_PERIOD: Duration = Duration::from_millis(20);

/// The state of replacing BPF maps with maps of another size: the resize in progress, and the last
/// failure.
#[derive(Default)]
pub(super) struct ResizeState {
    pub(super) peer_demand: Arc<PeerDemand>,
    /// The copy from the flow tables that the previous agent was replacing when it died.
    interrupted_flow_copy: Option<FlowTableCopy>,
    flow_trend: FlowTrend,
    wanted_sizes: WantedSizes,
    alarm_records: Option<AlarmRecords>,
    /// Whether the last check has found an alarm.
    were_entries_inserted: bool,
    /// Whether the programs may have inserted into an LRU map since its entries were counted.
    are_lru_counts_stale: bool,
    /// Whether a change has asked for larger maps or for a program since the last check.
    is_check_requested: bool,
    must_not_block: bool,
    late_programs: late_programs::LatePrograms,
    map_staging_thread: Option<MapStagingThread>,
    /// Whether a link may still run a relay, or a program that uses replaced maps.
    has_links_to_old_programs: bool,
    /// Whether a table of stages may be pinned for a program that this agent no longer has, or never had.
    has_old_stages: bool,
    failures: ResizeFailures,
}

impl ResizeState {
    /// Creates the state of a new agent, which completes what the previous one has left of a resize.
    pub(super) fn resume(
        options: &Options,
        interrupted_flow_copy: Option<FlowTableCopy>,
    ) -> Result<Self> {
        let preallocated = options.preallocated_map_groups.iter();
        Ok(Self {
            interrupted_flow_copy,
            wanted_sizes: WantedSizes {
                lasting: preallocated
                    .map(|group| (*group, MapSize::Largest))
                    .collect(),
                ..WantedSizes::default()
            },
            alarm_records: Some(AlarmRecords::open(&options.pin_dir)?),
            are_lru_counts_stale: true,
            has_links_to_old_programs: !relays::list_relay_pins(&options.pin_dir)?.is_empty(),
            has_old_stages: true,
            ..Self::default()
        })
    }
}

/// The thread that creates and fills the new maps of a resize. Dropping it waits for the thread, and
/// discards those maps unless the resize has been committed.
struct MapStagingThread {
    pin_dir: PathBuf,
    resized_map_groups: BTreeSet<MapGroup>,
    thread: Option<JoinHandle<Result<StagedDatapath>>>,
}

impl Drop for MapStagingThread {
    fn drop(&mut self) {
        drop(self.thread.take().map(JoinHandle::join));
        if let Err(error) = dirs::discard_staged_maps(&self.pin_dir) {
            tracing::warn!("{error}; the next agent removes these unused maps");
        }
    }
}

impl Datapath {
    /// Starts or finishes a resize of the maps that are filling up, or whose size differs from the
    /// options. The slow part of a resize runs on another thread.
    ///
    /// Call it every second, and again after the time that it returns. After `None`, also call it at an
    /// [`alarm::InsertionAlarm`].
    pub fn resize_maps_if_needed(&mut self) -> Option<Duration> {
        let state = &mut self.map_resize_state;
        let has_alarm = state.alarm_records.as_mut().is_some_and(AlarmRecords::take);
        let had_alarm = mem::replace(&mut state.were_entries_inserted, has_alarm);
        state.are_lru_counts_stale |= has_alarm;
        state.is_check_requested = false;
        if let Err(error) = self.advance_resize() {
            self.record_failure(MapGroup::ALL, &error);
        }
        let state = &self.map_resize_state;
        let may_grow = self.may_flow_table_grow() && state.failures.find(MapGroup::Flows).is_none();
        self.services
            .maps
            .write_setting(Setting::FlowTableMayGrow, may_grow.into());
        if self.is_resizing_maps() || state.late_programs.is_loading() {
            Some(STAGING_POLL_INTERVAL)
        // The first alarm after a quiet time says nothing about the rate.
        } else if may_grow && (state.flow_trend.is_burst || has_alarm && !had_alarm) {
            Some(BURST_CHECK_INTERVAL)
        } else {
            has_alarm.then_some(CHECK_INTERVAL)
        }
    }

    /// Returns whether a change needs [`Self::resize_maps_if_needed`] to be called at once.
    pub const fn is_map_check_requested(&self) -> bool {
        self.map_resize_state.is_check_requested
    }

    /// Takes over the latest flows of programs that a dead agent has left on replaced flow tables. Call it
    /// before and after replacing those programs.
    pub fn copy_flows_of_interrupted_resize(&mut self) -> Result<()> {
        if let Some(copy) = &mut self.map_resize_state.interrupted_flow_copy {
            copy.copy_all_changes(self.services.maps.clock.read_tick()?);
        }
        Ok(())
    }

    /// Returns whether a resize has begun and is not finished.
    pub fn is_resizing_maps(&self) -> bool {
        self.map_resize_state.map_staging_thread.is_some()
    }

    /// Returns the cause and the remedy if the last attempt to resize a group of maps has failed.
    pub fn last_resize_failure(&self) -> Option<&str> {
        self.find_failure(MapGroup::ALL)
    }

    fn find_failure(&self, groups: impl IntoIterator<Item = MapGroup>) -> Option<&str> {
        let failures = &self.map_resize_state.failures;
        groups.into_iter().find_map(|group| failures.find(group))
    }

    fn record_failure(
        &mut self,
        groups: impl IntoIterator<Item = MapGroup>,
        error: &DatapathError,
    ) {
        // The next image keeps to the present limits.
        self.map_resize_state.wanted_sizes.for_waiting_image.clear();
        let message = format!("{error}; {}", self.describe_growth_remedy());
        let failures = &mut self.map_resize_state.failures;
        failures.record(groups, &message, Instant::now());
    }

    /// Gives the maps of `groups` their wanted size, and blocks until that is done or has failed.
    fn grow_maps_now(&mut self, mut groups: BTreeSet<MapGroup>) -> Result<()> {
        if groups.is_empty() {
            return Ok(());
        }
        self.finish_resize();
        let unmet = self
            .map_resize_state
            .wanted_sizes
            .list_unmet(&self.capacities);
        groups.retain(|group| unmet.contains_key(group));
        self.start_resize(&groups, self.options.max_flows)?;
        self.finish_resize();
        let failure = self.find_failure(groups);
        failure.map_or(Ok(()), |message| {
            Err(DatapathError::MapsCannotGrow(message.to_owned()))
        })
    }

    fn advance_resize(&mut self) -> Result<()> {
        self.map_resize_state.interrupted_flow_copy = None;
        if self.poll_late_load()? {
            return Ok(());
        }
        if let Some(staging) = &self.map_resize_state.map_staging_thread {
            let is_staged = staging.thread.as_ref().is_none_or(JoinHandle::is_finished);
            // A sweep of the flow table would keep the caller waiting.
            if is_staged && !self.current_maps.is_locked_by_another_thread() {
                self.finish_resize();
            }
            return Ok(());
        }
        if self.map_resize_state.has_links_to_old_programs {
            let pin_dir = &self.options.pin_dir;
            let links = links::list_links_and_load_programs(pin_dir, &mut self.links.ebpf)?;
            links::switch_links_to_new_programs(pin_dir, &links, &mut self.links.ebpf)?;
            thread::sleep(PROGRAM_RUN_GRACE_PERIOD);
            relays::remove_relay_pins(pin_dir)?;
            self.map_resize_state.has_links_to_old_programs = false;
        }
        if self.map_resize_state.has_old_stages {
            self.map_resize_state.has_old_stages =
                old_stages::unpin_unused_tables(&self.options.pin_dir, &self.links.ebpf)?;
        }
        let (wanted, flow_table_size) = self.find_groups_to_resize()?;
        let groups = self
            .map_resize_state
            .failures
            .select_due_groups(wanted, Instant::now());
        self.start_resize(&groups, flow_table_size)?;
        match self.is_resizing_maps() {
            true => Ok(()),
            false => self.start_late_load(),
        }
    }

    /// Starts the thread that creates and fills the resized maps of those `groups` that fit into memory, if there are any.
    fn start_resize(&mut self, groups: &BTreeSet<MapGroup>, flow_table_size: u32) -> Result<()> {
        if groups.is_empty() {
            return Ok(());
        }
        let mut sizes = (self.map_resize_state.wanted_sizes).select_sizes(groups, &self.capacities);
        let threads = self.fit_resize_into_memory(&mut sizes, flow_table_size);
        if sizes.is_empty() {
            return Ok(());
        }
        let loaded = self.links.ebpf.programs();
        let is_stage = |name: &str| stage::PROGRAMS.iter().any(|(stage, _)| *stage == name);
        let loaded = loaded.filter(|(name, program)| {
            program.fd().is_ok() && *name != SK_LOOKUP_PROGRAM && !is_stage(name)
        });
        let plan = ResizePlan {
            bpf_object_bytes: self.bpf_object_bytes,
            options: Options {
                max_loader_threads: threads.min(self.options.max_loader_threads),
                ..(*self.options).clone()
            },
            current_capacities: self.capacities.clone(),
            new_capacities: self.capacities.with_sizes(&sizes, flow_table_size),
            flow_tables: self.services.flow_tables(),
            program_names: loaded.map(|(name, _)| name.to_owned()).collect(),
        };
        let pin_dir = self.options.pin_dir.clone();
        dirs::discard_staged_maps(&pin_dir)?;
        let thread = thread::Builder::new().name("resize".to_owned());
        let thread = thread.spawn(|| plan.create_resized_maps_and_load_programs());
        self.map_resize_state.map_staging_thread = Some(MapStagingThread {
            thread: Some(thread.map_err(DatapathError::from_io_error(&pin_dir))?),
            pin_dir,
            resized_map_groups: sizes.into_keys().collect(),
        });
        Ok(())
    }

    /// Waits for the thread that creates and fills the resized maps, if there is one, and switches the
    /// programs to those maps. A failure is recorded for their groups.
    fn finish_resize(&mut self) {
        let Some(mut staging) = self.map_resize_state.map_staging_thread.take() else {
            return;
        };
        let Some(thread) = staging.thread.take() else {
            return;
        };
        let staged = thread.join().unwrap_or_else(|panic| resume_unwind(panic));
        self.map_resize_state.has_old_stages = true;
        let pause = match staged.and_then(|staged| self.switch_to_staged_maps(staged)) {
            Ok(pause) => pause,
            Err(error) => return self.record_failure(staging.resized_map_groups.clone(), &error),
        };
        self.map_resize_state
            .failures
            .forget(&staging.resized_map_groups);
        let names: Vec<_> = staging
            .resized_map_groups
            .iter()
            .map(|group| group.description())
            .collect();
        let pause = pause.map(|pause| format!("; new connections were paused for {pause:.1?}"));
        tracing::info!("resized {}{}", names.join(", "), pause.unwrap_or_default());
        heap::trim_heap();
    }

    /// Copies the last changes to the resized maps, commits them, and switches every link to the
    /// programs that use them (steps 2 to 5 in the module's documentation). Returns for how long the
    /// creation of connections was paused, or `None` if it was not.
    fn switch_to_staged_maps(&mut self, mut staged: StagedDatapath) -> Result<Option<Duration>> {
        let pin_dir = &self.options.pin_dir.clone();
        let links = links::list_links_and_load_programs(pin_dir, &mut staged.ebpf)?;
        let relays = staged.copies.flows.is_some().then(|| {
            self.map_resize_state.has_links_to_old_programs = true;
            RelaySelector::install_relays(pin_dir, &links, &mut self.links.ebpf, &mut staged.ebpf)
        });
        // A full flow table would cost more clients than the agent's death in the next milliseconds.
        let relays = relays.transpose().unwrap_or_else(|error| {
            tracing::warn!("{error}; the hooks change to the new flow table one after the other");
            None
        });
        let current_maps = self.current_maps.clone();
        let mut current_maps = current_maps.lock_for_replacement();
        let mut copies = staged.copies;
        copies.copy_all_changes(false)?;
        // Each pass leaves less for the next, which shortens the pause.
        copies.copy_flow_changes_except_timeout_refreshes()?;

        let paused_at = copies.flows.is_some().then(Instant::now);
        if paused_at.is_some() {
            self.services.maps.write_setting(
                Setting::InsertsPausedUntil,
                u64::from(self.services.maps.clock.read_tick()?) + MAX_PAUSE_TICKS,
            );
        }
        let committed = copies
            .complete_flow_copy()
            .and_then(|()| dirs::commit_staged_maps(pin_dir));
        let switched = committed.map(|()| {
            let selected = relays.map_or(Ok(()), RelaySelector::select_new_programs);
            links::switch_links_to_new_programs(pin_dir, &links, &mut staged.ebpf).and(selected)
        });
        self.services
            .maps
            .write_setting(Setting::InsertsPausedUntil, 0);
        let pause = paused_at.map(|paused_at| paused_at.elapsed());
        let switched = switched?;

        let merged = copies
            .copy_flow_changes_except_timeout_refreshes()
            .and_then(|_| {
                copies.copy_all_changes(true)?;
                thread::sleep(PROGRAM_RUN_GRACE_PERIOD);
                copies.copy_all_changes(true)
            });
        self.map_resize_state.has_links_to_old_programs = switched.is_err();
        current_maps.clone_from(&staged.maps);
        self.services
            .mirrored_maps
            .replace_map_handles(&staged.maps);
        self.services.maps = staged.maps;
        self.links.ebpf = staged.ebpf;
        self.capacities = staged.capacities;
        dirs::move_committed_maps(pin_dir)?;
        // The copy of an LRU map keeps each entry that has vanished meanwhile, because it cannot tell an
        // eviction from a removal.
        if let Some(image) = self.services.last_applied_map_contents() {
            self.services
                .restrict_affinities_to_backends(image, image)?;
        }
        switched.and(merged)?;
        relays::remove_relay_pins(pin_dir)?;
        old_stages::unpin_unused_tables(pin_dir, &self.links.ebpf).map(|_| pause)
    }
}
