//! A simulated LAN: the nodes' kernels, the gossip between their agents, and ARP.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::{Duration, Instant},
};

use fastrand::Rng;
use lb_gossip::simulated::Datagram;
use lb_group::ownership::{Actions, ConflictProbe, NetworkEvent, ProbeReplies};
use lb_model::{AddressOwnerChange, Mac, timers::HOST_RESET_HOLD};

use super::agent::{Agent, Config, FLOATING_IP, node_address, node_mac, node_name};

const PROBE_DURATION: Duration = Duration::from_millis(300);
const POLL_DURATION: Duration = Duration::from_millis(400);
/// The time after which an agent has handled the ARP frame of another host: at its next tick.
const ARP_NOTICE_DELAY: Duration = Duration::from_secs(1);
/// The time for which the owner of an address must have answered before its loss to a node that hears
/// nobody is that node's fault.
const SETTLED_AFTER: Duration = Duration::from_secs(2);
/// The delay of frames above which a kernel's answer can miss the verdict, as a lost one does.
const LONGEST_TIMELY_DELAY: Duration = Duration::from_millis(25);
/// The time for which a probe or a poll waits for a host whose agent starts.
const RESTART_TIMEOUT: Duration = Duration::from_millis(3150);
pub(super) const FLOATING_LIFETIME: Duration = Duration::from_secs(15);
const TICK: Duration = Duration::from_secs(1);
/// The number of the last eight ticks in which a node must have been unreachable before its connections
/// are reset. The rules wait 7 s, and a tick can miss a part of an outage at either end.
const MIN_UNREACHABLE_TICKS: u32 = 6;
pub(super) const FOREIGN_MAC: Mac = Mac([2, 0, 0, 0, 1, 0]);

#[derive(Default)]
pub(super) struct Machine {
    pub(super) agent: Option<Agent>,
    pub(super) config: Config,
    pub(super) is_off: bool,
    pub(super) is_paused: bool,
    /// Whether the kernel is paused too.
    pub(super) is_frozen: bool,
    /// The side of the split LAN that the machine is on.
    pub(super) side: bool,
    pub(super) blocks_gossip: bool,
    /// The addresses in the kernel's map or on an interface, each with the time since which it is there.
    pub(super) claims: BTreeMap<IpAddr, Instant>,
    lease_ends_at: Option<Instant>,
    /// The claims that outlast the lease, until another host probes for them or announces them.
    sole_claims: BTreeSet<IpAddr>,
    floating_address_expires_at: Option<Instant>,
    /// The claims that the foreign host has taken beyond a split, until a returning node shows the end of a split.
    pub(super) conflicts_without_evidence: BTreeSet<IpAddr>,
    pub(super) holds_resets_until: Option<Instant>,
    address_of_busy_host: Option<IpAddr>,
    silence_of_busy_host: Duration,
    polls: BTreeMap<IpAddr, Mac>,
    generation: u64,
    next_round_at: Option<Instant>,
    next_step_at: Option<Instant>,
    /// For each peer, one bit for each of the last ticks in which its kernel may not have been reachable.
    outages_by_peer: BTreeMap<usize, u8>,
    /// The peers whose connections this machine has reset.
    pub(super) reset_peers: Vec<usize>,
}

enum Event {
    /// A probe or a poll has waited for a restarting host for as long as it may.
    Overdue(Box<Self>),
    Datagram(usize, Datagram),
    KernelAnswer(usize),
    ProbeEnds(ConflictProbe),
    PollEnds(IpAddr, Mac),
    Arp(IpAddr, Mac),
}

pub(super) struct Lan {
    pub(super) rng: Rng,
    pub(super) now: Instant,
    pub(super) machines: Vec<Machine>,
    /// The addresses of a host outside the group. It is on the side `false`.
    pub(super) foreign_addresses: BTreeSet<IpAddr>,
    /// The machines that have begun to answer for an address, however briefly.
    pub(super) gainers: BTreeSet<usize>,
    pub(super) loss_percent: u8,
    pub(super) max_delay: Duration,
    /// The last time at which the LAN lost frames, or was split or joined.
    pub(super) disturbed_at: Instant,
    /// The events by time and number, each with its machine and that machine's generation.
    events: BTreeMap<(Instant, u64), (usize, u64, Event)>,
    event_count: u64,
    next_tick_at: Instant,
}

impl Lan {
    pub(super) fn new(rng: Rng, node_count: usize, config: &Config) -> Self {
        let (now, new_machine) = (Instant::now(), |_| Machine {
            config: config.clone(),
            ..Machine::default()
        });
        Self {
            rng,
            now,
            machines: (0..node_count).map(new_machine).collect(),
            foreign_addresses: BTreeSet::new(),
            gainers: BTreeSet::new(),
            loss_percent: 0,
            max_delay: Duration::from_micros(200),
            disturbed_at: now,
            events: BTreeMap::new(),
            event_count: 0,
            next_tick_at: now,
        }
    }

    pub(super) fn start_agent(&mut self, node: usize) {
        let position = (node, self.machines.len());
        let machine = &mut self.machines[node];
        (machine.is_off, machine.is_paused, machine.is_frozen) = (false, false, false);
        machine.generation += 1;
        let inherited = machine.claims.keys().copied().collect();
        machine.agent = Some(Agent::start(
            position,
            (&machine.config, machine.generation),
            &inherited,
            self.now,
        ));
        machine.polls.clear();
        self.step_agent(node);
    }

    /// Lets an agent hand its addresses over. Before a restart, it keeps the floating one.
    pub(super) fn begin_stopping_agent(&mut self, node: usize, is_restarting: bool) {
        if let Some(agent) = &mut self.machines[node].agent {
            (agent.is_leaving, agent.is_restarting) = (true, is_restarting);
        }
        self.step_agent(node);
    }

    pub(super) fn power_off(&mut self, node: usize) {
        let machine = &mut self.machines[node];
        (machine.agent, machine.is_off) = (None, true);
        machine.claims.clear();
    }

    pub(super) fn set_frozen(&mut self, node: usize, is_frozen: bool) {
        let machine = &mut self.machines[node];
        (machine.is_paused, machine.is_frozen, self.disturbed_at) =
            (is_frozen, is_frozen, self.now);
    }

    fn end_sole_claims(&mut self, side: bool, ip: IpAddr) {
        for machine in &mut self.machines {
            if machine.side == side && !machine.is_frozen && machine.lease_ends_at <= Some(self.now)
            {
                machine.sole_claims.remove(&ip);
            }
        }
    }

    /// Lets the foreign host take an address, and announce it.
    pub(super) fn add_foreign_address(&mut self, ip: IpAddr) {
        self.foreign_addresses.insert(ip);
        for machine in &mut self.machines {
            match machine.side && machine.claims.contains_key(&ip) {
                true => machine.conflicts_without_evidence.insert(ip),
                false => machine.conflicts_without_evidence.remove(&ip),
            };
        }
        self.broadcast_arp(false, ip, FOREIGN_MAC);
    }

    /// Returns the hosts on one side of the LAN that answer ARP for an address.
    pub(super) fn list_responders(&self, side: bool, ip: IpAddr) -> Vec<Mac> {
        let machines = self.machines.iter().enumerate();
        let nodes = machines.filter(|(_, machine)| {
            machine.side == side
                && !machine.is_frozen
                && (machine.lease_ends_at > Some(self.now)
                    || ip == FLOATING_IP
                    || machine.sole_claims.contains(&ip))
                && machine.claims.contains_key(&ip)
        });
        let foreign = (!side && self.foreign_addresses.contains(&ip)).then_some(FOREIGN_MAC);
        nodes
            .map(|(node, _)| node_mac(node))
            .chain(foreign)
            .collect()
    }

    pub(super) fn run_for(&mut self, duration: Duration) {
        let end = self.now + duration;
        while self.next_tick_at <= end {
            self.run_until(self.next_tick_at);
            (0..self.machines.len()).for_each(|node| self.run_tick(node));
            self.next_tick_at += TICK;
        }
        self.run_until(end);
    }

    /// Lets an agent end connections, and asserts that it resets none whose node has been reachable.
    fn run_tick(&mut self, node: usize) {
        for peer in 0..self.machines.len() {
            let is_unreachable = self.is_lossy()
                || self.machines[peer].is_off
                || self.machines[peer].is_frozen
                || self.machines[node].is_frozen
                || self.machines[peer].side != self.machines[node].side;
            let outages = self.machines[node].outages_by_peer.entry(peer).or_default();
            *outages = *outages << 1 | u8::from(is_unreachable);
        }
        let machine = &mut self.machines[node];
        let Some(agent) = machine.agent.as_mut().filter(|_| !machine.is_paused) else {
            if machine.floating_address_expires_at < Some(self.now) {
                machine.claims.remove(&FLOATING_IP);
            }
            return;
        };
        machine.floating_address_expires_at = Some(self.now + FLOATING_LIFETIME);
        let has_standing_changed = agent.standings.record_tick(true);
        for name in agent.end_dead_connections(self.now) {
            let mut peers = machine.outages_by_peer.iter();
            let (&peer, outages) = peers.find(|(peer, _)| node_name(**peer) == name).unwrap();
            assert!(
                outages.count_ones() >= MIN_UNREACHABLE_TICKS,
                "node {node} resets the connections of node {peer}, whose outages are {outages:08b}"
            );
            machine.reset_peers.push(peer);
        }
        if has_standing_changed {
            self.step_agent(node);
        }
    }

    fn is_lossy(&self) -> bool {
        self.loss_percent > 0 || self.max_delay > LONGEST_TIMELY_DELAY
    }

    fn run_until(&mut self, end: Instant) {
        loop {
            let running = self.machines.iter().enumerate();
            let running =
                running.filter(|(_, machine)| machine.agent.is_some() && !machine.is_paused);
            let timer = running
                .filter_map(|(node, machine)| Some((machine.next_round_at?, node)))
                .min();
            let event_time = self
                .events
                .first_key_value()
                .map_or(end, |((time, _), _)| end.min(*time));
            if let Some((time, node)) = timer.filter(|(time, _)| *time < event_time) {
                self.now = self.now.max(time);
                self.run_gossip_round(node);
                continue;
            }
            self.now = event_time;
            if event_time == end {
                return;
            }
            let (_, (node, generation, event)) = self.events.pop_first().unwrap();
            self.handle_event(node, generation, event);
        }
    }

    fn schedule_event(&mut self, delay: Duration, node: usize, event: Event) {
        self.event_count += 1;
        let generation = self.machines[node].generation;
        self.events.insert(
            (self.now + delay, self.event_count),
            (node, generation, event),
        );
    }

    /// Sends a frame, which may be lost or overtaken.
    fn send_frame(&mut self, (from, to): (usize, usize), event: Event) {
        if self.machines[from].side == self.machines[to].side
            && self.rng.u8(..100) >= self.loss_percent
        {
            let delay = Duration::from_micros(self.rng.u64(1..=self.max_delay.as_micros() as u64));
            self.schedule_event(delay, to, event);
        }
    }

    fn broadcast_arp(&mut self, side: bool, ip: IpAddr, sender: Mac) {
        self.end_sole_claims(side, ip);
        for node in 0..self.machines.len() {
            let machine = &self.machines[node];
            if machine.side == side && node_mac(node) != sender && machine.claims.contains_key(&ip)
            {
                self.schedule_event(ARP_NOTICE_DELAY, node, Event::Arp(ip, sender));
            }
        }
    }

    fn handle_event(&mut self, node: usize, generation: u64, event: Event) {
        if let Event::PollEnds(ip, _) = event {
            self.end_sole_claims(self.machines[node].side, ip);
        }
        let machine = &self.machines[node];
        if let (Event::Datagram(sender, Datagram::KernelProbe), false) =
            (&event, machine.is_off || machine.is_frozen)
        {
            return self.send_frame((node, *sender), Event::KernelAnswer(node));
        }
        if machine.agent.is_none() || machine.generation != generation {
            return;
        }
        let (side, now) = (machine.side, self.now);
        let find_others = |ip| {
            let responders = self.list_responders(side, ip).into_iter();
            responders.filter(move |mac| *mac != node_mac(node))
        };
        let (event, awaited) = match event {
            Event::Overdue(event) => (*event, None),
            event => (event, machine.address_of_busy_host),
        };
        let awaited = awaited.filter(|ip| find_others(*ip).next().is_none());
        if matches!(event, Event::PollEnds(ip, _) if awaited == Some(ip)) {
            return self.schedule_event(
                RESTART_TIMEOUT - PROBE_DURATION,
                node,
                Event::Overdue(event.into()),
            );
        }
        let evidence = match event {
            Event::Overdue(_) => return,
            Event::Datagram(..) | Event::KernelAnswer(_) if machine.is_paused => return,
            Event::Datagram(sender, datagram) => {
                let member = &mut self.machines[node].agent.as_mut().unwrap().member;
                member.receive_datagram(node_address(sender), datagram, now.into());
                return self.run_gossip_round(node);
            }
            Event::KernelAnswer(peer) => {
                let member = &mut self.machines[node].agent.as_mut().unwrap().member;
                member
                    .hosts_that_answered_kernel_probe
                    .insert(node_address(peer).ip());
                return;
            }
            _ if machine.is_paused => return self.schedule_event(POLL_DURATION, node, event),
            Event::Arp(ip, mac) => NetworkEvent::AddressUsed(ip, mac),
            Event::ProbeEnds(probe) => {
                let silence =
                    Some(machine.silence_of_busy_host + PROBE_DURATION).filter(|silence| {
                        awaited.is_some_and(|ip| probe.addresses.contains_key(&ip))
                            && *silence < RESTART_TIMEOUT
                    });
                let addresses = probe.addresses.into_keys();
                let nodes = (0..self.machines.len()).filter(|_| probe.also_probes_node_addresses);
                let replies = ProbeReplies {
                    undecided_addresses: silence.and(awaited).into_iter().collect(),
                    responder_mac_by_address: addresses
                        .filter_map(|ip| Some((ip, find_others(ip).next()?)))
                        .collect(),
                    node_name_and_address_by_mac: nodes
                        .map(|peer| (node_mac(peer), (node_name(peer), node_address(peer).ip())))
                        .collect(),
                    may_have_agents_still_starting: false,
                };
                self.machines[node].silence_of_busy_host = silence.unwrap_or_default();
                NetworkEvent::ProbeFinished(replies)
            }
            Event::PollEnds(ip, mac) if machine.polls.get(&ip) != Some(&mac) => return,
            Event::PollEnds(ip, mac) => {
                let change = match Vec::from_iter(find_others(ip)) {
                    others if others.contains(&mac) => {
                        return self.schedule_event(POLL_DURATION, node, event);
                    }
                    others if others.is_empty() => AddressOwnerChange::Released,
                    _ => AddressOwnerChange::Moved,
                };
                self.machines[node].polls.remove(&ip);
                NetworkEvent::HostStopped(ip, change)
            }
        };
        self.machines[node]
            .agent
            .as_mut()
            .unwrap()
            .evidence
            .push(evidence);
        self.step_agent(node);
    }

    fn run_gossip_round(&mut self, node: usize) {
        let machine = &mut self.machines[node];
        let agent = machine.agent.as_mut().unwrap();
        let next_round_at = agent.member.run_round(self.now.into()).into_std();
        machine.next_round_at = Some(
            machine
                .next_step_at
                .map_or(next_round_at, |step| step.min(next_round_at)),
        );
        machine.lease_ends_at = machine
            .lease_ends_at
            .max(Some(agent.member.arp_ndp_lease_ends_at.into_std()));
        let needs_step = agent.member.view.sequence != agent.view.sequence
            || machine.next_step_at.is_some_and(|time| time <= self.now);
        for (address, datagram) in std::mem::take(&mut agent.member.outbox) {
            let peer = (0..self.machines.len())
                .find(|peer| node_address(*peer) == address)
                .unwrap();
            let is_blocked = self.machines[node].blocks_gossip || self.machines[peer].blocks_gossip;
            if !is_blocked || matches!(datagram, Datagram::KernelProbe) {
                self.send_frame((node, peer), Event::Datagram(node, datagram));
            }
        }
        if needs_step {
            self.step_agent(node);
        }
    }

    /// Runs a step of a running agent, and performs its actions.
    pub(super) fn step_agent(&mut self, node: usize) {
        let machine = &mut self.machines[node];
        let Some(agent) = machine.agent.as_mut().filter(|_| !machine.is_paused) else {
            return;
        };
        agent.has_floating_address = machine.claims.contains_key(&FLOATING_IP);
        let down_nodes = agent.ownership.down_nodes().clone();
        let actions = agent.step(&machine.config, self.now);
        let has_node_returned = !down_nodes.is_subset(agent.ownership.down_nodes());
        machine
            .conflicts_without_evidence
            .retain(|ip| machine.claims.contains_key(ip) && (machine.side || !has_node_returned));
        let mut claims = BTreeSet::from_iter(agent.ownership.announced_addresses().keys().copied());
        if !agent.ownership.has_begun_announcing() {
            claims.extend(
                machine
                    .sole_claims
                    .iter()
                    .filter(|ip| machine.claims.contains_key(ip)),
            );
        }
        claims.remove(&FLOATING_IP);
        machine.sole_claims = agent.ownership.select_sole_claims(claims.iter().copied());
        claims.extend(agent.has_floating_address.then_some(FLOATING_IP));
        machine.floating_address_expires_at = Some(self.now + FLOATING_LIFETIME);
        machine.address_of_busy_host = actions.addresses_of_busy_hosts.first().copied();
        if !actions.addresses_to_hold_host_resets_for.is_empty() {
            machine.holds_resets_until = Some(self.now + HOST_RESET_HOLD);
        }
        machine.claims.retain(|ip, _| claims.contains(ip));
        let gained = Vec::from_iter(
            claims
                .into_iter()
                .filter(|ip| !machine.claims.contains_key(ip)),
        );
        machine
            .claims
            .extend(gained.iter().map(|ip| (*ip, self.now)));
        (machine.next_step_at, machine.next_round_at) = (actions.next_deadline, Some(self.now));
        if agent.view.is_isolated() {
            gained
                .iter()
                .for_each(|ip| self.assert_no_settled_owner(node, *ip));
        }
        self.gainers.extend(gained.first().map(|_| node));
        self.perform_actions(node, actions, &gained);
    }

    pub(super) fn perform_actions(&mut self, node: usize, actions: Actions, gained: &[IpAddr]) {
        for &ip in actions.addresses_to_announce_again.iter().chain(gained) {
            self.broadcast_arp(self.machines[node].side, ip, node_mac(node));
        }
        if let Some(probe) = actions.probe {
            for &ip in probe.addresses.keys() {
                self.end_sole_claims(self.machines[node].side, ip);
            }
            self.schedule_event(PROBE_DURATION, node, Event::ProbeEnds(probe));
        }
        let previous = std::mem::replace(
            &mut self.machines[node].polls,
            actions.host_to_poll_by_address.clone(),
        );
        for (ip, mac) in actions
            .host_to_poll_by_address
            .into_iter()
            .filter(|(ip, mac)| previous.get(ip) != Some(mac))
        {
            self.schedule_event(POLL_DURATION, node, Event::PollEnds(ip, mac));
        }
    }

    /// Asserts that a node that hears nobody has not taken an address from a node that serves it.
    fn assert_no_settled_owner(&self, node: usize, ip: IpAddr) {
        if self.is_lossy() || self.now < self.disturbed_at + SETTLED_AFTER {
            return;
        }
        let responders = self.list_responders(self.machines[node].side, ip);
        for (other, machine) in self.machines.iter().enumerate() {
            let is_settled = machine
                .claims
                .get(&ip)
                .is_some_and(|since| *since + SETTLED_AFTER < self.now);
            assert!(
                !(is_settled && responders.contains(&node_mac(other))),
                "node {node} hears nobody, and takes {ip} from node {other}"
            );
        }
    }
}
