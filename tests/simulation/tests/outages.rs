//! Bounds the time for which one everyday event leaves an address without an owner, or with two.

use std::{
    collections::BTreeSet,
    net::{Ipv4Addr, SocketAddrV4},
    ops::RangeInclusive,
    time::Duration,
};

use fastrand::Rng;
use naru_simulation::{Client, Host, StopReason, Switch, note, random, sleep_ms};

use crate::group::{
    FLOATING_IP, GOSSIP_PORT, Group, NodeFields, PORT_ON_NODES, describe_floating_address,
};

crate::list_tests! {
    no_event_leaves_an_address_without_one_owner_for_longer_than_its_bound: 16,
}

const SAMPLE_INTERVAL_MS: u64 = 5;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Event {
    PowerLoss,
    RollingRestart,
    KillAndRestart,
    DeathDuringRestart,
    Freeze,
    Split,
    Cordon,
    BlockedGossip,
}

/// Each event, with the longest time in milliseconds without an owner for a VIP and for a floating address, and the
/// longest with two.
const BOUNDS: [(Event, [u64; 2], u64); 8] = [
    (Event::PowerLoss, [210, 210], 0),
    (Event::RollingRestart, [10, 0], 0),
    (Event::KillAndRestart, [700, 0], 0),
    // The verdict on the stopped agent takes up to 0.8 s, and then its host is awaited for 3.15 s.
    (Event::DeathDuringRestart, [10, 4000], 0),
    (Event::Freeze, [700, 210], 500),
    (Event::Split, [700, 700], 1500),
    (Event::Cordon, [210, 210], 0),
    (Event::BlockedGossip, [0, 0], 0),
];

/// A group, and what its clients have seen of one address.
struct Watch {
    group: Group,
    rng: Rng,
    ip: Ipv4Addr,
    seen: Observations,
}

#[derive(Debug, Default)]
struct Observations {
    unowned_ms: u64,
    doubly_owned_ms: u64,
    owners: BTreeSet<Host>,
}

impl Watch {
    fn list_owners(&self) -> Vec<Host> {
        let mut owners = self.group.list_owners(self.ip);
        owners.retain(|owner| owner.side() == 0);
        owners
    }

    fn sample(&mut self) {
        sleep_ms(SAMPLE_INTERVAL_MS);
        let (owners, seen) = (self.list_owners(), &mut self.seen);
        seen.unowned_ms += SAMPLE_INTERVAL_MS * u64::from(owners.is_empty());
        seen.doubly_owned_ms += SAMPLE_INTERVAL_MS * u64::from(owners.len() > 1);
        seen.owners.extend(owners);
    }

    fn watch_for_ms(&mut self, range: RangeInclusive<u64>) {
        (0..self.rng.u64(range) / SAMPLE_INTERVAL_MS).for_each(|_| self.sample());
    }

    fn stop_for_restart(&mut self, node: Host) {
        node.signal_agent(StopReason::Restart);
        while node.has_agent() {
            self.sample();
        }
        self.watch_for_ms(100..=3000);
    }

    fn cause_event(&mut self, event: Event, owner: Host) {
        let nodes = self.group.nodes.clone();
        match event {
            Event::PowerLoss => owner.power_off(),
            Event::RollingRestart => {
                for node in nodes {
                    self.stop_for_restart(node);
                    self.group.start_agent(node);
                    self.watch_for_ms(3000..=3500);
                }
            }
            Event::KillAndRestart => {
                owner.kill_agent();
                self.watch_for_ms(500..=4000);
                self.group.start_agent(owner);
            }
            Event::DeathDuringRestart => {
                self.stop_for_restart(owner);
                owner.power_off();
            }
            Event::Freeze => {
                owner.set_frozen(true);
                self.watch_for_ms(100..=2000);
                owner.set_frozen(false);
            }
            Event::Split => {
                owner.set_side(1);
                self.watch_for_ms(1000..=5000);
                owner.set_side(0);
            }
            Event::Cordon => self.cordon_all_nodes(owner),
            Event::BlockedGossip => {
                let node = self.rng.choice(nodes).unwrap();
                node.set_port_blocked(GOSSIP_PORT, true);
                self.watch_for_ms(1000..=5000);
            }
        }
    }

    /// Cordons one node after the other, beginning with the owner. Each node learns of that at another time.
    fn cordon_all_nodes(&mut self, owner: Host) {
        let (nodes, mut cordoned) = (self.group.nodes.clone(), BTreeSet::new());
        for &node in nodes
            .iter()
            .cycle()
            .skip_while(|node| **node != owner)
            .take(nodes.len())
        {
            cordoned.insert(node);
            for &viewer in &nodes {
                let describe_node = |node| NodeFields {
                    is_cordoned: cordoned.contains(&node),
                    ..NodeFields::default()
                };
                self.group
                    .write_manifests(viewer, &[self.ip], describe_node);
                self.watch_for_ms(150..=300);
            }
            assert!(
                node != owner || self.list_owners() != [owner],
                "the cordoned {owner:?} keeps the address"
            );
        }
    }
}

fn no_event_leaves_an_address_without_one_owner_for_longer_than_its_bound() {
    let mut rng = random();
    let (event, max_unowned_ms, max_doubly_owned_ms) =
        BOUNDS[naru_simulation::seed() as usize % BOUNDS.len()];
    let (group, is_floating) = (
        Group::new(rng.usize(2..=4)),
        event != Event::Cordon && rng.bool(),
    );
    let preferred = rng
        .choice(group.nodes.clone())
        .filter(|_| is_floating && rng.bool());
    let ip = if is_floating {
        FLOATING_IP
    } else {
        Switch::LAN.address(rng.u8(31..=50))
    };
    note(format!("{event:?} of {ip}, which prefers {preferred:?}"));
    let mut watch = Watch {
        group,
        rng,
        ip,
        seen: Observations::default(),
    };
    for node in watch.group.nodes.clone() {
        match is_floating {
            true => watch
                .group
                .configure_node(node, &describe_floating_address(preferred)),
            false => watch
                .group
                .write_manifests(node, &[ip], |_| NodeFields::default()),
        }
        watch.group.start_agent(node);
    }
    watch.watch_for_ms(4000..=7000);
    let start = std::mem::take(&mut watch.seen);
    assert!(
        start.unowned_ms <= 3500 && start.doubly_owned_ms == 0,
        "at the start: {start:?}"
    );
    let owner = watch.list_owners()[0];
    assert!(
        preferred.is_none_or(|preferred| owner == preferred),
        "{owner:?} has the address"
    );
    let open_connection = || {
        watch.group.client.open_connection(
            SocketAddrV4::new(ip, PORT_ON_NODES),
            Duration::from_millis(100),
        )
    };
    let connection: Option<Client> = is_floating.then(open_connection);
    watch.watch_for_ms(100..=200);
    watch.cause_event(event, owner);
    watch.watch_for_ms(4000..=4000);
    let seen = &watch.seen;
    assert!(
        seen.unowned_ms <= max_unowned_ms[usize::from(is_floating)]
            && seen.doubly_owned_ms <= max_doubly_owned_ms,
        "{event:?} of {ip}: {seen:?}"
    );
    if let Some(connection) = connection.filter(|_| {
        matches!(
            event,
            Event::RollingRestart | Event::KillAndRestart | Event::Freeze
        )
    }) {
        let record = connection.record();
        assert!(
            record.failure.is_none() && watch.list_owners() == [owner],
            "{event:?}: {owner:?} loses its connections: {seen:?}"
        );
    }
}
