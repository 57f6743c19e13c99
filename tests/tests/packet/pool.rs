//! A pool of loaded datapaths that tests reuse, one test at a time.
//!
//! The verifier processes 400,000 instructions to load a datapath, which takes seconds on an
//! emulated CPU. A program is therefore verified only when a test needs it. A test also returns its datapath to the pool, and all maps are cleared before
//! the next test uses it. The datapath of a failed test is discarded.

use std::{
    ops::{Deref, DerefMut},
    path::Path,
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicU32, Ordering},
    },
    thread,
    time::Duration,
};

use aya::maps::{Map, MapError, PerCpuArray, PerCpuValues};
use lb_common::{CpuState, Setting, config::REFUSALS_PER_SECOND};
use lb_datapath::{Datapath, FlowTables, MapGroup, Options};

use crate::common::{
    agent_block::MappedAgentBlock,
    clear_maps,
    program::{PinDir, START_TIME},
};

static IDLE_DATAPATHS: Mutex<Vec<LoadedDatapath>> = Mutex::new(Vec::new());

/// A loaded datapath with its options and its pin directory, which is removed on drop.
struct LoadedDatapath {
    datapath: Datapath,
    options: Options,
    pins: PinDir,
}

/// A datapath that one test has borrowed. Dropping it returns it to the pool, unless the test has
/// panicked.
pub(crate) struct PooledDatapath(Option<LoadedDatapath>);

/// Flow table size for most tests. It is small because the whole table is scanned for every test
/// packet.
pub(crate) const DEFAULT_MAX_FLOWS: u32 = 1 << 11;

/// Returns a datapath with empty maps and the given options. Reuses one from the pool if possible,
/// and otherwise loads a new one.
pub(crate) fn acquire_datapath(configure: impl FnOnce(&mut Options)) -> PooledDatapath {
    let mut options = Options {
        max_flows: DEFAULT_MAX_FLOWS,
        // Tests send SYNs without completing their handshakes.
        max_half_open_flow_growth_per_tick: 0,
        // Tests end the drain window explicitly.
        connection_drain_period: Duration::ZERO,
        simulated_start_time: Some(START_TIME),
        preloaded_programs: lb_datapath::PreloadedPrograms::None,
        ..Options::default()
    };
    configure(&mut options);
    let pool_key = |options: &Options| {
        (
            options.removed_backend_policy,
            options.max_flows,
            options.max_half_open_flow_growth_per_tick,
            options.has_fast_path,
            options.serves_internal_clients,
            options.preallocated_map_groups.clone(),
        )
    };
    let mut idle = IDLE_DATAPATHS
        .lock()
        .unwrap_or_else(PoisonError::into_inner);
    // The variants without the fast path run last, and the other datapaths then only take memory.
    idle.retain(|loaded| options.has_fast_path || !loaded.options.has_fast_path);
    let index = idle
        .iter()
        .position(|loaded| pool_key(&loaded.options) == pool_key(&options));
    let found = index.map(|index| idle.swap_remove(index));
    drop(idle);
    let loaded = match found {
        Some(mut loaded) => {
            loaded.reset();
            loaded
        }
        None => LoadedDatapath::new(options),
    };
    PooledDatapath(Some(loaded))
}

/// Unloads all pooled datapaths and removes their pins.
pub(crate) fn unload_all() {
    IDLE_DATAPATHS
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .clear();
}

// === impl LoadedDatapath ===

impl LoadedDatapath {
    fn new(options: Options) -> Self {
        static NEXT_ID: AtomicU32 = AtomicU32::new(0);
        // Create the cleanup guard first, because a failed load leaves its maps pinned.
        let pins = PinDir::new("packet", NEXT_ID.fetch_add(1, Ordering::Relaxed));
        let options = Options {
            pin_dir: pins.0.clone(),
            ..options
        };
        Self {
            datapath: Datapath::open(lb_object::COMPRESSED_OBJECT, options.clone()).unwrap(),
            options,
            pins,
        }
    }

    /// Resets the datapath to its freshly loaded state by clearing all maps.
    fn reset(&mut self) {
        for map in self.pins.list_maps() {
            clear_maps::clear_map(&map, self.options.max_half_open_flow_growth_per_tick != 0);
        }
        self.datapath.set_simulated_time(START_TIME);
        self.datapath.services.reset_cached_state().unwrap();
        assert_eq!(
            self.datapath.stats().verdict_counts().unwrap(),
            [],
            "verdict counters remain after the reset"
        );
        let (flows, _) = self
            .datapath
            .flows()
            .open_flow_reader()
            .list_flows(1)
            .unwrap();
        assert!(flows.is_empty(), "flows remain after the reset");
    }
}

// === impl PooledDatapath ===

impl PooledDatapath {
    /// Simulates an agent restart: closes the datapath, lets `modify` change the pinned maps or the
    /// options, and opens the datapath again.
    pub(crate) fn reopen_after(mut self, modify: impl FnOnce(&Path, &mut Options)) -> Self {
        let LoadedDatapath {
            datapath,
            mut options,
            pins,
        } = self.0.take().unwrap();
        drop(datapath);
        modify(&pins.maps_dir(), &mut options);
        Self(Some(LoadedDatapath {
            datapath: Datapath::open(lb_object::COMPRESSED_OBJECT, options.clone()).unwrap(),
            options,
            pins,
        }))
    }

    fn loaded_datapath(&self) -> &LoadedDatapath {
        self.0.as_ref().unwrap()
    }

    pub(crate) fn pins(&self) -> &PinDir {
        &self.loaded_datapath().pins
    }

    /// Opens the pinned flow tables.
    pub(crate) fn open_flow_tables(&self) -> FlowTables {
        FlowTables::open(&self.pins().0).unwrap()
    }

    /// Opens the pinned map called `name`.
    pub(crate) fn open_map<M: TryFrom<Map, Error = MapError>>(&self, name: &str) -> M {
        self.pins().open_map(name)
    }

    /// Opens the map called `name` among those that each agent creates anew.
    pub(crate) fn open_agent_map<M: TryFrom<Map, Error = MapError>>(&self, name: &str) -> M {
        self.pins().open_agent_map(name)
    }

    pub(crate) fn write_setting(&self, setting: Setting, word: u64) {
        MappedAgentBlock::open(self.pins()).words_mut()[setting as usize] = word;
    }

    /// Returns the name and a hash of the contents of each map.
    pub(crate) fn snapshot_maps(&self) -> Vec<(String, u64)> {
        let maps = self.pins().list_maps().into_iter();
        maps.map(|map| {
            (
                map.name_as_str().unwrap().to_owned(),
                clear_maps::hash_map_contents(&map),
            )
        })
        .collect()
    }

    /// Sets each CPU's rate limiter so that only `remaining` more refusals may be sent in the
    /// second of the latest refusal. Slow machines would never reach the limit otherwise.
    pub(crate) fn set_remaining_refusals(&self, remaining: u32) {
        let mut map: PerCpuArray<_, CpuState> = self.open_agent_map("CPU_STATE");
        let mut cpus = map.get(&0, 0).unwrap().to_vec();
        let second = cpus
            .iter()
            .map(|cpu| cpu.rst_and_icmp_rate_limiters[0] >> 32)
            .max()
            .unwrap();
        for cpu in &mut cpus {
            cpu.rst_and_icmp_rate_limiters[0] =
                second << 32 | u64::from(REFUSALS_PER_SECOND - remaining);
        }
        map.set(0, PerCpuValues::try_from(cpus).unwrap(), 0)
            .unwrap();
    }
}

impl Deref for PooledDatapath {
    type Target = Datapath;

    fn deref(&self) -> &Datapath {
        &self.loaded_datapath().datapath
    }
}

impl DerefMut for PooledDatapath {
    fn deref_mut(&mut self) -> &mut Datapath {
        &mut self.0.as_mut().unwrap().datapath
    }
}

impl Drop for PooledDatapath {
    fn drop(&mut self) {
        if let Some(loaded) = self.0.take()
            && !thread::panicking()
            // A test that needs the largest maps scatters entries where `clear_maps` does not look.
            && !loaded.options.preallocated_map_groups.contains(&MapGroup::Services)
        {
            let mut idle = IDLE_DATAPATHS
                .lock()
                .unwrap_or_else(PoisonError::into_inner);
            idle.push(loaded);
        }
    }
}
