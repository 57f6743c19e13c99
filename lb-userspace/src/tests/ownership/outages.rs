//! Bounds the time for which one everyday event leaves an address without an owner, or with two.

use std::{collections::BTreeSet, net::IpAddr, time::Duration};

use fastrand::Rng;

use super::{
    agent::{Config, FLOATING_IP},
    lan::Lan,
    list_addresses, run_seeds,
};

const SAMPLE_INTERVAL_MS: u64 = 5;

#[derive(Clone, Copy, Debug)]
enum Event {
    PowerLoss,
    RollingRestart,
    KillAndRestart,
    DeathDuringRestart,
    Freeze,
    Split,
    Cordon,
}

/// Each event, with the longest time in milliseconds without an owner for a VIP and for a floating address, and the
/// longest with two.
const BOUNDS: [(Event, [u64; 2], u64); 7] = [
    (Event::PowerLoss, [210, 210], 0),
    (Event::RollingRestart, [10, 0], 0),
    (Event::KillAndRestart, [700, 0], 0),
    // The verdict on the stopped agent takes up to 0.8 s, and then its host is awaited for 3.15 s.
    (Event::DeathDuringRestart, [10, 4000], 0),
    (Event::Freeze, [700, 210], 500),
    (Event::Split, [700, 700], 1500),
    (Event::Cordon, [210, 210], 0),
];

/// A LAN, and what its clients have seen of one address.
struct Watch {
    lan: Lan,
    ip: IpAddr,
    seen: Observations,
}

#[derive(Debug, Default)]
struct Observations {
    unowned_ms: u64,
    doubly_owned_ms: u64,
    owners: BTreeSet<usize>,
    /// The owners whose stack would have reset the connections of another.
    resetting_owners: BTreeSet<usize>,
}

impl Watch {
    fn list_owners(&self) -> Vec<usize> {
        let responders = self.lan.list_responders(false, self.ip);
        responders.iter().map(|mac| mac.0[5].into()).collect()
    }

    fn run_for_ms(&mut self, range: std::ops::RangeInclusive<u64>) {
        for _ in 0..self.lan.rng.u64(range) / SAMPLE_INTERVAL_MS {
            self.lan.run_for(Duration::from_millis(SAMPLE_INTERVAL_MS));
            let (owners, seen) = (self.list_owners(), &mut self.seen);
            seen.unowned_ms += SAMPLE_INTERVAL_MS * u64::from(owners.is_empty());
            seen.doubly_owned_ms += SAMPLE_INTERVAL_MS * u64::from(owners.len() > 1);
            seen.resetting_owners.extend(
                owners.iter().filter(|node| {
                    self.lan.machines[**node].holds_resets_until < Some(self.lan.now)
                }),
            );
            seen.owners.extend(owners);
            seen.owners.append(&mut self.lan.gainers);
        }
    }

    fn stop_for_restart(&mut self, node: usize) {
        self.lan.begin_stopping_agent(node, true);
        self.run_for_ms(10..=50);
        self.lan.machines[node].agent = None;
        self.run_for_ms(100..=3000);
    }

    fn cause_event(&mut self, event: Event, owner: usize) {
        let nodes = 0..self.lan.machines.len();
        match event {
            Event::PowerLoss => self.lan.power_off(owner),
            Event::RollingRestart => {
                for node in nodes {
                    self.stop_for_restart(node);
                    self.lan.start_agent(node);
                    self.run_for_ms(1500..=2000);
                }
            }
            Event::KillAndRestart => {
                self.lan.machines[owner].agent = None;
                self.run_for_ms(500..=4000);
                self.lan.start_agent(owner);
            }
            Event::DeathDuringRestart => {
                self.stop_for_restart(owner);
                self.lan.power_off(owner);
            }
            Event::Freeze => {
                self.lan.set_frozen(owner, true);
                self.run_for_ms(100..=2000);
                self.lan.set_frozen(owner, false);
            }
            Event::Split => {
                (self.lan.machines[owner].side, self.lan.disturbed_at) = (true, self.lan.now);
                self.run_for_ms(1000..=5000);
                (self.lan.machines[owner].side, self.lan.disturbed_at) = (false, self.lan.now);
            }
            Event::Cordon => {
                for node in nodes.clone().cycle().skip(owner).take(nodes.len()) {
                    for viewer in nodes.clone() {
                        self.lan.machines[viewer].config.cordoned_nodes.insert(node);
                        self.lan.step_agent(viewer);
                        self.run_for_ms(50..=200);
                    }
                    assert!(
                        node != owner || self.list_owners() != [owner],
                        "cordoned node {owner} keeps the address"
                    );
                }
            }
        }
    }
}

fn simulate_event(seed: u64, log: &mut Vec<String>) {
    let mut rng = Rng::with_seed(seed);
    let (event, max_unowned_ms, max_doubly_owned_ms) = BOUNDS[seed as usize % BOUNDS.len()];
    let (node_count, is_floating) = (rng.usize(2..=4), rng.bool());
    let ip = match is_floating {
        true => FLOATING_IP,
        false => rng.choice(list_addresses(20)).unwrap(),
    };
    let preferred_node = (is_floating && rng.bool()).then(|| rng.usize(..node_count));
    let config = Config {
        addresses: [ip].into(),
        preferred_node,
        ..Config::default()
    };
    log.push(format!(
        "{event:?} of {ip} among {node_count} nodes that prefer {preferred_node:?}"
    ));
    let mut watch = Watch {
        lan: Lan::new(rng, node_count, &config),
        ip,
        seen: Observations::default(),
    };
    for node in 0..node_count {
        watch.lan.start_agent(node);
        watch.run_for_ms(0..=1000 / node_count as u64);
    }
    watch.run_for_ms(2500..=6000);
    let start = std::mem::take(&mut watch.seen);
    assert!(
        start.unowned_ms <= 2500
            && start.doubly_owned_ms == 0
            && preferred_node.is_none_or(|node| start.owners == [node].into()),
        "at the start: {start:?}"
    );

    let owner = watch.list_owners()[0];
    let owned_since = watch.lan.machines[owner].claims[&ip];
    watch.cause_event(event, owner);
    watch.run_for_ms(4000..=4000);
    let (seen, machine) = (&watch.seen, &watch.lan.machines[owner]);
    assert!(
        seen.unowned_ms <= max_unowned_ms[usize::from(is_floating)]
            && seen.doubly_owned_ms <= max_doubly_owned_ms,
        "{seen:?}"
    );
    let has_kept = machine.claims.get(&ip) == Some(&owned_since);
    if is_floating
        && matches!(
            event,
            Event::RollingRestart | Event::KillAndRestart | Event::Freeze
        )
    {
        assert!(
            has_kept && seen.resetting_owners == [owner].into(),
            "node {owner} loses connections: {seen:?}"
        );
    }
    if let Some(agent) = machine.agent.as_ref().filter(|_| has_kept) {
        let is_notified_again = !agent
            .ownership
            .collect_gain_counts(|gains| gains.outlasted)
            .is_empty();
        assert_eq!(
            is_notified_again,
            seen.owners.len() > 1,
            "--notify on node {owner}: {seen:?}"
        );
    }
}

#[test]
fn no_event_leaves_an_address_without_one_owner_for_longer_than_its_bound() {
    run_seeds(simulate_event);
}
