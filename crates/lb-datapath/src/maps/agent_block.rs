//! The agent's view of the map `AGENT_BLOCK`, see [`lb_common::agent_block`].

use std::{mem::offset_of, path::Path};

use lb_common::{
    AgentBlock, BackendId, DryRunTrace, Setting, StackBypassEntry, Tuple,
    agent_block::REFUSING_SERVICES_LEN,
    attempt::{BackendAttemptSamples, SAMPLE_ROW_COUNT, SampleRowSummary},
    avoidance::Refusals,
    eviction::locate_port_hold,
    firewall::RefusedContainer,
    hook_probe::{HookProbeToken, MAX_PENDING_PROBES, PendingProbe, locate_probe},
    retry::BackendFailures,
};

use super::mmap_array::MmapArray;
use crate::error::Result;

const WORD_BYTES: usize = size_of::<u64>();

/// Returns the index of the first word of the element `index` in an array of `T` that starts at the byte `offset`.
const fn locate_element<T>(offset: usize, index: usize) -> usize {
    (offset + index * size_of::<T>()) / WORD_BYTES
}

/// The tables of [`AgentBlock`], mapped into memory.
pub(crate) struct AgentBlockHandle(MmapArray);

impl AgentBlockHandle {
    pub(crate) fn open_pinned(name: &'static str, pin: &Path) -> Result<Self> {
        MmapArray::open_pinned(name, pin).map(Self)
    }

    pub(crate) fn read_setting(&self, setting: Setting) -> u64 {
        self.0.get(locate_setting(setting))
    }

    pub(crate) fn write_setting(&self, setting: Setting, word: u64) {
        self.0.set(locate_setting(setting), word);
    }

    /// Returns the recent refusals of `backend`, for both kinds of flow.
    pub(crate) fn read_refusals(&self, backend: BackendId) -> [Refusals; 2] {
        let offset = offset_of!(AgentBlock, recent_failures.backends)
            + offset_of!(BackendFailures, refusals);
        let first = locate_element::<BackendFailures>(offset, backend.record_index());
        [first, first + 1].map(|word| Refusals(self.0.get(word)).filter_by_backend(backend))
    }

    /// Keeps new UDP flows off the port to which a backend sends `reply`, until `last_tick`.
    pub(crate) fn hold_port(&self, reply: &Tuple, last_tick: u32) {
        let offset =
            offset_of!(AgentBlock, port_holds) + locate_port_hold(reply) * size_of::<u32>();
        self.0.update(offset / WORD_BYTES, |word| {
            let mut bytes = word.to_ne_bytes();
            bytes[offset % WORD_BYTES..][..size_of::<u32>()]
                .copy_from_slice(&last_tick.to_ne_bytes());
            u64::from_ne_bytes(bytes)
        });
    }

    pub(crate) fn take_refusing_services(&self) -> Vec<u32> {
        let first = offset_of!(AgentBlock, refusing_services) / WORD_BYTES;
        let services = (first..first + REFUSING_SERVICES_LEN).filter_map(|word| {
            let service = self.0.get(word).checked_sub(1)?;
            self.0.set(word, 0);
            Some(service as u32)
        });
        services.collect()
    }

    pub(crate) fn take_refused_container(&self) -> Option<RefusedContainer> {
        let first = offset_of!(AgentBlock, refused_container) / WORD_BYTES;
        let sample = (self.0.get(first) != 0).then(|| self.0.read_value(first))?;
        self.0.set(first, 0);
        Some(sample)
    }

    pub(crate) fn read_sample_summaries(&self) -> [SampleRowSummary; SAMPLE_ROW_COUNT] {
        self.0
            .read_value(offset_of!(AgentBlock, sample_summaries) / WORD_BYTES)
    }

    pub(crate) fn read_sample_row(&self, row: usize) -> BackendAttemptSamples {
        let offset = offset_of!(AgentBlock, attempts);
        self.0
            .read_value(locate_element::<BackendAttemptSamples>(offset, row))
    }

    pub(crate) fn write_bypass_entry(&self, index: u32, words: [u64; 4]) {
        let offset = offset_of!(AgentBlock, bypass_entries);
        let first = locate_element::<StackBypassEntry>(offset, index as usize);
        for (index, word) in (first..).zip(words) {
            self.0.set(index, word);
        }
    }

    /// Returns the trace of the last dry run, and clears it for the next.
    pub(crate) fn take_trace(&self) -> DryRunTrace {
        let first = offset_of!(AgentBlock, trace) / WORD_BYTES;
        let trace = self.0.read_value(first);
        for index in (first..).take(size_of::<DryRunTrace>() / WORD_BYTES) {
            self.0.set(index, 0);
        }
        trace
    }

    /// Takes a free entry for a probe, and returns its token, which consists of `random` and the entry's index.
    pub(crate) fn register_probe(&self, random: u64) -> Option<HookProbeToken> {
        let count = MAX_PENDING_PROBES as u32;
        // Zeros mark a free entry.
        let (first, second) = (random as u32 / count * count, (random >> 32) as u32 | 1);
        let mut tokens = (0..count).map(|index| [first + index, second]);
        let token = tokens.find(|token| {
            let (token_word, _) = locate_probe_words(*token);
            self.0.compare_and_swap(token_word, 0, pack_token(*token))
        })?;
        let (_, seen_word) = locate_probe_words(token);
        self.0.set(seen_word, 0);
        Some(token)
    }

    /// Frees the entry of a probe, and returns its [`PendingProbe::seen`].
    pub(crate) fn remove_probe(&self, token: HookProbeToken) -> Option<u64> {
        let (token_word, seen_word) = locate_probe_words(token);
        let seen = self.0.get(seen_word);
        let was_pending = self.0.compare_and_swap(token_word, pack_token(token), 0);
        was_pending.then_some(seen)
    }
}

const fn locate_setting(setting: Setting) -> usize {
    locate_element::<u64>(offset_of!(AgentBlock, settings), setting as usize)
}

/// Returns the indices of the words `token` and `seen` of a [`PendingProbe`].
const fn locate_probe_words(token: HookProbeToken) -> (usize, usize) {
    let offset = offset_of!(AgentBlock, pending_probes);
    let first = locate_element::<PendingProbe>(offset, locate_probe(token) as usize);
    (first, first + offset_of!(PendingProbe, seen) / WORD_BYTES)
}

fn pack_token([first, second]: HookProbeToken) -> u64 {
    let ([a, b, c, d], [e, f, g, h]) = (first.to_ne_bytes(), second.to_ne_bytes());
    u64::from_ne_bytes([a, b, c, d, e, f, g, h])
}
