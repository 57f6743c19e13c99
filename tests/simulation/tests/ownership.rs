//! Each address gets one owner after any sequence of faults, and a status tells for as long as it has none or two.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::Ipv4Addr,
    time::Duration,
};

use fastrand::Rng;
use lb_api::Request;
use naru_simulation::{
    Host, StopReason, Switch, note, now, random, read_log, sleep_ms, wait_until,
};

use crate::group::{
    FLOATING_IP, GOSSIP_PORT, Group, Mode, NodeFields, VIP, describe_floating_address,
    list_complaints,
};

crate::list_tests! {
    each_address_gets_one_owner_after_the_faults_and_a_status_tells_until_then: 12,
    a_node_that_cannot_write_its_claim_names_the_address: 1,
}

/// The time after the last fault by which a wrong number of owners must be reported. The group may need 3 s to
/// settle. An owner then probes for two addresses every 3 s, so it finds a silent rival for its third after 6.6 s.
const REPORT_DEADLINE_MS: u64 = 10_000;
/// The time after the end of the faults by which each address must have one owner. An agent needs over a second to
/// start, and an address that a foreign host has used is probed again only after five.
const RECOVERY_DEADLINE_MS: u64 = 8000;
/// The time in which an owner probes for all its addresses.
const PROBE_ROUND_MS: u64 = 7000;
const FLOATING_LIFETIME_MS: u64 = 15_000;

/// The part of a node's configuration that can differ from the other nodes'.
#[derive(Clone, Default)]
struct Config {
    addresses: Vec<Ipv4Addr>,
    /// The fields of the Nodes, if the source is manifests.
    fields_by_node: BTreeMap<Host, NodeFields>,
}

struct Trial {
    group: Group,
    rng: Rng,
    /// Only a configuration file has floating addresses, and only manifests have Nodes.
    uses_manifests: bool,
    preferred_node: Option<Host>,
    addresses: Vec<Ipv4Addr>,
    config_by_node: BTreeMap<Host, Config>,
    foreign_host: Host,
    /// The addresses that the foreign host has taken while their owner could not hear it. Only periodic probes would
    /// find that, and RFC 5227 forbids them.
    conflicts_without_evidence: BTreeSet<Ipv4Addr>,
    is_lossy: bool,
}

impl Trial {
    fn new(mut rng: Rng) -> Self {
        let mut group = Group::new(*rng.choice(&[2, 2, 2, 3, 3, 3, 4, 7]).unwrap());
        group
            .options
            .extend((rng.u8(..4) == 0).then(|| "--no-preempt".to_owned()));
        let uses_manifests = rng.u8(..3) == 0;
        let mut addresses = vec![VIP, Switch::LAN.address(12)];
        addresses.extend((!uses_manifests).then_some(FLOATING_IP));
        Self {
            preferred_node: rng.bool().then_some(group.nodes[0]),
            foreign_host: Host::add("foreign", 99),
            config_by_node: BTreeMap::new(),
            conflicts_without_evidence: BTreeSet::new(),
            is_lossy: false,
            group,
            rng,
            uses_manifests,
            addresses,
        }
    }

    fn edit_config(&mut self, node: Host, edit: impl FnOnce(&mut Config)) {
        let config = self.config_by_node.entry(node).or_default();
        edit(config);
        if self.uses_manifests {
            let describe_node = |node| {
                config
                    .fields_by_node
                    .get(&node)
                    .copied()
                    .unwrap_or_default()
            };
            return self
                .group
                .write_manifests(node, &config.addresses, describe_node);
        }
        let (floating, vips): (Vec<Ipv4Addr>, Vec<_>) =
            config.addresses.iter().partition(|ip| **ip == FLOATING_IP);
        let services = vips.iter().map(|vip| {
            format!(
                "{{frontend: '{vip}:80', backends: ['{}:80']}},",
                self.group.servers[0].ip()
            )
        });
        let floating = floating
            .first()
            .map(|_| describe_floating_address(self.preferred_node));
        (self.group).configure_node(
            node,
            &format!(
                "services: [{}]\n{}",
                String::from_iter(services),
                floating.unwrap_or_default()
            ),
        );
    }

    /// Causes a random fault, or ends one.
    fn cause_fault(&mut self) {
        let [node, other] = [(); 2].map(|()| *self.rng.choice(&self.group.nodes).unwrap());
        let (ip, is_on) = (
            *self.rng.choice(&self.addresses).unwrap(),
            self.rng.u8(..4) != 0,
        );
        match self.rng.u8(..19) {
            0 => node.set_agent_paused(node.is_agent_running()),
            1 => node.kill_agent(),
            2 => node.power_off(),
            3 => node.signal_agent(if self.rng.bool() {
                StopReason::Restart
            } else {
                StopReason::Shutdown
            }),
            4 => self.group.start_agent(node),
            5 => node.set_side(1 - node.side()),
            6 => node.set_port_blocked(GOSSIP_PORT, is_on),
            7 => {
                note(format!("{}: remove {ip}", node.name()));
                self.edit_config(node, |config| config.addresses.retain(|other| *other != ip));
            }
            8 | 9 if !self.uses_manifests => note(format!(
                "{}: maintenance: {:?}",
                node.name(),
                node.request(&Request::Maintenance(true)).map(drop)
            )),
            8 => {
                note(format!(
                    "{}: the network of {} is unavailable",
                    node.name(),
                    other.name()
                ));
                self.edit_config(node, |config| {
                    config
                        .fields_by_node
                        .entry(other)
                        .or_default()
                        .is_network_unavailable = true;
                });
            }
            9 => {
                note(format!("{}: cordon", node.name()));
                self.edit_config(node, |config| {
                    config.fields_by_node.entry(node).or_default().is_cordoned = true;
                });
            }
            10 => {
                let owners = self
                    .group
                    .nodes
                    .iter()
                    .filter(|node| node.answers_for(ip) || node.is_frozen());
                if self.is_lossy
                    || owners
                        .into_iter()
                        .any(|owner| owner.side() != 0 || owner.is_frozen())
                {
                    self.conflicts_without_evidence.insert(ip);
                }
                self.foreign_host.set_extra_address(ip, true);
            }
            11 => {
                self.is_lossy = true;
                // The loss may hit the probes of a node that is about to take the foreign host's address.
                let is_free =
                    |ip: Ipv4Addr| !self.group.nodes.iter().any(|node| node.answers_for(ip));
                let foreign = self.addresses.iter().copied();
                let foreign =
                    foreign.filter(|ip| self.foreign_host.answers_for(*ip) && is_free(*ip));
                self.conflicts_without_evidence.extend(foreign);
                Switch::LAN.set_loss(self.rng.u8(5..60));
            }
            12 => node.set_frozen(!node.is_frozen()),
            13 => Switch::LAN.set_jitter(Duration::from_millis(self.rng.u64(10..300))),
            14 => node.set_disk_full(is_on),
            15 => node.set_failing_map_writes(self.rng.u8(10..=100)),
            16 => node.set_overload(Duration::from_millis(self.rng.u64(1..100))),
            17 => node.set_unplugged(Switch::LAN, is_on),
            _ => {
                node.kill_agent_at_bpf_call(Some(self.rng.u32(..800)));
                self.group.start_agent(node);
            }
        }
    }

    /// Ends the faults under which no deadline holds.
    fn end_disturbances(&self) {
        Switch::LAN.set_loss(0);
        Switch::LAN.set_jitter(Duration::ZERO);
        for node in &self.group.nodes {
            node.set_overload(Duration::ZERO);
            node.kill_agent_at_bpf_call(None);
        }
    }

    /// Ends all faults, and starts the agents that do not run.
    fn restore(&mut self) {
        self.addresses
            .iter()
            .for_each(|ip| self.foreign_host.set_extra_address(*ip, false));
        let sound = Config {
            addresses: self.addresses.clone(),
            ..Config::default()
        };
        for node in self.group.nodes.clone() {
            node.repair();
            self.edit_config(node, |config| config.clone_from(&sound));
            if !node.has_agent() {
                self.group.start_agent(node);
            }
        }
    }

    /// Asserts that a status tells of each of `addresses` for which two hosts or none answer.
    fn assert_wrong_owners_are_reported(&self, addresses: &[Ipv4Addr]) {
        let mut unreported = self.find_unreported_owners(addresses);
        if unreported
            .as_ref()
            .is_some_and(|(ip, _)| self.has_late_effect(*ip))
        {
            sleep_ms(PROBE_ROUND_MS);
            unreported = self.find_unreported_owners(addresses);
        }
        assert_eq!(unreported, None, "no status tells of these owners");
    }

    /// Returns whether a fault may have had its effect on `ip` only now: the address has just moved, or has
    /// expired on a host without an agent.
    fn has_late_effect(&self, ip: Ipv4Addr) -> bool {
        let (log, gain) = (read_log(), format!("gained {ip}:"));
        let last_gain = log.lines().rfind(|line| line.contains(&gain));
        let seconds = last_gain.and_then(|line| line.split_whitespace().next()?.parse().ok());
        let is_recent = |seconds| {
            now() < Duration::from_secs_f64(seconds) + Duration::from_millis(PROBE_ROUND_MS)
        };
        seconds.is_some_and(is_recent)
            || ip == FLOATING_IP && self.group.nodes.iter().any(|node| !node.is_agent_running())
    }

    /// Finds an address for which two hosts or none answer on one side of the LAN, and of which no status there tells.
    fn find_unreported_owners(&self, addresses: &[Ipv4Addr]) -> Option<(Ipv4Addr, Vec<String>)> {
        let mut cases = [0, 1]
            .into_iter()
            .flat_map(|side| addresses.iter().map(move |ip| (side, *ip)));
        cases.find_map(|(side, ip)| {
            let hosts = self.group.nodes.iter().chain([&self.foreign_host]).copied();
            let hosts =
                Vec::from_iter(hosts.filter(|host| host.side() == side && host.is_plugged_in()));
            let owners = Vec::from_iter(
                hosts
                    .iter()
                    .filter(|host| host.answers_for(ip))
                    .map(|host| host.name()),
            );
            let mut witnesses = hosts
                .iter()
                .filter(|host| {
                    host.is_agent_running() && self.config_by_node[host].addresses.contains(&ip)
                })
                .peekable();
            let is_sound = owners.len() == 1
                || owners.len() == 2 && self.conflicts_without_evidence.contains(&ip)
                || witnesses.peek().is_none()
                || witnesses.any(|node| !list_complaints(*node, ip).is_empty());
            (!is_sound).then_some((ip, owners))
        })
    }
}

fn each_address_gets_one_owner_after_the_faults_and_a_status_tells_until_then() {
    let mut trial = Trial::new(random());
    trial.restore();
    for _ in 0..trial.rng.usize(1..=6) {
        sleep_ms(*trial.rng.choice(&[0, 100, 700, 2500]).unwrap());
        trial.cause_fault();
    }
    sleep_ms(1000);
    trial.end_disturbances();
    sleep_ms(REPORT_DEADLINE_MS);
    // Only the owner's agent watches for foreign hosts. Without one, the next owner reports them.
    let is_unwatched = trial
        .group
        .list_owners(FLOATING_IP)
        .iter()
        .any(|node| !node.is_agent_running());
    if is_unwatched && trial.foreign_host.answers_for(FLOATING_IP) {
        trial.assert_wrong_owners_are_reported(&trial.addresses[..2]);
        sleep_ms(FLOATING_LIFETIME_MS);
    }
    trial.assert_wrong_owners_are_reported(&trial.addresses);
    trial.restore();
    // An agent that got its signal while it was paused stops only now.
    for node in trial
        .group
        .nodes
        .iter()
        .filter(|node| node.is_agent_stopping())
    {
        wait_until("the agent stops", 7000, || !node.has_agent());
        trial.group.start_agent(*node);
    }
    sleep_ms(RECOVERY_DEADLINE_MS / 2);
    for node in &trial.group.nodes {
        node.request(&Request::Maintenance(false)).unwrap();
    }
    sleep_ms(RECOVERY_DEADLINE_MS / 2);
    for &ip in &trial.addresses {
        let owners = trial.group.list_owners(ip);
        assert_eq!(
            owners.len(),
            1,
            "after the faults, {owners:?} answer for {ip}"
        );
        let complaints = Vec::from_iter(
            trial
                .group
                .nodes
                .iter()
                .flat_map(|node| list_complaints(*node, ip)),
        );
        assert!(
            complaints.is_empty(),
            "after the faults, a status says {complaints:?}"
        );
    }
}

fn a_node_that_cannot_write_its_claim_names_the_address() {
    let group = Group::new(2);
    group.configure(&group.describe_services(Mode::Nat, "algorithm: round-robin"));
    let owner = group.start(VIP);
    let successor = *group.nodes.iter().find(|node| **node != owner).unwrap();
    successor.set_failing_map_writes(100);
    owner.power_off();
    sleep_ms(REPORT_DEADLINE_MS);
    let complaints = list_complaints(successor, VIP);
    let names_address = |text: &String| text.contains(&format!("cannot answer for {VIP}"));
    assert!(complaints.iter().any(names_address), "{complaints:?}");
}
