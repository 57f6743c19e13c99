//! The one set of map handles that all threads of the agent use, and that a resize replaces.

use std::{
    ops::Deref,
    path::PathBuf,
    sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard, TryLockError},
    time::Duration,
};

use lb_common::{
    FlowState, Protocol, Setting,
    eviction::{ANSWER_WAIT_TICKS, awaits_answer},
};

use super::{
    clock::Clock,
    flow_tables::{FlowTables, StoredFlow},
    spec::MapSpec,
    table::Maps,
};
use crate::error::Result;

/// The handles to all maps of one loaded object. A clone is cheap, and keeps the maps' memory in use.
#[derive(Clone)]
pub(crate) struct MapSet {
    maps: Arc<Maps>,
    pub(crate) flow_tables: Arc<FlowTables>,
    pub(crate) clock: Clock,
}

/// The handles to the BPF maps that the attached programs use. Threads share them behind a lock, because
/// a resize replaces the maps.
#[derive(Clone)]
pub(crate) struct CurrentMaps(Arc<RwLock<MapSet>>);

impl MapSet {
    /// Opens each map at the path that `find_pin` returns for it.
    pub(crate) fn open(
        is_time_simulated: bool,
        find_pin: impl Fn(&MapSpec) -> PathBuf,
    ) -> Result<Self> {
        let maps = Arc::new(Maps::open(&find_pin)?);
        Ok(Self {
            flow_tables: Arc::new(FlowTables::open_pins(&find_pin)?),
            clock: if is_time_simulated {
                Clock::Simulated(Arc::clone(&maps.agent_block))
            } else {
                Clock::Kernel
            },
            maps,
        })
    }

    /// Sets the clock of a datapath whose time is simulated.
    pub(crate) fn set_simulated_time(&self, time: Duration) {
        self.write_setting(Setting::SimulatedTime, time.as_nanos() as u64);
    }

    /// Removes a flow unless its entry has changed since it was read, and returns whether it did. If an answer to the
    /// flow may still arrive after tick `now`, no other client gets its SNAT port meanwhile.
    pub(crate) fn remove_flow(&self, stored: &StoredFlow, now: u32) -> bool {
        let (state, idle_ticks) = (stored.flow.state, stored.flow.idle_ticks(now, false));
        if let Some(reply) = &stored.reply_tuple
            && reply.protocol == Protocol::Udp as u8
            && state.contains(FlowState::NAT)
            && awaits_answer(state, idle_ticks, true)
        {
            self.agent_block
                .hold_port(reply, now.wrapping_add(ANSWER_WAIT_TICKS));
        }
        self.flow_tables.remove(stored)
    }

    /// Returns whether `self` and `other` are clones of the same set of map handles.
    pub(crate) fn has_same_handles_as(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.maps, &other.maps)
    }
}

impl Deref for MapSet {
    type Target = Maps;

    fn deref(&self) -> &Maps {
        &self.maps
    }
}

impl CurrentMaps {
    pub(crate) fn new(maps: MapSet) -> Self {
        Self(Arc::new(RwLock::new(maps)))
    }

    /// Takes a read lock and returns the current maps. No resize replaces them until the guard is
    /// dropped, so no write to them is lost.
    pub(crate) fn prevent_replacement(&self) -> RwLockReadGuard<'_, MapSet> {
        self.0.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes the write lock for a resize. It waits until no other thread uses the maps, and blocks
    /// those threads until the guard is dropped.
    pub(crate) fn lock_for_replacement(&self) -> RwLockWriteGuard<'_, MapSet> {
        self.0.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns whether another thread uses the maps at this moment.
    pub(crate) fn is_locked_by_another_thread(&self) -> bool {
        matches!(self.0.try_write(), Err(TryLockError::WouldBlock))
    }
}
