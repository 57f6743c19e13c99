//! Finds out whether this node serves its clients, mostly without sending anything.
//!
//! ```text
//! attempts ─► do clients fail? ─┬─► host_rules ─► do the host's rules or routes explain it? ─┬─► findings
//!                               └─► probes ─────► does the backend fail for this node too? ──┴─► fitness
//! ```
//!
//! [`Diagnosis`] takes plain inputs, and returns findings and this node's fitness for each VIP. It must not know
//! how addresses are elected or announced. `misconfigurations`, `host_ports` and `flow_table` only give findings.

pub(crate) mod attempts;
pub(crate) mod dry_run;
pub(crate) mod fitness;
pub(crate) mod flow_table;
pub(crate) mod host_ports;
pub(crate) mod host_rules;
pub(crate) mod misconfigurations;
pub(crate) mod probes;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    time::Instant,
};

use lb_common::{ForwardingMode, Protocol};
use lb_compile::is_on_this_node;
use lb_findings::{Finding, FindingId};
use lb_model::{
    DesiredState, Endpoint, InterfacesByVip, NodeFacts, Service, TrafficPolicy,
    timers::MAX_PREEMPTION_DELAY,
};

use self::{
    attempts::ConnectionAttemptMonitor,
    dry_run::VipDryRunChecks,
    fitness::{Evidence, Fitness, Witness},
    host_rules::{FaultKind, HostFault, HostRules},
    probes::{Occasion, Probe, ProbeQueue},
};
use crate::peers::other_members::OtherMembers;

const MAX_WITNESSES_PER_VIP: usize = 4;

/// The facts by which this node's fitness is judged, besides the results of its own tests.
pub(crate) struct FitnessInputs<'a> {
    /// The VIPs to judge.
    pub(crate) vips: &'a BTreeSet<IpAddr>,
    /// The addresses that this node announces.
    pub(crate) owned: &'a InterfacesByVip,
    pub(crate) members: OtherMembers<'a>,
    pub(crate) is_gossip_converged: bool,
    /// The services that the maps hold.
    pub(crate) applied: &'a DesiredState,
    /// The facts with which they were compiled. `None` if this node must probe no backend.
    pub(crate) facts_for_probes: Option<&'a NodeFacts>,
    pub(crate) now: Instant,
}

/// The tests of the path between clients and backends, and their verdicts.
pub(crate) struct Diagnosis {
    pub(crate) attempts: ConnectionAttemptMonitor,
    pub(crate) host_rules: HostRules,
    pub(crate) probes: ProbeQueue,
    pub(crate) dry_runs: VipDryRunChecks,
    /// The verdicts for the VIPs about which there is a doubt.
    fitness_by_vip: BTreeMap<IpAddr, Fitness>,
    /// The VIPs that other nodes announced when this agent joined, each with whether it has reached a backend.
    vips_at_start: BTreeMap<IpAddr, bool>,
    gossip_converged_at: Option<Instant>,
}

impl Diagnosis {
    pub(crate) fn new(sends_probes: bool) -> Self {
        Self {
            attempts: ConnectionAttemptMonitor::default(),
            host_rules: HostRules::default(),
            probes: ProbeQueue::new(sends_probes),
            dry_runs: VipDryRunChecks::default(),
            fitness_by_vip: BTreeMap::new(),
            vips_at_start: BTreeMap::new(),
            gossip_converged_at: None,
        }
    }

    /// Returns the faults that the host's rules predict for each VIP, unless a client was served since.
    fn list_predicted_faults(&self) -> impl Iterator<Item = (IpAddr, &HostFault)> {
        let faults = self.host_rules.list_predicted_faults();
        let faults =
            faults.filter(|(key, _, since)| !self.attempts.has_served_locally_since(key, *since));
        faults.map(|((vip, _), fault, _)| (*vip, fault))
    }

    pub(crate) fn list_fitness(&self) -> impl Iterator<Item = (IpAddr, Fitness)> {
        self.fitness_by_vip
            .iter()
            .map(|(ip, fitness)| (*ip, *fitness))
    }

    /// Returns whether the program forwards the VIP's test packets, and the replies of some backend get reverse NAT.
    pub(crate) fn is_vip_working(&self, ip: IpAddr) -> bool {
        self.dry_runs.is_vip_working(ip) && !self.is_unfit_for(ip)
    }

    fn is_unfit_for(&self, ip: IpAddr) -> bool {
        self.fitness_by_vip
            .get(&ip)
            .is_some_and(|fitness| fitness.is_unfit)
    }

    /// Returns the fault for which a VIP does not work, if a test has found one.
    pub(crate) fn explain_fault_of_vip(&self, ip: IpAddr) -> Option<String> {
        let of_dry_run = self.dry_runs.failure_reason(ip).map(str::to_owned);
        of_dry_run.or_else(|| {
            let (_, fault) = self.list_predicted_faults().find(|(vip, _)| *vip == ip)?;
            self.is_unfit_for(ip).then(|| fault.finding.to_string())
        })
    }

    pub(crate) fn explain_fault_of_backend(&self, backend: SocketAddr) -> Option<String> {
        let predicted = self.list_predicted_faults().map(|(_, fault)| fault);
        let mut faults = self.attempts.host_faults().iter().chain(predicted);
        Some(
            faults
                .find(|fault| fault.backend == backend)?
                .finding
                .to_string(),
        )
    }

    fn update_vips_at_start(
        &mut self,
        members: &OtherMembers<'_>,
        is_converged: bool,
        now: Instant,
    ) {
        let list_announced = || {
            members
                .list_election_states()
                .map(|state| &state.announced_vips)
        };
        match self.gossip_converged_at {
            None => {
                for &ip in list_announced().flatten() {
                    self.vips_at_start.entry(ip).or_default();
                }
                self.gossip_converged_at = is_converged.then_some(now);
            }
            Some(time) if now >= time + MAX_PREEMPTION_DELAY => self.vips_at_start.clear(),
            Some(_) => {}
        }
        self.vips_at_start
            .retain(|ip, _| list_announced().any(|announced| announced.contains(ip)));
    }

    /// Probes a few backends of the `services` at `vip`, on different nodes, and returns their latest results.
    fn consult_witnesses(
        &mut self,
        vip: IpAddr,
        services: &[(&Service, u16)],
        occasion: Occasion,
        inputs: &FitnessInputs<'_>,
    ) -> Vec<Witness> {
        let Some(facts) = inputs.facts_for_probes else {
            return Vec::new();
        };
        let is_on_failing_peer = |ip: IpAddr, endpoint: &Endpoint| {
            inputs
                .members
                .list_names_and_states()
                .any(|(name, member)| {
                    member.forwarding_self_test_passed_by_vip.get(&vip) == Some(&false)
                        && (endpoint.node.as_ref() == Some(name)
                            || member.host_addresses.contains(&ip))
                })
        };
        let (mut witnesses, mut machines) = (Vec::new(), BTreeSet::new());
        for &(service, port) in services {
            for (&backend, endpoint) in &service.endpoints {
                let is_remote = !is_on_this_node(backend, endpoint, facts);
                if witnesses.len() < MAX_WITNESSES_PER_VIP
                    && endpoint.is_usable()
                    && backend.is_ipv4() == vip.is_ipv4()
                    && !(is_remote && service.external_policy == TrafficPolicy::Local)
                    && machines.insert(endpoint.node.as_ref().ok_or(backend.ip()))
                    && let Some(probe) = Probe::new(backend, Protocol::Tcp, port)
                {
                    let witness = Witness {
                        is_remote,
                        is_on_failing_peer: is_on_failing_peer(backend.ip(), endpoint),
                        result: self.probes.read_result(probe, None),
                    };
                    if occasion == Occasion::ClientsFail || !witness.is_reached() {
                        self.probes.request_probe(probe, occasion, inputs.now);
                    }
                    witnesses.push(witness);
                }
            }
        }
        witnesses
    }

    /// Judges this node's fitness for the VIPs about which it or a peer has a doubt, and queues the probes
    /// that are due. Returns whether a verdict has changed. Does no I/O.
    pub(crate) fn update_fitness(&mut self, inputs: &FitnessInputs<'_>) -> bool {
        let (members, now) = (&inputs.members, inputs.now);
        self.update_vips_at_start(members, inputs.is_gossip_converged, now);
        let mut evidence_by_vip = self.collect_evidence(members);
        evidence_by_vip.retain(|ip, _| inputs.vips.contains(ip));
        let services_by_vip = list_services_that_depend_on_owner(inputs.applied, &evidence_by_vip);
        let has_peers = members.list_states().next().is_some();
        let previous = std::mem::take(&mut self.fitness_by_vip);
        for (ip, mut evidence) in evidence_by_vip {
            let fitness = previous.get(&ip).copied().unwrap_or_default();
            let services = services_by_vip.get(&ip);
            evidence.is_owner = inputs.owned.contains_key(&ip);
            evidence.has_host_fault &= services.is_some();
            evidence.do_all_replies_bypass =
                evidence.has_host_fault && self.host_rules.do_all_replies_bypass(ip);
            let has_reached_backend = self
                .vips_at_start
                .get(&ip)
                .copied()
                .filter(|_| !evidence.is_owner);
            let occasion = match has_peers && fitness.needs_probes(&evidence) {
                true => Some(Occasion::ClientsFail),
                false => (has_reached_backend == Some(false)).then_some(Occasion::Start),
            };
            if let Some((services, occasion)) = services.zip(occasion) {
                evidence.witnesses = self.consult_witnesses(ip, services, occasion, inputs);
            }
            let mut fitness = fitness.judge_evidence(&evidence, now);
            if let Some(has_reached) = has_reached_backend {
                let witnesses = &evidence.witnesses;
                let has_reached = has_reached
                    || witnesses.is_empty()
                    || witnesses.iter().any(Witness::is_reached);
                self.vips_at_start.insert(ip, has_reached);
                fitness.is_degraded |= !has_reached || !self.host_rules.has_checked_frontends();
            }
            if fitness != Fitness::default() {
                self.fitness_by_vip.insert(ip, fitness);
            }
        }
        previous != self.fitness_by_vip
    }

    fn collect_evidence(&self, members: &OtherMembers<'_>) -> BTreeMap<IpAddr, Evidence> {
        let unproven = self
            .vips_at_start
            .iter()
            .filter_map(|(ip, has_reached)| (!has_reached).then_some(ip));
        let doubted = unproven.chain(self.fitness_by_vip.keys());
        let mut by_vip: BTreeMap<_, _> = doubted.map(|ip| (*ip, Evidence::default())).collect();
        for (ip, _) in self.list_predicted_faults() {
            by_vip.entry(ip).or_default().has_host_fault = true;
        }
        for &ip in self.host_rules.list_shut_vips() {
            by_vip.entry(ip).or_default().is_shut = true;
        }
        for (&ip, &failures) in self.attempts.failures_by_vip() {
            by_vip.entry(ip).or_default().client_failures = failures;
        }
        for member in members.list_states() {
            for (&ip, &has_passed) in &member.forwarding_self_test_passed_by_vip {
                let evidence = by_vip.entry(ip).or_default();
                evidence.does_peer_pass |= has_passed;
                evidence.does_peer_fail |= !has_passed;
            }
        }
        by_vip
    }

    /// Returns the warnings about faults that no client meets on this node now.
    pub(crate) fn list_latent_faults(&self) -> impl Iterator<Item = Finding> {
        let predicted = self.list_predicted_faults().filter(|(vip, _)| {
            let failures = self.attempts.failures_by_vip().get(vip);
            failures.is_none_or(|failures| !failures.on_this_host)
        });
        let cut_off = self
            .fitness_by_vip
            .iter()
            .filter(|(_, fitness)| fitness.is_cut_off);
        let cut_off = cut_off.map(|(ip, _)| {
            let cause = format!(
                "the backends of {ip} on other machines answer another node, but not this one"
            );
            Finding::new(FindingId::DroppedBehindHost, ip, cause)
        });
        let predicted = predicted.map(|(_, fault)| match fault.kind {
            // The checks of the sysctls and of the routes to backends warn of the usual causes.
            FaultKind::Unroutable => fault.finding.clone().into_hint(),
            _ => fault.finding.clone().demote_unless(false),
        });
        predicted
            .chain(cut_off)
            .chain(self.host_rules.list_findings())
    }
}

/// Returns the VIPs whose clients may fare better with another owner, which those of mode `dsr` do not. Each
/// has the services whose backends a SYN can probe, with their ports.
fn list_services_that_depend_on_owner<'a>(
    desired: &'a DesiredState,
    vips: &BTreeMap<IpAddr, Evidence>,
) -> BTreeMap<IpAddr, Vec<(&'a Service, u16)>> {
    let mut by_vip = BTreeMap::<_, Vec<_>>::new();
    let services = desired.services.values().take_while(|_| !vips.is_empty());
    for service in services.filter(|service| {
        service.remote_forwarding_mode != ForwardingMode::Dsr
            || service.external_policy == TrafficPolicy::Local
            || service.is_announced_only
    }) {
        for frontend in service
            .frontends
            .iter()
            .filter(|frontend| vips.contains_key(&frontend.addr.ip()))
        {
            // A reset from a UDP server's pod also shows that the pod network is up.
            let is_probed = frontend.protocol == Protocol::Tcp || service.is_announced_only;
            let probed = by_vip.entry(frontend.addr.ip()).or_default();
            probed.extend(is_probed.then_some((service, frontend.addr.port())));
        }
    }
    by_vip
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use lb_group::member::MemberState;

    use super::*;
    use crate::tests::fixtures::{NODES, VIP, parse_state};

    #[test]
    fn a_starting_node_doubts_itself_only_for_the_vips_that_peers_had_and_for_a_limited_time() {
        let (start, later_vip) = (Instant::now(), IpAddr::from([10, 99, 7, 2]));
        let mut diagnosis = Diagnosis::new(false);
        let mut list_doubted = |announced: &[IpAddr], elapsed| {
            let mut member = MemberState::default();
            member.vip_election_state.announced_vips.extend(announced);
            let members = OtherMembers::from_iter([(&NODES[1], &member)]);
            diagnosis.update_vips_at_start(&members, true, start + elapsed);
            Vec::from_iter(diagnosis.vips_at_start.keys().copied())
        };
        assert_eq!(list_doubted(&[VIP], Duration::ZERO), [VIP]);
        assert_eq!(
            list_doubted(&[VIP, later_vip], MAX_PREEMPTION_DELAY / 2),
            [VIP]
        );
        assert!(list_doubted(&[VIP, later_vip], MAX_PREEMPTION_DELAY).is_empty());
    }

    /// Returns this node's fitness for a VIP with a remote backend, while a peer with `state` is its only one.
    fn judge_standby(
        diagnosis: &mut Diagnosis,
        state: &MemberState,
        fields: &str,
    ) -> Option<Fitness> {
        let config =
            format!("services: [{{frontend: '{VIP}:80', backends: ['10.0.0.1:80'], {fields}}}]");
        diagnosis.update_fitness(&FitnessInputs {
            vips: &[VIP].into(),
            owned: &InterfacesByVip::new(),
            members: OtherMembers::from_iter([(&NODES[1], state)]),
            is_gossip_converged: true,
            applied: &parse_state(&config),
            facts_for_probes: Some(&NodeFacts::default()),
            now: Instant::now(),
        });
        diagnosis.list_fitness().next().map(|(_, fitness)| fitness)
    }

    #[test]
    fn a_standby_offers_to_replace_a_failing_owner_only_if_it_needs_no_answer_of_a_backend() {
        let mut failing = MemberState::default();
        failing
            .forwarding_self_test_passed_by_vip
            .insert(VIP, false);
        for (fields, is_degraded, has_passed) in
            [("mode: nat", true, None), ("mode: dsr", false, Some(true))]
        {
            let mut diagnosis = Diagnosis::new(true);
            let fitness = judge_standby(&mut diagnosis, &failing, fields).unwrap_or_default();
            assert_eq!(
                (fitness.is_degraded, fitness.has_passed),
                (is_degraded, has_passed),
                "{fields}"
            );
            assert_eq!(
                judge_standby(&mut diagnosis, &MemberState::default(), fields),
                None
            );
        }
    }

    #[test]
    fn a_starting_node_leaves_a_vip_to_its_owner_until_it_has_reached_a_backend() {
        let mut owner = MemberState::default();
        owner.vip_election_state.announced_vips.insert(VIP);
        let mut diagnosis = Diagnosis::new(true);
        let fitness = judge_standby(&mut diagnosis, &owner, "mode: nat");
        assert!(fitness.is_some_and(|fitness| fitness.is_degraded && !fitness.is_unfit));
        assert_eq!(
            judge_standby(&mut diagnosis, &MemberState::default(), "mode: nat"),
            None
        );
    }

    #[test]
    fn the_owner_matters_except_in_mode_dsr_and_only_tcp_backends_are_witnesses() {
        let count_probed_services = |fields: &str| {
            let config = format!("services: [{{backends: ['10.0.0.1:80'], {fields}}}]");
            let (desired, doubted) = (parse_state(&config), [(VIP, Evidence::default())].into());
            let services = list_services_that_depend_on_owner(&desired, &doubted);
            services.get(&VIP).map(Vec::len)
        };
        assert_eq!(
            count_probed_services(&format!("frontend: '{VIP}:80'")),
            Some(1)
        );
        assert_eq!(
            count_probed_services(&format!("frontend: '{VIP}:80/udp'")),
            Some(0)
        );
        assert_eq!(
            count_probed_services(&format!("frontend: '{VIP}:80', mode: dsr")),
            None
        );
    }
}
