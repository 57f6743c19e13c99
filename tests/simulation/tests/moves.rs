//! Connections and UDP flows survive the events that docs/promises.md says they do.

use naru_simulation::{Record, StopReason, Switch, note, now, random};

use crate::{
    group::{GOSSIP_PORT, Group, HEALTH_CHECK, Mode, VIP},
    traffic::{Traffic, is_young_during},
};

crate::list_tests! {
    clients_get_what_the_manual_promises: 24,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Event {
    AgentStopped,
    AgentKilled,
    AgentPaused,
    RollingRestart,
    DiskFull,
    GossipBlocked,
    CablePulled,
    OwnerCutOff,
    SwitchOutage,
    PoweredOff,
}

const EVENTS: [Event; 10] = [
    Event::AgentStopped,
    Event::AgentKilled,
    Event::AgentPaused,
    Event::RollingRestart,
    Event::DiskFull,
    Event::GossipBlocked,
    Event::CablePulled,
    Event::OwnerCutOff,
    Event::SwitchOutage,
    Event::PoweredOff,
];

fn clients_get_what_the_manual_promises() {
    let mut rng = random();
    let (event, mut group) = (
        EVENTS[naru_simulation::seed() as usize % EVENTS.len()],
        Group::new(rng.usize(2..=3)),
    );
    let mode = rng
        .choice([Mode::Nat, Mode::NatFromVip, Mode::Dsr, Mode::Direct])
        .unwrap();
    let mut fields = rng
        .choice([
            "algorithm: round-robin",
            "algorithm: maglev, maglev_slots: 1021",
        ])
        .unwrap()
        .to_owned();
    if rng.bool() {
        fields += &format!(", {HEALTH_CHECK}");
    }
    group
        .options
        .extend((rng.u8(..4) == 0).then(|| "--heartbeat-interval=10ms".to_owned()));
    note(format!(
        "{event:?} among {} nodes, {mode:?}, {fields}, {:?}",
        group.nodes.len(),
        group.options
    ));
    group.configure(&group.describe_services(mode, &fields));
    let owner = group.start(VIP);
    let mut traffic = Traffic::start(group.client);
    traffic.run_for_ms(rng.u64(2500..3500));
    let (start, duration_ms) = (now(), rng.u64(500..5000));
    match event {
        Event::AgentStopped => owner.signal_agent(StopReason::Shutdown),
        Event::AgentKilled => owner.kill_agent(),
        Event::AgentPaused => owner.set_agent_paused(true),
        Event::RollingRestart => {
            for &node in &group.nodes {
                node.stop_agent(StopReason::Restart);
                group.start_agent(node);
                traffic.run_for_ms(3000);
            }
        }
        Event::DiskFull => {
            group.nodes.iter().for_each(|node| node.set_disk_full(true));
            owner.stop_agent(StopReason::Restart);
            group.start_agent(owner);
        }
        Event::GossipBlocked => group
            .nodes
            .iter()
            .for_each(|node| node.set_port_blocked(GOSSIP_PORT, true)),
        Event::CablePulled => owner.set_unplugged(Switch::LAN, true),
        Event::OwnerCutOff => owner.set_side(1),
        Event::SwitchOutage => Switch::LAN.set_down(true),
        Event::PoweredOff => owner.power_off(),
    }
    traffic.run_for_ms(duration_ms);
    Switch::LAN.set_down(false);
    for &node in &group.nodes {
        node.repair();
        if !node.has_agent() {
            group.start_agent(node);
        }
    }
    traffic.run_for_ms(4000);

    let is_owner_lost = matches!(
        event,
        Event::CablePulled | Event::OwnerCutOff | Event::PoweredOff
    );
    let needs_owner =
        |record: &Record| mode == Mode::Nat || record.servers().contains(&owner.ip().octets()[3]);
    let has_lost_state = |record: &Record| {
        event == Event::PoweredOff && needs_owner(record) && record.started_at < start
    };
    traffic.assert_connections_work(|record| {
        !has_lost_state(record) && !(is_owner_lost && is_young_during(record, &(start..start)))
    });
    traffic.assert_udp_flows_stay(|record| !(is_owner_lost && needs_owner(record)));
}
