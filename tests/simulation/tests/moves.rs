//! Connections and UDP flows survive the events that docs/dev/promises.md says they do.

use std::{net::SocketAddrV4, time::Duration};

use naru_simulation::{Record, StopReason, Switch, note, now, random, sleep_ms, wait_until};

use crate::{
    group::{
        DNS, FLOATING_IP, GOSSIP_PORT, Group, HEALTH_CHECK, Mode, PORT_ON_NODES, VIP,
        describe_floating_address,
    },
    traffic::{Traffic, is_young_during},
};

crate::list_tests! {
    clients_get_what_the_manual_promises: 24,
    a_guest_finds_the_floating_address_that_has_left_its_host_during_an_outage: 2,
    a_connection_whose_syn_ack_is_lost_before_a_move_is_not_answered_twice: 4,
    udp_flows_without_visible_replies_stay_when_the_only_other_node_returns: 3,
    a_few_lost_and_late_packets_move_no_address: 2,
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

const MODES: [Mode; 4] = [Mode::Nat, Mode::NatFromVip, Mode::Dsr, Mode::Direct];

/// The time after an outage or a partition in which a node may not have heard the others.
const REUNION_TIME: Duration = Duration::from_millis(300);

fn clients_get_what_the_manual_promises() {
    let mut rng = random();
    let (event, mut group) = (
        EVENTS[naru_simulation::seed() as usize % EVENTS.len()],
        Group::new(rng.usize(2..=3)),
    );
    let mode = rng.choice(MODES).unwrap();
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
    let mut run_traffic_for_ms = |milliseconds| match event {
        Event::GossipBlocked => traffic.run_and_check_for_ms(milliseconds, || {
            assert_eq!(group.list_owners(VIP), [owner], "the address moves");
        }),
        _ => traffic.run_for_ms(milliseconds),
    };
    run_traffic_for_ms(duration_ms);
    let end = now();
    Switch::LAN.set_down(false);
    for &node in &group.nodes {
        node.repair();
        if !node.has_agent() {
            group.start_agent(node);
        }
    }
    run_traffic_for_ms(4000);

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
    // The known failure: a datagram reaches a node that has not heard the others again.
    let moves_before_reunion = |record: &Record| {
        let answers = record.answers.iter();
        let moved =
            Vec::from_iter(answers.filter(|answer| answer.server != record.answers[0].server));
        // A single datagram of that time may have waited for ARP.
        let delay = Duration::from_secs((moved.len() == 1).into());
        matches!(event, Event::SwitchOutage | Event::OwnerCutOff)
            && moved
                .first()
                .is_some_and(|answer| answer.time < end + REUNION_TIME + delay)
    };
    traffic.assert_udp_flows_stay(|record| {
        !(is_owner_lost && needs_owner(record) || moves_before_reunion(record))
    });
}

fn a_guest_finds_the_floating_address_that_has_left_its_host_during_an_outage() {
    let mut group = Group::new(2);
    group.add_heartbeat_cable();
    group.configure(&describe_floating_address(None));
    let (owner, guest) = (group.start(FLOATING_IP), group.client);
    let server = SocketAddrV4::new(FLOATING_IP, PORT_ON_NODES);
    // The owner learns the neighbours by whose silence it will notice the outage.
    for host in group.servers.into_iter().chain([guest]) {
        host.open_connection(server, Duration::from_secs(60));
    }
    sleep_ms(random().u64(1000..2000));
    // The packets of a guest do not count as a sign of life of its host's uplink, so it gets a side of its own.
    owner.set_side(1);
    guest.set_side(2);
    wait_until("the address moves", 8000, || {
        !owner.answers_for(FLOATING_IP)
    });
    // The new owner repeats its first announcement for a few seconds.
    sleep_ms(6000);
    [owner, guest].iter().for_each(|host| host.set_side(0));
    let flow = guest.open_udp_flow(server, Duration::from_millis(100));
    wait_until("the guest is served", 4500, || {
        !flow.record().answers.is_empty()
    });
}

/// The client repeats its SYN in the same moment as the server its SYN-ACK, so either answer may arrive first.
fn a_connection_whose_syn_ack_is_lost_before_a_move_is_not_answered_twice() {
    let group = Group::new(2);
    let mode = MODES[naru_simulation::seed() as usize % MODES.len()];
    group.configure(&group.describe_services(mode, "algorithm: round-robin"));
    let owner = group.start(VIP);
    let mut traffic = Traffic::start(group.client);
    traffic.run_for_ms(1000);
    Switch::LAN.set_jitter(Duration::from_millis(5));
    for _ in 0..60 {
        traffic.open_connection();
    }
    sleep_ms(6);
    group.client.set_side(1);
    sleep_ms(50);
    group.client.set_side(0);
    owner.stop_agent(StopReason::Shutdown);
    traffic.assert_connections_work(|_| true);
}

/// The survivor replicates to nobody meanwhile, and the other node takes its address back within a second.
fn udp_flows_without_visible_replies_stay_when_the_only_other_node_returns() {
    let group = Group::new(2);
    group.configure(&group.describe_services(Mode::Direct, "algorithm: round-robin"));
    let owner = group.start(VIP);
    let flows = [(); 12].map(|()| {
        sleep_ms(70);
        group.client.open_udp_flow(DNS, Duration::from_millis(900))
    });
    sleep_ms(5000);
    owner.power_off();
    sleep_ms(random().u64(1000..3000));
    owner.repair();
    group.start_agent(owner);
    wait_until("the address returns", 8000, || owner.answers_for(VIP));
    sleep_ms(2000);
    for record in flows.map(|flow| flow.record()) {
        assert!(record.servers().len() == 1, "a UDP flow moves: {record}");
    }
}

fn a_few_lost_and_late_packets_move_no_address() {
    let (mut rng, group) = (
        random(),
        Group::new(2 + naru_simulation::seed() as usize % 2),
    );
    group.configure(&group.describe_services(Mode::Dsr, "algorithm: round-robin"));
    let owner = group.start(VIP);
    sleep_ms(1000);
    Switch::LAN.set_loss(rng.u8(1..=5));
    Switch::LAN.set_jitter(Duration::from_millis(rng.u64(1..=20)));
    for _ in 0..400 {
        sleep_ms(10);
        assert_eq!(group.list_owners(VIP), [owner], "the address moves");
    }
}
