//! Models the avoidance of backends that refuse (docs/design/flows.md).

use std::{collections::BTreeMap, net::IpAddr};

use crate::wire::{TCP, Tuple};

/// The program counts these times in units of 2²³ ns.
const TIME_SHIFT: u32 = 23;
const HOLDS: [u64; 7] = [12, 24, 48, 96, 192, 384, 894];
const SECOND: u64 = 119;
const REFUSAL_MEMORY: u64 = 2026;
const RECOVERY_MEMORY: u64 = 476;

/// The refusals of all backends, and their consequences for the slot tables.
#[derive(Clone, Debug, Default)]
pub(crate) struct Avoidance {
    now: u64,
    refusals: BTreeMap<u32, Refusals>,
    tables: BTreeMap<u32, Table>,
}

#[derive(Clone, Copy, Debug)]
struct Refusals {
    last_time: u64,
    last_client: IpAddr,
    in_a_row: u32,
    /// Four steps double the hold.
    steps: usize,
    recoveries: usize,
    applies_to_all: bool,
}

#[derive(Clone, Copy, Debug, Default)]
struct Table {
    lifted_until: u64,
    outage_start: Option<u64>,
}

impl Refusals {
    fn hold(self) -> u64 {
        HOLDS[(self.steps / 4).min(HOLDS.len() - 1)]
    }

    fn keeps_refusing(self) -> bool {
        self.in_a_row >= [1, 1, 8, 64][self.recoveries.min(3)]
    }
}

impl Avoidance {
    pub(crate) fn set_time(&mut self, nanoseconds: u64) {
        self.now = nanoseconds >> TIME_SHIFT;
    }

    fn find_refusals(&self, backend: u32) -> Option<Refusals> {
        self.refusals.get(&backend).copied().filter(|refusals| {
            let memory = [REFUSAL_MEMORY, RECOVERY_MEMORY][usize::from(refusals.in_a_row == 0)];
            self.now < refusals.last_time + memory
        })
    }

    /// Returns whether `backend` keeps refusing `client`.
    pub(super) fn is_refusing(&self, backend: u32, client: IpAddr) -> bool {
        self.find_refusals(backend).is_some_and(|refusals| {
            refusals.keeps_refusing() && (refusals.applies_to_all || refusals.last_client == client)
        })
    }

    /// Returns whether a new flow of `client` skips `backend` in the table at `index`.
    pub(super) fn is_held(&self, index: u32, backend: u32, client: IpAddr) -> bool {
        if !self.is_refusing(backend, client) {
            return false;
        }
        let refusals = self.refusals[&backend];
        let mut hold = refusals.hold();
        if refusals.applies_to_all && refusals.last_client == client {
            hold += hold / 8;
        }
        let lifted_until = self
            .tables
            .get(&index)
            .map_or(0, |table| table.lifted_until);
        lifted_until < refusals.last_time && self.now < refusals.last_time + hold
    }

    /// Records that `backend` has accepted a flow, and returns whether that ends a series of refusals.
    pub(super) fn record_acceptance(&mut self, backend: u32) -> bool {
        let refusals = self.refusals.get_mut(&backend);
        let Some(refusals) = refusals.filter(|refusals| refusals.in_a_row > 0) else {
            return false;
        };
        (refusals.in_a_row, refusals.steps, refusals.applies_to_all) = (0, 0, false);
        refusals.recoveries += 1;
        true
    }

    /// Records that `backend` of the table at `index` has refused `flow`. With `is_hearsay`, only the client has told
    /// of it.
    pub(super) fn record_refusal(
        &mut self,
        index: u32,
        backend: u32,
        flow: &Tuple,
        is_hearsay: bool,
    ) {
        let before = self.find_refusals(backend).unwrap_or(Refusals {
            last_time: 0,
            last_client: flow.src,
            in_a_row: 0,
            steps: 0,
            recoveries: 0,
            applies_to_all: false,
        });
        if is_hearsay && before.applies_to_all {
            return;
        }
        let has_waited = self.now >= before.last_time + before.hold();
        let steps = match (before.keeps_refusing() && has_waited, flow.protocol) {
            (false, _) => 0,
            (true, TCP) => 1,
            (true, _) => 4,
        };
        let is_second_client = before.in_a_row > 0 && before.last_client != flow.src && !is_hearsay;
        let after = Refusals {
            last_time: self.now,
            last_client: flow.src,
            in_a_row: before.in_a_row + 1,
            steps: before.steps + steps,
            applies_to_all: before.applies_to_all || is_second_client,
            ..before
        };
        self.refusals.insert(backend, after);
        if after.keeps_refusing() && !before.keeps_refusing() {
            let table = self.tables.entry(index).or_default();
            table.lifted_until = table.lifted_until.max(self.now - HOLDS[0]);
        }
    }

    /// Records whether all backends of the table at `index` refuse, and returns whether they have for over a second.
    pub(super) fn record_search(&mut self, index: u32, do_all_refuse: bool) -> bool {
        let table = self.tables.entry(index).or_default();
        if !do_all_refuse {
            table.outage_start = None;
            return false;
        }
        if self.now > table.lifted_until + 2 * SECOND {
            table.outage_start = None;
        }
        table.lifted_until = self.now + SECOND;
        self.now > *table.outage_start.get_or_insert(self.now) + SECOND
    }
}
