//! Runs the ownership state machine on 2 to 7 nodes through seeded faults, with the real failure detector, the
//! election and the rules that end connections. `NARU_SIMULATION_SEEDS=FIRST-LAST` selects other seeds.

mod agent;
mod lan;
mod outages;

use std::{collections::BTreeSet, env, net::IpAddr, thread, time::Duration};

use fastrand::Rng;
use lb_group::ownership::{NetworkEvent, ProbeReplies};
use lb_model::AddressOwnerChange;

use self::{
    agent::{Config, FLOATING_IP, node_mac, node_name},
    lan::{FLOATING_LIFETIME, FOREIGN_MAC, Lan},
};

const DEFAULT_SEEDS: &str = "0-199";
/// Time after the last fault at which a wrong number of owners must be reported. The group may need 3 s to
/// settle. An owner then probes for two addresses every 3 s, so it finds a silent rival for its third after 6.6 s.
const REPORT_DEADLINE: Duration = Duration::from_secs(10);
/// Time after the faults have ended at which each address must have one owner. An address that a foreign
/// host has used is probed again only after five seconds.
const RECOVERY_DEADLINE: Duration = Duration::from_secs(6);

fn list_addresses(count: u8) -> BTreeSet<IpAddr> {
    (1..=count)
        .map(|number| [192, 0, 2, 10 + number].into())
        .collect()
}

/// Causes a random fault, or ends one, and returns its description.
fn cause_fault(lan: &mut Lan, addresses: &BTreeSet<IpAddr>) -> String {
    let node_count = lan.machines.len();
    let (node, other) = (lan.rng.usize(..node_count), lan.rng.usize(..node_count));
    let ip = *lan.rng.choice(addresses).unwrap();
    let machine = &mut lan.machines[node];
    let fault = match lan.rng.u8(..14) {
        0 => {
            machine.is_paused = !machine.is_paused || machine.is_frozen;
            "pause or resume"
        }
        1 => {
            machine.agent = None;
            "kill"
        }
        2 => {
            lan.power_off(node);
            "power off"
        }
        3 => {
            let is_restarting = lan.rng.bool();
            lan.begin_stopping_agent(node, is_restarting);
            lan.run_for(Duration::from_millis(200));
            lan.machines[node].agent = None;
            if is_restarting {
                "stop for a restart"
            } else {
                "stop"
            }
        }
        4 => {
            lan.start_agent(node);
            "restart"
        }
        5 => {
            (machine.side, lan.disturbed_at) = (!machine.side, lan.now);
            "change the side of the split"
        }
        6 => {
            machine.blocks_gossip = !machine.blocks_gossip;
            "block or unblock gossip"
        }
        7 => {
            machine.config.addresses.remove(&ip);
            "remove the address from the configuration"
        }
        8 => {
            machine.config.unavailable_node = Some(other);
            "mark the other node as unavailable"
        }
        9 => {
            lan.add_foreign_address(ip);
            "let a foreign host take the address"
        }
        10 => {
            lan.loss_percent = lan.rng.u8(5..60);
            "lose frames"
        }
        11 => {
            let is_frozen = !machine.is_frozen;
            lan.set_frozen(node, is_frozen);
            "freeze or thaw"
        }
        12 => {
            machine.config.cordoned_nodes.insert(node);
            "cordon"
        }
        _ => {
            (lan.max_delay, lan.disturbed_at) =
                (Duration::from_millis(lan.rng.u64(10..300)), lan.now);
            "delay and reorder frames"
        }
    };
    lan.step_agent(node);
    format!("{fault} (node {node}, other node {other}, {ip})")
}

/// Asserts that a status tells of each address for which two hosts or none answer.
fn assert_wrong_owners_are_reported(lan: &Lan, addresses: &BTreeSet<IpAddr>) {
    for (side, &ip) in [false, true]
        .into_iter()
        .flat_map(|side| addresses.iter().map(move |ip| (side, ip)))
    {
        let machines = lan.machines.iter().filter(|machine| {
            machine.side == side && !machine.is_paused && machine.config.addresses.contains(&ip)
        });
        let mut agents = machines
            .filter_map(|machine| machine.agent.as_ref())
            .peekable();
        let responders = lan.list_responders(side, ip);
        // Only periodic probes would find such a conflict, and RFC 5227 forbids them.
        let lacks_evidence = lan.machines.iter().enumerate().any(|(node, machine)| {
            machine.conflicts_without_evidence.contains(&ip)
                && responders == [node_mac(node), FOREIGN_MAC]
        });
        assert!(
            responders.len() == 1
                || lacks_evidence
                || agents.peek().is_none()
                || agents.any(|agent| agent.reports_address(ip, lan.now)),
            "{responders:?} answer for {ip}, and no status says so"
        );
    }
}

fn end_all_faults(lan: &mut Lan, config: &Config) {
    lan.foreign_addresses.clear();
    lan.disturbed_at = lan.now;
    for node in 0..lan.machines.len() {
        lan.set_frozen(node, false);
        let machine = &mut lan.machines[node];
        (machine.side, machine.blocks_gossip) = (false, false);
        machine.config = config.clone();
        match machine.agent {
            Some(_) => lan.step_agent(node),
            None => lan.start_agent(node),
        }
    }
}

/// Runs one seed. It prints the faults, which a failed test shows.
fn simulate_seed(seed: u64, log: &mut Vec<String>) {
    let mut rng = Rng::with_seed(seed);
    let config = Config {
        addresses: &list_addresses(2) | &[FLOATING_IP].into(),
        preferred_node: rng.bool().then_some(0),
        no_preempt: rng.u8(..4) == 0,
        ..Config::default()
    };
    let (node_count, addresses) = (rng.usize(2..=7), &config.addresses);
    let mut lan = Lan::new(rng, node_count, &config);
    let quiet_delay = lan.max_delay;
    log.push(format!("{node_count} nodes"));
    (0..node_count).for_each(|node| lan.start_agent(node));
    for _ in 0..lan.rng.usize(1..=6) {
        let pause = Duration::from_millis(*lan.rng.choice(&[0, 100, 700, 2500]).unwrap());
        lan.run_for(pause);
        log.push(format!(
            "after {pause:?}: {}",
            cause_fault(&mut lan, addresses)
        ));
    }
    lan.run_for(Duration::from_secs(1));
    if (lan.loss_percent, lan.max_delay) != (0, quiet_delay) {
        (lan.loss_percent, lan.max_delay, lan.disturbed_at) = (0, quiet_delay, lan.now);
    }
    lan.run_for(REPORT_DEADLINE);
    // Only the owner's agent watches for foreign hosts. Without one, the next owner reports them.
    let is_unwatched = lan
        .machines
        .iter()
        .any(|machine| machine.agent.is_none() && machine.claims.contains_key(&FLOATING_IP));
    if is_unwatched && lan.foreign_addresses.contains(&FLOATING_IP) {
        assert_wrong_owners_are_reported(&lan, &(addresses - &[FLOATING_IP].into()));
        lan.run_for(FLOATING_LIFETIME);
    }
    assert_wrong_owners_are_reported(&lan, addresses);
    end_all_faults(&mut lan, &config);
    lan.run_for(RECOVERY_DEADLINE);
    for &ip in addresses {
        let responders = lan.list_responders(false, ip);
        assert_eq!(
            responders.len(),
            1,
            "after the faults, {responders:?} answer for {ip}"
        );
        let mut agents = lan.machines.iter().flat_map(|machine| &machine.agent);
        assert!(
            !agents.any(|agent| agent.reports_address(ip, lan.now)),
            "after the faults, a status warns of {ip}"
        );
    }
}

/// Returns a description of the seed's faults if it fails.
fn find_failure(seed: u64, simulate: fn(u64, &mut Vec<String>)) -> Option<String> {
    let mut log = Vec::new();
    let run = std::panic::AssertUnwindSafe(|| simulate(seed, &mut log));
    let panic = std::panic::catch_unwind(run).err()?;
    Some(format!(
        "seed {seed}: {:?}\n  {}",
        panic.downcast_ref::<String>(),
        log.join("\n  ")
    ))
}

#[test]
fn each_address_gets_one_owner_after_the_faults_and_a_status_tells_until_then() {
    run_seeds(simulate_seed);
}

fn run_seeds(simulate: fn(u64, &mut Vec<String>)) {
    let seeds = env::var("NARU_SIMULATION_SEEDS").unwrap_or_else(|_| DEFAULT_SEEDS.to_owned());
    let (first, last) = seeds.split_once('-').unwrap_or((&seeds, &seeds));
    let seeds = first.parse::<u64>().unwrap()..=last.parse().unwrap();
    let thread_count = thread::available_parallelism().unwrap().get();
    let failures: Vec<String> = thread::scope(|scope| {
        let spawn = |offset| {
            let seeds = seeds.clone().skip(offset).step_by(thread_count);
            scope.spawn(move || {
                seeds
                    .filter_map(|seed| find_failure(seed, simulate))
                    .collect::<Vec<_>>()
            })
        };
        let threads: Vec<_> = (0..thread_count).map(spawn).collect();
        threads
            .into_iter()
            .flat_map(|thread| thread.join().unwrap())
            .collect()
    });
    assert!(
        failures.is_empty(),
        "{} seeds fail:\n{}",
        failures.len(),
        failures.join("\n")
    );
}

#[test]
fn connections_are_reset_once_after_a_power_loss_and_never_after_the_death_of_an_agent() {
    let config = Config {
        addresses: list_addresses(20),
        ..Config::default()
    };
    let mut lan = Lan::new(Rng::with_seed(0), 3, &config);
    (0..3).for_each(|node| lan.start_agent(node));
    lan.run_for(Duration::from_secs(3));
    (lan.machines[1].agent, lan.machines[2].agent) = (None, None);
    lan.machines[2].is_off = true;
    lan.run_for(Duration::from_secs(6));
    assert_eq!(lan.machines[0].reset_peers, [0; 0]);
    lan.run_for(Duration::from_secs(30));
    assert_eq!(lan.machines[0].reset_peers, [2]);
}

#[test]
fn a_new_service_runs_only_its_own_election() {
    let config = Config {
        addresses: list_addresses(50),
        ..Config::default()
    };
    let mut lan = Lan::new(Rng::with_seed(0), 3, &config);
    (0..3).for_each(|node| lan.start_agent(node));
    lan.run_for(Duration::from_secs(3));
    let machine = &mut lan.machines[0];
    let agent = machine.agent.as_mut().unwrap();
    assert_eq!(agent.step(&machine.config, lan.now).election_count, 0);
    machine.config.addresses = list_addresses(51);
    assert_eq!(agent.step(&machine.config, lan.now).election_count, 1);
    let peer = agent.member.view.members.get_mut("nuc1").unwrap();
    let peer = &mut std::sync::Arc::make_mut(&mut peer.state).vip_election_state;
    peer.announced_vips.pop_first().unwrap();
    assert_eq!(agent.step(&machine.config, lan.now).election_count, 1);
}

#[test]
fn the_owner_answers_foreign_announcements_at_most_once_in_ten_seconds() {
    let config = Config {
        addresses: list_addresses(1),
        ..Config::default()
    };
    let ip = *config.addresses.first().unwrap();
    let mut lan = Lan::new(Rng::with_seed(0), 2, &config);
    lan.start_agent(0);
    let mut is_defended_after = |seconds| {
        lan.run_for(Duration::from_secs(seconds));
        let agent = lan.machines[0].agent.as_mut().unwrap();
        agent
            .evidence
            .push(NetworkEvent::AddressUsed(ip, FOREIGN_MAC));
        let actions = agent.step(&config, lan.now);
        let is_defended = actions.addresses_to_announce_again.contains(&ip);
        lan.perform_actions(0, actions, &[]);
        is_defended
    };
    assert_eq!([5, 3, 30].map(&mut is_defended_after), [true, false, true]);
}

#[test]
fn a_node_that_releases_an_address_is_its_previous_owner_although_the_claim_comes_later() {
    let mut config = Config::default();
    let mut lan = Lan::new(Rng::with_seed(0), 2, &config);
    (0..2).for_each(|node| lan.start_agent(node));
    lan.run_for(Duration::from_secs(3));
    // The other node gets the Service later, and MetalLB's speaker answers there.
    config.addresses = list_addresses(1);
    let ip = *config.addresses.first().unwrap();
    config.unavailable_node = Some(1);
    let agent = lan.machines[0].agent.as_mut().unwrap();
    let speaker_replies = NetworkEvent::ProbeFinished(ProbeReplies {
        undecided_addresses: [].into(),
        responder_mac_by_address: [(ip, node_mac(1))].into(),
        node_name_and_address_by_mac: [].into(),
        may_have_agents_still_starting: false,
    });
    let speaker_stops = NetworkEvent::HostStopped(ip, AddressOwnerChange::Released);
    for (evidence, is_view_outdated) in [
        (None, false),
        (Some(speaker_replies), false),
        (Some(speaker_stops), true),
    ] {
        agent.evidence.extend(evidence);
        agent.is_view_outdated = is_view_outdated;
        agent.step(&config, lan.now);
        assert!(agent.ownership.announced_addresses().is_empty());
    }
    agent.is_view_outdated = false;
    agent.step(&config, lan.now);
    let previous_owners = Vec::from_iter(agent.ownership.list_previous_owners());
    assert_eq!(previous_owners, [(ip, &node_name(1))]);
}

#[test]
fn a_starting_node_gets_the_flow_entries_before_it_can_take_an_address() {
    let config = Config {
        addresses: list_addresses(1),
        ..Config::default()
    };
    let mut lan = Lan::new(Rng::with_seed(0), 2, &config);
    lan.start_agent(0);
    lan.run_for(Duration::from_secs(5));
    lan.start_agent(1);
    lan.run_for(Duration::from_millis(600));
    let owner = lan.machines[0].agent.as_ref().unwrap();
    assert!(
        owner.view.members[&node_name(1)]
            .state
            .vip_election_state
            .starting
    );
    let (_, history) = owner.ownership.list_owner_histories().next().unwrap();
    let mut recipients = history.list_flow_replication_targets(lan.now);
    assert!(recipients.any(|name| *name == node_name(1)));
}

#[test]
fn an_ipv4_address_moves_only_if_its_owner_alone_lacks_ipv6_for_five_seconds() {
    let config = Config {
        addresses: list_addresses(1),
        ..Config::default()
    };
    let mut lan = Lan::new(Rng::with_seed(0), 2, &config);
    (0..2).for_each(|node| lan.start_agent(node));
    lan.run_for(Duration::from_secs(3));
    let owner = usize::from(lan.machines[0].claims.is_empty());
    lan.gainers.clear();
    let steps = [
        (owner, true, 4),
        (1 - owner, true, 9),
        (1 - owner, false, 4),
        (owner, false, 9),
        (owner, true, 6),
    ];
    let move_counts = steps.map(|(node, lacks_ipv6, seconds)| {
        lan.machines[node].config.lacks_ipv6 = lacks_ipv6;
        lan.step_agent(node);
        lan.run_for(Duration::from_secs(seconds));
        lan.gainers.len()
    });
    assert_eq!(move_counts, [0, 0, 0, 0, 1]);
}

#[test]
fn a_restarted_owner_finds_the_foreign_host_that_has_its_floating_address_too() {
    let config = Config {
        addresses: [FLOATING_IP].into(),
        preferred_node: Some(0),
        ..Config::default()
    };
    let mut lan = Lan::new(Rng::with_seed(0), 2, &config);
    (0..2).for_each(|node| lan.start_agent(node));
    lan.run_for(Duration::from_secs(3));
    lan.add_foreign_address(FLOATING_IP);
    lan.run_for(Duration::from_secs(1));
    lan.start_agent(0);
    lan.run_for(REPORT_DEADLINE);
    assert_eq!(lan.list_responders(false, FLOATING_IP).len(), 2);
    assert_wrong_owners_are_reported(&lan, &config.addresses);
}

#[test]
fn three_owners_that_cannot_gossip_do_not_keep_each_other_from_yielding() {
    assert_eq!(find_failure(536, simulate_seed), None);
}

#[test]
fn two_members_with_different_files_do_not_take_turns_beside_a_node_that_cannot_gossip() {
    assert_eq!(find_failure(1349, simulate_seed), None);
}

#[test]
fn an_owner_finds_the_foreign_host_that_has_taken_its_address_beyond_a_split() {
    let config = Config {
        addresses: list_addresses(1),
        ..Config::default()
    };
    let ip = *config.addresses.first().unwrap();
    let mut lan = Lan::new(Rng::with_seed(0), 3, &config);
    // This node stays with the foreign host, and does not compete for the address.
    lan.machines[2].config.addresses.clear();
    (0..3).for_each(|node| lan.start_agent(node));
    lan.run_for(REPORT_DEADLINE);
    (lan.machines[0].side, lan.machines[1].side, lan.disturbed_at) = (true, true, lan.now);
    lan.add_foreign_address(ip);
    lan.run_for(REPORT_DEADLINE);
    (lan.machines[0].side, lan.machines[1].side, lan.disturbed_at) = (false, false, lan.now);
    lan.run_for(REPORT_DEADLINE);
    let mut agents = lan.machines.iter().flat_map(|machine| &machine.agent);
    assert!(agents.any(|agent| agent.reports_address(ip, lan.now)));
}

#[test]
fn a_first_agent_leaves_its_address_to_a_speaker_that_is_silent_for_two_seconds() {
    for (is_being_installed, has_speaker, expected) in [
        (true, true, vec![FOREIGN_MAC]),
        (true, false, vec![node_mac(0)]),
        (false, true, vec![node_mac(0), FOREIGN_MAC]),
    ] {
        let config = Config {
            addresses: list_addresses(1),
            is_being_installed,
            ..Config::default()
        };
        let ip = *config.addresses.first().unwrap();
        let mut lan = Lan::new(Rng::with_seed(0), 2, &config);
        lan.start_agent(0);
        lan.run_for(Duration::from_secs(3));
        lan.foreign_addresses.extend(has_speaker.then_some(ip));
        lan.run_for(Duration::from_secs(3));
        assert_eq!(lan.list_responders(false, ip), expected);
    }
}
