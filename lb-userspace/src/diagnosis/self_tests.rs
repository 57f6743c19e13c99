//! Runs the self-tests of the VIPs, and passes their verdicts to the election.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    time::{Duration, Instant},
};

use lb_common::{ForwardingMode, Protocol};
use lb_compile::is_on_this_node;
use lb_datapath::Datapath;
use lb_findings::{Finding, FindingId};
use lb_model::{DesiredState, Endpoint, Service, TrafficPolicy};

use super::{
    attempts::{ConnectionAttemptMonitor, Surroundings},
    dry_run,
    fitness::{Evidence, Fitness, Witness},
    host_rules::{FaultKind, HostFault, HostRules},
    probes::{Occasion, Probe, ProbeQueue},
};
use crate::{forwarding::LocalNode, peers::other_members::OtherMembers, vips::Vips};

/// Maximum time for which a starting agent leaves a VIP with its current owner while no backend
/// answers this node. After a reboot, the pod network may come up long after the agent.
const MAX_PREEMPTION_DELAY: Duration = Duration::from_secs(120);
const MAX_WITNESSES_PER_VIP: usize = 4;

/// The tests of the real path between clients and backends.
pub(crate) struct PathTests {
    pub(crate) attempts: ConnectionAttemptMonitor,
    host_rules: HostRules,
    pub(crate) probes: ProbeQueue,
    /// The VIPs that other nodes announced when this agent joined, each with whether it has reached a backend.
    vips_at_start: BTreeMap<IpAddr, bool>,
    gossip_converged_at: Option<Instant>,
}

impl PathTests {
    pub(crate) fn new(sends_probes: bool) -> Self {
        Self {
            attempts: ConnectionAttemptMonitor::default(),
            host_rules: HostRules::default(),
            probes: ProbeQueue::new(sends_probes),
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

    pub(crate) fn explain_fault_of_vip(&self, ip: IpAddr) -> Option<String> {
        let (_, fault) = self.list_predicted_faults().find(|(vip, _)| *vip == ip)?;
        Some(fault.finding.to_string())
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
        node: &LocalNode,
    ) -> Vec<Witness> {
        let Some((_, facts)) = node
            .applied
            .last_compile_inputs()
            .filter(|_| node.options.probe_backends)
        else {
            return Vec::new();
        };
        let is_on_failing_peer = |ip: IpAddr, endpoint: &Endpoint| {
            node.peers.gossip().other_members().any(|(name, member)| {
                member.state.forwarding_self_test_passed_by_vip.get(&vip) == Some(&false)
                    && (endpoint.node.as_ref() == Some(name)
                        || member.state.host_addresses.contains(&ip))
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
                        self.probes.request_probe(probe, occasion, Instant::now());
                    }
                    witnesses.push(witness);
                }
            }
        }
        witnesses
    }
}

impl Vips {
    /// Judges the clients' attempts. Returns whether a VIP's eligibility has changed.
    pub(crate) fn watch_clients(&mut self, node: &LocalNode, datapath: &Datapath) -> bool {
        let electable = self.list_electable(&node.applied, datapath);
        let PathTests {
            attempts,
            host_rules,
            probes,
            ..
        } = &mut self.path_tests;
        let judged = attempts.judge_samples(&mut Surroundings {
            node,
            datapath,
            host_rules,
            probes,
            leads_clients_here: &|vip| {
                self.ownership.announced_addresses().contains_key(&vip)
                    || self.bgp.advertised_vips.contains_key(&vip)
                    || !electable.contains(&vip)
            },
            do_replies_bypass_router: &|attempt| {
                let tuple = &attempt.sample.tuple;
                !attempt.is_internal
                    && self
                        .bgp
                        .is_neighbour_routed_to(tuple.src.to_ip(), tuple.dst.to_ip())
            },
        });
        if let Err(error) = judged {
            tracing::warn!("watching whether clients are served: {error}");
        }
        self.update_fitness(node, &electable)
    }

    /// Judges this node's fitness for those `vips` about which it or a peer has a doubt, and sends the probes
    /// that are due. Returns whether a verdict has changed.
    pub(crate) fn update_fitness(&mut self, node: &LocalNode, vips: &BTreeSet<IpAddr>) -> bool {
        let (now, gossip) = (Instant::now(), node.peers.gossip());
        let members = OtherMembers::from_gossip(gossip);
        self.path_tests
            .update_vips_at_start(&members, gossip.is_converged(), now);
        let mut evidence_by_vip = self.collect_evidence(&members);
        evidence_by_vip.retain(|ip, _| vips.contains(ip));
        // The services on a floating address do not affect its election.
        for ip in self.floating.configured_ips() {
            evidence_by_vip.remove(&ip);
        }
        let services_by_vip =
            list_services_that_depend_on_owner(&node.applied.desired, &evidence_by_vip);
        let (tests, has_peers) = (&mut self.path_tests, members.list_states().next().is_some());
        let previous = std::mem::take(&mut self.eligibility.fitness_by_vip);
        for (ip, mut evidence) in evidence_by_vip {
            let fitness = previous.get(&ip).copied().unwrap_or_default();
            let services = services_by_vip.get(&ip);
            evidence.is_owner = self.ownership.announced_addresses().contains_key(&ip);
            evidence.has_host_fault &= services.is_some();
            evidence.do_all_replies_bypass =
                evidence.has_host_fault && tests.host_rules.do_all_replies_bypass(ip);
            let has_reached_backend = tests
                .vips_at_start
                .get(&ip)
                .copied()
                .filter(|_| !evidence.is_owner);
            let occasion = match has_peers && fitness.needs_probes(&evidence) {
                true => Some(Occasion::ClientsFail),
                false => (has_reached_backend == Some(false)).then_some(Occasion::Start),
            };
            if let Some((services, occasion)) = services.zip(occasion) {
                evidence.witnesses = tests.consult_witnesses(ip, services, occasion, node);
            }
            let mut fitness = fitness.judge_evidence(&evidence, now);
            if let Some(has_reached) = has_reached_backend {
                let witnesses = &evidence.witnesses;
                let has_reached = has_reached
                    || witnesses.is_empty()
                    || witnesses.iter().any(Witness::is_reached);
                tests.vips_at_start.insert(ip, has_reached);
                fitness.is_degraded |= !has_reached || !tests.host_rules.has_checked_frontends();
            }
            if fitness != Fitness::default() {
                self.eligibility.fitness_by_vip.insert(ip, fitness);
            }
        }
        tests.probes.send_queued_probes();
        previous != self.eligibility.fitness_by_vip
    }

    fn collect_evidence(&self, members: &OtherMembers<'_>) -> BTreeMap<IpAddr, Evidence> {
        let tests = &self.path_tests;
        let unproven = tests
            .vips_at_start
            .iter()
            .filter_map(|(ip, has_reached)| (!has_reached).then_some(ip));
        let doubted = unproven.chain(self.eligibility.fitness_by_vip.keys());
        let mut by_vip: BTreeMap<_, _> = doubted.map(|ip| (*ip, Evidence::default())).collect();
        for (ip, _) in tests.list_predicted_faults() {
            by_vip.entry(ip).or_default().has_host_fault = true;
        }
        for (&ip, &failures) in tests.attempts.failures_by_vip() {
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
        let tests = &self.path_tests;
        let predicted = tests.list_predicted_faults().filter(|(vip, _)| {
            let failures = tests.attempts.failures_by_vip().get(vip);
            failures.is_none_or(|failures| !failures.on_this_host)
        });
        let cut_off = self
            .eligibility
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
            .chain(tests.host_rules.list_findings())
    }

    /// Runs test packets for the next batch of VIPs through the BPF program, without sending them.
    /// Returns whether any VIP changed between working and failing.
    pub(crate) fn self_test_next_batch_of_vips(
        &mut self,
        node: &LocalNode,
        datapath: &mut Datapath,
    ) -> bool {
        let mut runner = dry_run::TestPacketRunner::new(
            node.addresses.desired(),
            datapath,
            node.host.links(),
            &node.applied,
        );
        self.eligibility
            .dry_run_checks
            .recheck_next_batch_of_vips(&mut runner)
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
    use lb_group::member::MemberState;

    use super::*;
    use crate::tests::fixtures::{NODES, VIP, parse_state};

    #[test]
    fn a_starting_node_doubts_itself_only_for_the_vips_that_peers_had_and_for_a_limited_time() {
        let (start, later_vip) = (Instant::now(), IpAddr::from([10, 99, 7, 2]));
        let mut tests = PathTests::new(false);
        let mut list_doubted = |announced: &[IpAddr], elapsed| {
            let mut member = MemberState::default();
            member.vip_election_state.announced_vips.extend(announced);
            let members = OtherMembers::from_iter([(&NODES[1], &member)]);
            tests.update_vips_at_start(&members, true, start + elapsed);
            Vec::from_iter(tests.vips_at_start.keys().copied())
        };
        assert_eq!(list_doubted(&[VIP], Duration::ZERO), [VIP]);
        assert_eq!(
            list_doubted(&[VIP, later_vip], MAX_PREEMPTION_DELAY / 2),
            [VIP]
        );
        assert!(list_doubted(&[VIP, later_vip], MAX_PREEMPTION_DELAY).is_empty());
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
