//! Finds the backends whose clients get no answer, from samples of the clients' own connection
//! attempts.
//!
//! Anybody can repeat a SYN, withhold an ACK or send garbage. A failure is therefore a trouble only if the
//! host's rules explain it, or if the backend fails this node's own probe too. It is none while retries or
//! avoidance lead the clients to a backend that works.

mod judge;
mod report;
mod spares;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    time::Instant,
};

use lb_common::{Addr, Backend, ForwardingMode, Protocol};
use lb_datapath::{ConnectionAttempt, Datapath, DatapathError};
use lb_findings::Finding;
use lb_linux::net::nftables::PacketKind;
use lb_model::{Frontend, Service, ServiceName};

use self::judge::{BackendFailure, FailureKind, Judge, is_tcp};
use super::{
    fitness::ClientFailures,
    host_rules::{ClientPath, FaultKind, HostFault, HostRules, ServiceBackend, list_entrances},
    probes::{Occasion, Probe, ProbeOutcome, ProbeQueue, ProbeResult, resolve_server},
};
use crate::{
    forwarding::firewall::FirewallQuestions, host::links::HostInterfaces, options::Options,
    state::apply::AppliedState,
};

type AttemptsByBackend = BTreeMap<ServiceBackend, Vec<ConnectionAttempt>>;

/// The sources from which the monitor learns what the samples do not show.
pub(crate) struct Surroundings<'a> {
    pub(crate) options: &'a Options,
    pub(crate) links: &'a HostInterfaces,
    pub(crate) applied: &'a AppliedState,
    pub(crate) firewall: &'a FirewallQuestions,
    pub(crate) datapath: &'a Datapath,
    pub(crate) host_rules: &'a mut HostRules,
    pub(crate) probes: &'a mut ProbeQueue,
    /// Returns whether a VIP's clients come to this node, so that a later one can disprove a failure.
    pub(crate) leads_clients_here: &'a dyn Fn(IpAddr) -> bool,
    /// Returns whether an attempt has come through a router that its replies bypass.
    pub(crate) do_replies_bypass_router: &'a dyn Fn(&ConnectionAttempt) -> bool,
}

/// Finds the backends whose clients get no answer, from the connection attempts that the BPF program
/// samples.
#[derive(Default)]
pub(crate) struct ConnectionAttemptMonitor {
    findings: Vec<Finding>,
    failures_by_vip: BTreeMap<IpAddr, ClientFailures>,
    /// The faults of this host for which clients fail.
    host_faults: Vec<HostFault>,
    /// The failed attempts that nothing has disproved, each with the time at which it had its age.
    remembered: Vec<(ConnectionAttempt, Instant)>,
    /// The VIPs for which an attempt has come from the network.
    visited_vips: BTreeSet<IpAddr>,
    /// The time and the client of the latest attempt that a local backend has served, by VIP and service.
    locally_served: BTreeMap<(IpAddr, ServiceName), (Instant, IpAddr)>,
}

/// The recent attempts to one backend.
struct BackendAttempts<'a> {
    key: ServiceBackend,
    name: &'a ServiceName,
    service: &'a Service,
    backend: &'a Backend,
    attempts: &'a [ConnectionAttempt],
    /// The failure of all attempts to the service, if the latest was to this backend.
    failure_of_service: Option<BackendFailure>,
    /// Whether a client that leaves this backend reaches one that works.
    has_spare: bool,
    read_at: Instant,
}

impl ConnectionAttemptMonitor {
    /// Reads the sampled connection attempts, updates the findings, and asks for the evidence that they lack.
    pub(crate) fn judge_samples(
        &mut self,
        around: &mut Surroundings<'_>,
    ) -> Result<(), DatapathError> {
        let (applied, now) = (around.applied, Instant::now());
        let (image, services) = (&applied.bpf_map_contents, &applied.desired.services);
        let mut by_backend = self.merge_with_remembered(
            around.datapath.stats().read_sampled_connection_attempts()?,
            now,
        );
        by_backend.retain(|&(_, id), _| {
            let backend = image.backends.get(&id.index());
            backend.is_some_and(|backend| {
                backend.is_healthy_with_id(id) && backend.accepts_new_flows != 0
            })
        });
        let judge = Judge {
            is_backend_refusing: false,
            is_failure_confirmed: false,
            do_replies_bypass_router: around.do_replies_bypass_router,
        };
        let failing_services = find_services_with_only_failed_attempts(&by_backend, judge);
        let with_spares = spares::find_backends_with_spares(&by_backend, judge, image);
        let by_backend = by_backend
            .iter()
            .filter_map(|(&key @ (index, id), attempts)| {
                let (name, failure) = (
                    image.service_names.get(&index)?,
                    failing_services.get(&index).copied(),
                );
                Some(BackendAttempts {
                    key,
                    name,
                    service: services.get(name)?,
                    backend: image.backends.get(&id.index())?,
                    attempts,
                    failure_of_service: failure
                        .filter(|failure| failure.last_failed_attempt.sample.backend == id),
                    has_spare: with_spares.contains(&key),
                    read_at: now,
                })
            });
        (self.findings, self.failures_by_vip, self.host_faults) = Default::default();
        around.host_rules.collect_results();
        let mut failed_clients = BTreeMap::new();
        for of_backend in by_backend {
            self.record_clients(&of_backend, judge);
            let path = self.judge_backend(&of_backend, judge, around)?;
            failed_clients.extend(path.map(|path| (of_backend.key, path)));
        }
        (around.host_rules)
            .record_refused_container(around.datapath.stats().take_refused_container());
        around.host_rules.start_checks(
            around.options,
            around.links,
            (around.applied, around.firewall),
            failed_clients,
        );
        self.visited_vips
            .retain(|vip| image.addresses.contains_key(&Addr::from(*vip)));
        self.locally_served.retain(|(vip, name), _| {
            self.visited_vips.contains(vip) && services.contains_key(name)
        });
        Ok(())
    }

    /// Adds the findings about one backend. Returns the path of a failed client that the host's rules may explain.
    fn judge_backend(
        &mut self,
        of_backend: &BackendAttempts<'_>,
        mut judge: Judge<'_>,
        around: &mut Surroundings<'_>,
    ) -> Result<Option<ClientPath>, DatapathError> {
        let &BackendAttempts {
            name,
            backend,
            attempts,
            read_at,
            ..
        } = of_backend;
        let Some((kind, suspect)) = judge.assume_confirmation().find_latest_failure(attempts)
        else {
            return Ok(None);
        };
        let probe = of_backend.build_probe(suspect);
        // Syslog and similar protocols have no replies.
        let expects_reply = is_tcp(suspect)
            || kind == FailureKind::Refused
            || probe.is_some()
            || around
                .datapath
                .stats()
                .backend_stats(backend.id.index())?
                .packets_to_clients
                != 0;
        let path = self.build_path_of_failed_client(of_backend, judge, expects_reply, around.links);
        let fault = around
            .host_rules
            .find_fault_of_failed_client(of_backend.key)
            .filter(|_| path.is_some());
        let is_explained = fault.is_some_and(|fault| fault.kind != FaultKind::Possible);
        let probe = probe.filter(|_| !is_explained);
        let result = probe.and_then(|probe| of_backend.consult_probe(probe, judge, around.probes));
        let outcome = result.map(|result| result.outcome);
        let confirmed_fault = fault.filter(|fault| fault.is_confirmed());
        judge.is_backend_refusing = matches!(
            outcome,
            Some(ProbeOutcome::Refused | ProbeOutcome::Rejected)
        );
        judge.is_failure_confirmed = confirmed_fault.is_some()
            || outcome.is_some_and(|outcome| outcome != ProbeOutcome::Answered);
        self.remember_failures(of_backend, judge, around);

        let Some(failure) = judge
            .detect_failure(attempts)
            .or(of_backend.failure_of_service)
        else {
            return Ok(path);
        };
        let attempt = &failure.last_failed_attempt;
        let proxy = around.options.kube_proxy_detector.as_ref();
        let is_beside_kube_proxy = !of_backend.service.is_gateway_listener
            && proxy.is_some_and(|proxy| !proxy.status.borrow().is_served_by_naru());
        let do_others_take_clients = of_backend.has_spare
            && judge.do_failed_clients_move_on(attempts, |attempt| {
                of_backend.is_avoided_after(attempt)
            });
        let mut findings = Vec::from_iter(expects_reply.then(|| {
            failure.build_finding(name, backend, is_beside_kube_proxy, do_others_take_clients)
        }));
        if judge.is_failure_confirmed {
            let of_host = confirmed_fault.map(|fault| fault.finding.clone());
            findings.extend(of_host.map(|finding| finding.demote_unless(!do_others_take_clients)));
            self.findings.extend(findings);
            self.host_faults.extend(confirmed_fault.cloned());
            if let Some(external) = attempts
                .iter()
                .filter(|attempt| !attempt.is_internal)
                .min_by_key(|attempt| attempt.age)
            {
                let failures = self.failures_by_vip.entry(vip_of(external)).or_default();
                failures.on_this_host |= confirmed_fault.is_some();
                failures.at_remote_backend |= backend.mode() == ForwardingMode::Nat
                    && result.is_some_and(|result| !result.has_arrived());
            }
            return Ok(path);
        }
        if expects_reply && failure.kind == FailureKind::NoReply {
            let answers_host = outcome.is_some() && is_tcp(attempt) && !attempt.is_internal;
            let cause = fault.map(|fault| fault.finding.clone());
            findings.extend(cause.or_else(|| {
                answers_host.then(|| failure.report_drop_behind_host(backend, is_beside_kube_proxy))
            }));
        }
        let has_answered_since = result
            .is_some_and(|result| read_at - result.sent_at < attempt.time_since_last_transmission);
        let is_warning = failure.is_ongoing()
            || probe.is_some() && failure.is_backend_at_fault() && !has_answered_since;
        self.findings
            .extend(findings.into_iter().map(|finding| match is_warning {
                true => finding.demote_unless(false),
                false => finding.into_hint(),
            }));
        Ok(path)
    }

    fn build_path_of_failed_client(
        &self,
        of_backend: &BackendAttempts<'_>,
        judge: Judge<'_>,
        expects_reply: bool,
        links: &HostInterfaces,
    ) -> Option<ClientPath> {
        let passes_stack = of_backend.backend.mode() == ForwardingMode::Local;
        let attempts = of_backend
            .attempts
            .iter()
            .filter(|attempt| passes_stack && !attempt.is_internal);
        let (kind, attempt) = judge.assume_confirmation().find_latest_failure(attempts)?;
        let (tuple, vip) = (attempt.sample.tuple, vip_of(attempt));
        let (client, port) = (tuple.src.to_ip(), tuple.dst_port.get());
        let served = self.locally_served.get(&(vip, of_backend.name.clone()));
        Some(ClientPath {
            client: (client, tuple.src_port.get()).into(),
            frontend: Frontend {
                addr: (vip, port).into(),
                protocol: Protocol::from_number(tuple.protocol)?,
                last_port: None,
            },
            backend: resolve_server(of_backend.backend_address(), port),
            entrances: list_entrances(links, client, vip),
            source_ranges: of_backend.service.source_ranges.clone(),
            kind: match kind {
                FailureKind::Refused | FailureKind::NoReply => PacketKind::First,
                FailureKind::Stalled => PacketKind::Data,
                FailureKind::ReplyLost | FailureKind::HandshakeIncomplete => return None,
            },
            expects_reply,
            served_client: served.map(|(_, client)| *client),
        })
    }

    fn remember_failures(
        &mut self,
        of_backend: &BackendAttempts<'_>,
        judge: Judge<'_>,
        around: &Surroundings<'_>,
    ) {
        let addresses = &around.applied.bpf_map_contents.addresses;
        // In mode `dsr`, every owner sends clients to this node's backends.
        let is_fed_by_dsr = of_backend.service.remote_forwarding_mode == ForwardingMode::Dsr
            && of_backend.backend.mode() == ForwardingMode::Local;
        let standing = judge
            .select_attempts_to_remember(of_backend.attempts)
            .into_iter();
        let standing = standing.filter(|attempt| {
            (attempt.is_internal || addresses.contains_key(&attempt.sample.tuple.dst))
                && (is_fed_by_dsr || (around.leads_clients_here)(vip_of(attempt)))
        });
        self.remembered
            .extend(standing.map(|attempt| (attempt, of_backend.read_at)));
    }

    /// Groups the `sampled` attempts and the remembered ones that are no longer among them.
    fn merge_with_remembered(
        &mut self,
        sampled: Vec<ConnectionAttempt>,
        now: Instant,
    ) -> AttemptsByBackend {
        let identify =
            |attempt: &ConnectionAttempt| (attempt.sample.backend, attempt.sample.started_at);
        let current: BTreeSet<_> = sampled.iter().map(identify).collect();
        let remembered = self.remembered.drain(..);
        let remembered = remembered.filter(|(attempt, _)| !current.contains(&identify(attempt)));
        let remembered = remembered.map(|(attempt, read_at)| ConnectionAttempt {
            age: attempt.age + (now - read_at),
            time_since_last_transmission: attempt.time_since_last_transmission + (now - read_at),
            ..attempt
        });
        let mut by_backend = AttemptsByBackend::new();
        for attempt in remembered.chain(sampled) {
            let key = (attempt.sample.service_index, attempt.sample.backend);
            by_backend.entry(key).or_default().push(attempt);
        }
        by_backend
    }

    fn record_clients(&mut self, of_backend: &BackendAttempts<'_>, judge: Judge<'_>) {
        let is_local = of_backend.backend.mode() == ForwardingMode::Local;
        for attempt in of_backend
            .attempts
            .iter()
            .filter(|attempt| attempt.sample.is_from_socket_lb == 0)
        {
            self.visited_vips.insert(vip_of(attempt));
            if is_local
                && !attempt.is_internal
                && attempt.state.is_some()
                && judge.is_served(attempt)
            {
                let served = (
                    of_backend.read_at - attempt.age,
                    attempt.sample.tuple.src.to_ip(),
                );
                let latest = self
                    .locally_served
                    .entry((vip_of(attempt), of_backend.name.clone()))
                    .or_insert(served);
                *latest = served.max(*latest);
            }
        }
    }

    /// Returns whether a client has tried to reach `vip` through this node since the agent has started.
    pub(crate) fn has_seen_client_of(&self, vip: IpAddr) -> bool {
        self.visited_vips.contains(&vip)
    }

    /// Returns whether a local backend has served a client of a VIP and a service after `time`.
    pub(crate) fn has_served_locally_since(
        &self,
        vip_and_service: &(IpAddr, ServiceName),
        time: Instant,
    ) -> bool {
        self.locally_served
            .get(vip_and_service)
            .is_some_and(|(served_at, _)| *served_at > time)
    }

    pub(crate) const fn failures_by_vip(&self) -> &BTreeMap<IpAddr, ClientFailures> {
        &self.failures_by_vip
    }

    pub(crate) fn host_faults(&self) -> &[HostFault] {
        &self.host_faults
    }

    /// Returns the findings about the backends whose clients fail.
    pub(crate) fn list_findings(&self) -> impl Iterator<Item = Finding> {
        self.findings.iter().cloned()
    }
}

impl BackendAttempts<'_> {
    fn backend_address(&self) -> SocketAddr {
        SocketAddr::new(self.backend.addr.to_ip(), self.backend.port.get())
    }

    /// Returns whether new flows avoid the backend once it has refused `attempt`. In mode `dsr`, the node that
    /// selects the backends does not see an ICMP error.
    fn is_avoided_after(&self, attempt: &ConnectionAttempt) -> bool {
        let is_dsr = self.service.remote_forwarding_mode == ForwardingMode::Dsr;
        !self.backend.keeps_requested_port() && (attempt.is_internal || !is_dsr)
    }

    /// Returns the probe that can confirm the failure of `attempt`. There is none if the replies take another
    /// way: the backend's own node judges those, and a datagram shows no failure without them.
    fn build_probe(&self, attempt: &ConnectionAttempt) -> Option<Probe> {
        let tuple = &attempt.sample.tuple;
        let sees_outcome = self.backend.mode() != ForwardingMode::Dsr
            || attempt.is_internal
            || attempt.reply_tuple.is_some()
            || self.backend.is_external_server_without_snat() && is_tcp(attempt);
        let protocol = Protocol::from_number(tuple.protocol).filter(|_| sees_outcome)?;
        Probe::new(self.backend_address(), protocol, tuple.dst_port.get())
    }

    /// Returns the latest result of `probe`, and asks for the next one if that could tell anything new.
    fn consult_probe(
        &self,
        probe: Probe,
        judge: Judge<'_>,
        probes: &mut ProbeQueue,
    ) -> Option<ProbeResult> {
        let answered_ago = judge::find_age_of_latest_answer(self.attempts);
        let result = probes.read_result(probe, answered_ago.map(|age| self.read_at - age));
        let answer = result.filter(|result| result.outcome == ProbeOutcome::Answered);
        let is_news = |attempt: &ConnectionAttempt| {
            answered_ago.is_none_or(|age| attempt.age < age)
                && answer.is_none_or(|answer| {
                    attempt.time_since_last_transmission < self.read_at - answer.sent_at
                })
        };
        if self
            .attempts
            .iter()
            .any(|attempt| judge.is_worth_a_probe(attempt) && is_news(attempt))
        {
            probes.request_probe(probe, Occasion::ClientsFail, self.read_at);
        }
        result
    }
}

/// Returns a failure summary for each service whose sampled TCP connection attempts have all failed.
/// This complements the check per backend: the few attempts of a single client may be spread over so
/// many backends that none has enough failures to be reported.
fn find_services_with_only_failed_attempts(
    by_backend: &AttemptsByBackend,
    judge: Judge<'_>,
) -> BTreeMap<u32, BackendFailure> {
    let mut attempts_by_service: BTreeMap<u32, Vec<ConnectionAttempt>> = BTreeMap::new();
    for ((service, _), attempts) in by_backend {
        let tcp_attempts = attempts.iter().filter(|attempt| is_tcp(attempt));
        attempts_by_service
            .entry(*service)
            .or_default()
            .extend(tcp_attempts);
    }
    let failures = attempts_by_service
        .into_iter()
        .filter_map(|(service, attempts)| {
            let failure = judge.detect_failure(&attempts)?;
            (failure.failed_attempt_count == failure.evaluated_attempt_count)
                .then_some((service, failure))
        });
    failures.collect()
}

fn vip_of(attempt: &ConnectionAttempt) -> IpAddr {
    attempt.sample.tuple.dst.to_ip()
}
