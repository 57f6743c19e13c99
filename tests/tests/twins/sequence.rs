//! The steps of an administrator and of a balancer's life, the state to which they lead, and their choice by a seed.

use std::{
    collections::BTreeSet,
    net::{Ipv4Addr, SocketAddrV4},
};

use fastrand::Rng;

use crate::{
    firewall::{RuleSet, Tool},
    plan::{HOST_FRONTEND_PORT, LOCALHOST_PORT, Machine, SERVER_PORTS, VIP_PORT, virtual_ip},
};

/// The number of steps besides [`Step::Start`] and [`Step::Detach`].
const STEP_COUNT: usize = 14;
const MAX_VIP_COUNT: usize = 2;

/// The place at which Naru's questions to the firewall end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EndPoint {
    NetfilterLinks,
    Table,
}

/// A change of a twin. An administrator's step changes both hosts, unless it names one. A step whose name is a thing
/// adds that thing, or removes it if the hosts have it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Replaces the firewall.
    LoadFirewall(RuleSet),
    ReloadFirewall,
    StopFirewall,
    /// Adds the machine to the firewall's set of banned addresses, or removes it.
    Ban(Machine),
    RoutingRule(RoutingRule),
    Vpn(Vpn),
    SecondUplink,
    SecondAddress,
    /// Takes a host's addresses away several times, each for one of these numbers of milliseconds.
    InterruptAddresses(usize, [u16; 3]),
    /// Runs `ifdown` and `ifup` for a host's uplink.
    InterruptLink(usize),
    /// Moves the uplink into a bridge.
    Bridge,
    /// Starts a container, and Docker's rules and IP forwarding if they are missing.
    Container,
    IpForwarding,
    IngressShaping,
    Rps,
    /// Empties the hosts' neighbour caches, while a client uses a connection from before the last outage.
    ExpireNeighbours,

    Start,
    NewAddress,
    /// Replaces the backend of all frontends.
    Edit(Backend),
    Restart(usize),
    Outage(usize, OutageCause),
    /// Ends the outage.
    Recover,
    /// Stops the balancers, and runs `naru detach`.
    Detach,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum RoutingRule {
    /// `from SUBNET lookup TABLE` for the second uplink, without a priority.
    FromSecondUplink,
    /// A routing rule for the LAN that names its priority.
    FromLan,
    /// `to FAR_NETWORK blackhole`, without a priority.
    ToFarNetwork,
    /// A rule with a priority, for a mark that no packet has.
    ForMark,
    /// `lookup local` at 32765 instead of 0, as on a host with a VRF.
    LateLocalTable,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Vpn {
    /// The tunnel leads only to the VPN's clients.
    Server,
    /// The tunnel also gets the default route, by the rules of `wg-quick`.
    FullTunnel,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OutageCause {
    Stop,
    Kill,
    Maintenance,
    PulledCable,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Backend {
    #[default]
    FirstServer,
    SecondServer,
    Localhost,
}

impl Backend {
    pub(crate) const fn address(self) -> SocketAddrV4 {
        match self {
            Self::FirstServer => SocketAddrV4::new(Machine::Server.address(), SERVER_PORTS[0]),
            Self::SecondServer => SocketAddrV4::new(Machine::Server.address(), SERVER_PORTS[1]),
            Self::Localhost => SocketAddrV4::new(Ipv4Addr::LOCALHOST, LOCALHOST_PORT),
        }
    }
}

/// The result of the steps so far.
#[derive(Clone, Debug, Default)]
pub(crate) struct State {
    pub(crate) firewall: Option<RuleSet>,
    pub(crate) bans: BTreeSet<Machine>,
    pub(crate) routing_rules: BTreeSet<RoutingRule>,
    pub(crate) vpn: Option<Vpn>,
    pub(crate) has_second_uplink: bool,
    pub(crate) has_second_address: bool,
    pub(crate) has_bridge: bool,
    pub(crate) has_container: bool,
    pub(crate) has_docker_rules: bool,
    pub(crate) has_ip_forwarding: bool,
    pub(crate) has_shaping: bool,
    pub(crate) has_rps: bool,
    /// The number of virtual IPs in each family, which is 0 while the balancers do not run.
    pub(crate) vip_count: usize,
    pub(crate) backend: Backend,
    pub(crate) outage: Option<(usize, OutageCause)>,
    /// Whether the firewall, the links, the rules or the file have changed during the outage.
    pub(crate) has_changed_in_outage: bool,
}

impl State {
    pub(crate) const fn is_started(&self) -> bool {
        self.vip_count > 0
    }

    /// Returns the host that should own the virtual IPs.
    pub(crate) fn owner(&self) -> usize {
        usize::from(matches!(self.outage, Some((0, _))))
    }

    /// Returns the interface that has the host's address.
    pub(crate) const fn uplink(&self) -> &'static str {
        if self.has_bridge { "br0" } else { "eth0" }
    }

    /// Returns the IPv4 frontends of a host. Each also exists in IPv6, and serves both TCP and UDP.
    pub(crate) fn list_frontends(&self, host: usize) -> Vec<SocketAddrV4> {
        let own = SocketAddrV4::new(Machine::Host(host).address(), HOST_FRONTEND_PORT);
        let vips = (0..self.vip_count).map(|index| SocketAddrV4::new(virtual_ip(index), VIP_PORT));
        vips.chain(self.is_started().then_some(own)).collect()
    }

    /// Returns the machines behind `host` that have a link to it.
    pub(crate) fn list_machines_behind(&self, host: usize) -> Vec<Machine> {
        let are_linked = [
            self.vpn.is_some(),
            self.has_second_uplink,
            self.has_container,
        ];
        let machines = Machine::list_behind(host).into_iter().zip(are_linked);
        machines
            .filter_map(|(machine, is_linked)| is_linked.then_some(machine))
            .collect()
    }

    pub(crate) fn admits_far_client(&self, destination: SocketAddrV4) -> bool {
        let admits = |rule_set: &RuleSet| {
            !self.bans.contains(&Machine::Far) && rule_set.admits_far_client(destination)
        };
        self.firewall.as_ref().is_none_or(admits)
    }

    /// Returns whether `step` makes sense now, and leaves the hosts able to hear each other.
    pub(crate) fn allows(&self, step: &Step) -> bool {
        use RoutingRule::{ForMark, FromLan, FromSecondUplink, LateLocalTable};
        let has_rule = |rule| self.routing_rules.contains(&rule);
        let is_in_service = self.is_started() && self.outage.is_none();
        match *step {
            Step::ReloadFirewall | Step::StopFirewall | Step::Ban(_) => self.firewall.is_some(),
            Step::RoutingRule(rule) if has_rule(rule) => true,
            // A rule that precedes `lookup local` and finds a route takes the packets for the host's own addresses.
            Step::RoutingRule(LateLocalTable) => {
                !has_rule(FromLan)
                    && !has_rule(FromSecondUplink)
                    && self.vpn != Some(Vpn::FullTunnel)
            }
            Step::RoutingRule(FromLan) => !has_rule(LateLocalTable),
            // Without a priority, it gets that of the second rule minus one, and so follows a late `lookup local`.
            Step::RoutingRule(FromSecondUplink) => {
                self.has_second_uplink
                    && (!has_rule(LateLocalTable) || self.routing_rules.len() == 1)
            }
            Step::RoutingRule(RoutingRule::ToFarNetwork | ForMark) => true,
            Step::Vpn(vpn) => match self.vpn {
                Some(present) => present == vpn,
                None => vpn == Vpn::Server || !has_rule(LateLocalTable),
            },
            Step::Bridge => self.outage.is_none(),
            Step::InterruptAddresses(..)
            | Step::InterruptLink(_)
            | Step::Restart(_)
            | Step::Outage(..) => is_in_service,
            Step::NewAddress => self.is_started() && self.vip_count < MAX_VIP_COUNT,
            Step::Edit(backend) => self.is_started() && backend != self.backend,
            Step::ExpireNeighbours | Step::Recover => self.outage.is_some(),
            Step::Start => !self.is_started(),
            Step::Detach => self.is_started(),
            Step::LoadFirewall(_)
            | Step::SecondUplink
            | Step::SecondAddress
            | Step::Container
            | Step::IpForwarding
            | Step::IngressShaping
            | Step::Rps => true,
        }
    }

    pub(crate) fn apply(&mut self, step: &Step) {
        self.has_changed_in_outage |= !matches!(step, Step::ExpireNeighbours | Step::Ban(_));
        match *step {
            Step::LoadFirewall(ref rule_set) => {
                self.firewall = Some(rule_set.clone());
                self.bans.clear();
            }
            Step::StopFirewall => self.firewall = None,
            Step::Ban(machine) => toggle_member(&mut self.bans, machine),
            Step::RoutingRule(rule) => toggle_member(&mut self.routing_rules, rule),
            Step::Vpn(vpn) => self.vpn = self.vpn.xor(Some(vpn)),
            Step::SecondUplink => self.has_second_uplink ^= true,
            Step::SecondAddress => self.has_second_address ^= true,
            Step::Bridge => self.has_bridge ^= true,
            Step::Container => {
                self.has_container ^= true;
                self.has_docker_rules |= self.has_container;
                self.has_ip_forwarding |= self.has_container;
            }
            Step::IpForwarding => self.has_ip_forwarding ^= true,
            Step::IngressShaping => self.has_shaping ^= true,
            Step::Rps => self.has_rps ^= true,
            Step::Start | Step::NewAddress => self.vip_count += 1,
            Step::Edit(backend) => self.backend = backend,
            Step::Outage(host, cause) => {
                (self.outage, self.has_changed_in_outage) = (Some((host, cause)), false);
            }
            Step::Recover => self.outage = None,
            Step::Detach => self.vip_count = 0,
            Step::ReloadFirewall
            | Step::InterruptAddresses(..)
            | Step::InterruptLink(_)
            | Step::ExpireNeighbours
            | Step::Restart(_) => {}
        }
        self.has_docker_rules &= !self.is_flushed_by(step);
    }

    /// Returns whether `step`, which has led to this state, has run `nft flush ruleset`.
    pub(crate) fn is_flushed_by(&self, step: &Step) -> bool {
        matches!(step, Step::LoadFirewall(_) | Step::ReloadFirewall)
            && self
                .firewall
                .as_ref()
                .is_some_and(|rule_set| rule_set.tool == Tool::NftablesWithFlush)
    }
}

fn toggle_member<T: Ord>(set: &mut BTreeSet<T>, member: T) {
    if !set.remove(&member) {
        set.insert(member);
    }
}

pub(crate) struct Sequence {
    pub(crate) end_point: EndPoint,
    pub(crate) steps: Vec<Step>,
}

impl Sequence {
    pub(crate) fn generate(seed: u64) -> Self {
        let mut rng = Rng::with_seed(seed);
        // Without a firewall, Naru adds almost nothing to a host. So each sequence gets one early, before or after
        // the start.
        let mut steps = vec![Step::Start, Step::LoadFirewall(RuleSet::draw(&mut rng))];
        rng.shuffle(&mut steps);
        let mut state = State::default();
        let first_step = draw_allowed_step(&mut rng, &state);
        steps.insert(0, first_step);
        steps.iter().for_each(|step| state.apply(step));
        while steps.len() <= STEP_COUNT {
            let step = match steps.last() {
                Some(Step::Outage(_, OutageCause::Maintenance)) => Step::ExpireNeighbours,
                Some(Step::SecondUplink) if state.allows(&SOURCE_RULE) && rng.bool() => SOURCE_RULE,
                _ if state.outage.is_some() && rng.bool() => Step::Recover,
                _ => draw_allowed_step(&mut rng, &state),
            };
            state.apply(&step);
            steps.push(step);
        }
        steps.push(Step::Detach);
        let end_point = match seed % 2 {
            0 => EndPoint::NetfilterLinks,
            _ => EndPoint::Table,
        };
        Self { end_point, steps }
    }
}

const SOURCE_RULE: Step = Step::RoutingRule(RoutingRule::FromSecondUplink);

fn draw_allowed_step(rng: &mut Rng, state: &State) -> Step {
    loop {
        let steps = list_random_steps(rng);
        let step = rng.choice(steps).unwrap();
        if state.allows(&step) {
            return step;
        }
    }
}

/// Returns one step of each kind that a seed may draw, with random arguments.
pub(crate) fn list_random_steps(rng: &mut Rng) -> Vec<Step> {
    use {Backend::*, OutageCause::*, RoutingRule::*};
    // Most faults need the owner.
    let host = usize::from(rng.u8(..4) == 0);
    // The agent reads the addresses 0.2 s after a change, and may then act on what it has read.
    let gaps = [(); 3].map(|()| rng.u16(200..250));
    let mut steps = vec![
        Step::LoadFirewall(RuleSet::draw(rng)),
        Step::ReloadFirewall,
        Step::StopFirewall,
        Step::Ban(rng.choice([Machine::Client, Machine::Far]).unwrap()),
        Step::Vpn(Vpn::Server),
        Step::Vpn(Vpn::FullTunnel),
        Step::SecondUplink,
        Step::SecondAddress,
        Step::InterruptAddresses(host, gaps),
        Step::InterruptLink(host),
        Step::Bridge,
        Step::Container,
        Step::IpForwarding,
        Step::IngressShaping,
        Step::Rps,
        Step::ExpireNeighbours,
        Step::NewAddress,
        Step::Edit(rng.choice([FirstServer, SecondServer, Localhost]).unwrap()),
        Step::Restart(host),
        Step::Recover,
    ];
    steps.extend(
        [
            FromSecondUplink,
            FromLan,
            ToFarNetwork,
            ForMark,
            LateLocalTable,
        ]
        .map(Step::RoutingRule),
    );
    steps.extend([Stop, Kill, Maintenance, PulledCable].map(|cause| Step::Outage(host, cause)));
    steps
}
