//! Finds the backends whose clients get no answer, from samples of the clients' own connection
//! attempts.
//!
//! Unlike the agent's synthetic test SYNs, a client's attempt uses the service's real forwarding mode,
//! source address and return path. The findings are only reported, and never move a VIP to another node.
//! A client on the network can fake a failure, so the agent repeats its attempt ([`repeats`]).

mod firewall;
mod judge;
mod probes;
mod refusals;
mod repeats;

use std::{
    cell::LazyCell,
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    time::Instant,
};

use lb_common::{Addr, Backend, BackendId, ForwardingMode};
use lb_group::findings::{Finding, FindingId};
use lb_model::ServiceName;
use lb_node::datapath::{ConnectionAttempt, Datapath, DatapathError};

use self::{
    firewall::{FirewallProber, SilentBackends},
    judge::{BackendFailure, FailureKind, Judge, is_tcp},
    refusals::ConnectionRefusalProber,
    repeats::{AttemptRepeater, Confirmation, Suspicions, find_udp_request},
};
use crate::agent::{local_node::LocalNode, vip::Vips};

/// Connection attempts by the index of their service and their backend.
type AttemptsByBackend = BTreeMap<(u32, BackendId), Vec<ConnectionAttempt>>;

/// Finds the backends whose clients get no answer, from the connection attempts that the BPF program
/// samples.
#[derive(Default)]
pub(crate) struct ConnectionAttemptMonitor {
    /// The current findings, each with the VIP of its latest failed attempt.
    findings: Vec<(IpAddr, Finding)>,
    /// The failed attempts that nothing has disproved, each with the time at which it had its age.
    remembered: Vec<(ConnectionAttempt, Instant)>,
    /// The VIPs for which an attempt has come from the network, each with the start of the latest one
    /// that was served.
    served_at_by_vip: BTreeMap<IpAddr, Option<Instant>>,
    refusal_prober: ConnectionRefusalProber,
    repeater: AttemptRepeater,
    firewall_prober: FirewallProber,
}

impl ConnectionAttemptMonitor {
    /// Reads the sampled connection attempts, and updates the findings.
    pub(crate) async fn poll(
        &mut self,
        (node, vips): (&LocalNode, &Vips),
        datapath: &mut Datapath,
    ) -> Result<(), DatapathError> {
        let names = &node.applied.bpf_map_contents.service_names;
        let repaired = self.repeater.collect_results();
        self.remembered.retain(|(attempt, _)| {
            let name = names.get(&attempt.sample.service_index);
            name.is_some_and(|name| !repaired.contains(name))
        });
        let (suspicions, silent) = self.judge_attempts((node, vips), datapath)?;
        self.repeater
            .start_round_if_due(&suspicions, node, datapath)
            .await;
        self.firewall_prober.poll(&silent, node, datapath);
        Ok(())
    }

    /// Updates the findings. Returns the failures to confirm, and the backends that this host's firewall
    /// may keep from answering.
    fn judge_attempts(
        &mut self,
        (node, vips): (&LocalNode, &Vips),
        datapath: &Datapath,
    ) -> Result<(Suspicions, SilentBackends), DatapathError> {
        let (mut suspicions, mut silent) = (Suspicions::new(), SilentBackends::new());
        let (image, now) = (&node.applied.bpf_map_contents, Instant::now());
        let mut by_backend =
            self.merge_with_remembered(datapath.read_sampled_connection_attempts()?, now);
        let find_usable_backend = |id: BackendId| {
            let backend = image.backends.get(&id.index());
            backend
                .filter(|backend| backend.is_healthy_with_id(id) && backend.accepts_new_flows != 0)
        };
        by_backend.retain(|(_, id), _| find_usable_backend(*id).is_some());
        let mut judge = Judge {
            is_backend_refusing: false,
            has_repeat_failed: false,
            do_replies_bypass_router: &|attempt| {
                let (client, vip) = (attempt.sample.tuple.src.to_ip(), vip_of(attempt));
                vips.bgp().is_reached_only_by_route(vip) && vips.bgp().is_on_link(client)
            },
        };
        let electable = LazyCell::new(|| vips.list_electable(&node.applied, datapath));
        // No later client can disprove a failure once the address is on another node.
        let leads_clients_here = |vip: IpAddr| {
            vips.ownership().announced_addresses().contains_key(&vip)
                || vips.bgp().advertised_vips.contains_key(&vip)
                || !electable.contains(&vip)
        };
        self.refusal_prober.remove_old_probes();
        self.findings.clear();
        let failing_services = find_services_with_only_failed_attempts(&by_backend, judge);
        for ((service, id), attempts) in by_backend {
            let backend = find_usable_backend(id);
            let (Some(name), Some(backend)) = (image.service_names.get(&service), backend) else {
                continue;
            };
            judge.is_backend_refusing =
                judge::find_suspected_refusal(&attempts).is_some_and(|attempt| {
                    self.refusal_prober
                        .poll_whether_server_refuses(attempt_destination(backend, attempt))
                });
            judge.has_repeat_failed =
                self.repeater.find_confirmation(name, id) == Confirmation::Confirmed;
            self.record_clients(name, &attempts, judge, now);
            // In mode `dsr`, every owner sends clients to this node's backends.
            let mode = node
                .applied
                .desired
                .services
                .get(name)
                .map(|service| service.remote_forwarding_mode);
            let is_fed_by_dsr =
                mode == Some(ForwardingMode::Dsr) && backend.mode() == ForwardingMode::Local;
            let standing = judge.select_attempts_to_remember(&attempts).into_iter();
            let standing = standing.filter(|attempt| {
                let vip = vip_of(attempt);
                (attempt.is_internal || image.addresses.contains_key(&Addr::from(vip)))
                    && (is_fed_by_dsr || leads_clients_here(vip))
            });
            self.remembered
                .extend(standing.map(|attempt| (attempt, now)));
            let Some((kind, latest)) = judge.find_latest_failure(&attempts) else {
                continue;
            };
            // Syslog and similar protocols have no replies, and those of mode `dsr` take another way.
            let must_see_replies = is_tcp(latest)
                || find_udp_request(latest.sample.tuple.dst_port.get()).is_some()
                    && backend.mode() != ForwardingMode::Dsr;
            if !must_see_replies && datapath.backend_stats(id.index())?.packets_to_clients == 0 {
                continue;
            }
            let is_latest_of_service = suspicions.get(name).is_none_or(|(_, other)| {
                latest.time_since_last_transmission < other.time_since_last_transmission
            });
            if is_latest_of_service && !latest.is_internal && !is_judged_by_peer(backend, latest) {
                suspicions.insert(name.clone(), (kind, *latest));
            }
            let failure_of_service = failing_services.get(&service).copied();
            let failure_of_service = failure_of_service
                .filter(|failure| failure.last_failed_attempt.sample.backend == id);
            let Some(failure) = judge.detect_failure(&attempts).or(failure_of_service) else {
                continue;
            };
            let attempt = &failure.last_failed_attempt;
            let is_lasting = must_see_replies && failure.is_backend_at_fault();
            let is_trouble = match self.find_confirmation((name, backend), &failure, judge) {
                Confirmation::Confirmed => true,
                Confirmation::Unconfirmed => false,
                Confirmation::Impossible => {
                    let client = attempt.sample.tuple.src.to_ip();
                    (attempt.is_internal || self.repeater.has_served(name, client))
                        && (is_lasting || failure.is_ongoing())
                }
            };
            let is_forwarded_by_host =
                backend.mode() == ForwardingMode::Local && attempt.sample.is_from_socket_lb == 0;
            if is_trouble
                && failure.kind == FailureKind::NoReply
                && is_tcp(attempt)
                && is_forwarded_by_host
            {
                silent.insert(attempt_destination(backend, attempt), attempt.sample.tuple);
            }
            let finding = failure
                .build_finding(name, backend)
                .demote_unless(is_trouble);
            let finding = match is_trouble || failure.is_ongoing() {
                true => finding,
                false => finding.into_hint(),
            };
            self.findings.push((vip_of(attempt), finding));
        }
        self.served_at_by_vip
            .retain(|vip, _| image.addresses.contains_key(&Addr::from(*vip)));
        Ok((suspicions, silent))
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

    fn record_clients(
        &mut self,
        service: &ServiceName,
        attempts: &[ConnectionAttempt],
        judge: Judge<'_>,
        now: Instant,
    ) {
        for attempt in attempts
            .iter()
            .filter(|attempt| attempt.sample.is_from_socket_lb == 0)
        {
            let served_at = self.served_at_by_vip.entry(vip_of(attempt)).or_default();
            let started_at = now.checked_sub(attempt.age);
            *served_at = started_at
                .filter(|_| judge.is_served(attempt))
                .max(*served_at);
            if judge.is_served(attempt) && !attempt.is_internal {
                self.repeater
                    .record_served_client(service, attempt.sample.tuple.src.to_ip());
            }
        }
    }

    fn find_confirmation(
        &self,
        (name, backend): (&ServiceName, &Backend),
        failure: &BackendFailure,
        judge: Judge<'_>,
    ) -> Confirmation {
        let attempt = &failure.last_failed_attempt;
        if failure.kind == FailureKind::Refused && judge.is_backend_refusing {
            Confirmation::Confirmed
        } else if attempt.is_internal {
            Confirmation::Impossible
        } else if is_judged_by_peer(backend, attempt) {
            Confirmation::Unconfirmed
        } else {
            self.repeater.find_confirmation(name, backend.id)
        }
    }

    /// Returns whether a client has tried to reach `vip` through this node since the agent has started.
    pub(crate) fn has_seen_client_of(&self, vip: IpAddr) -> bool {
        self.served_at_by_vip.contains_key(&vip)
    }

    /// Returns whether a client of `vip` was served after `time`, and none fails.
    pub(crate) fn are_clients_served_since(&self, vip: IpAddr, time: Instant) -> bool {
        self.served_at_by_vip.get(&vip).copied().flatten() > Some(time)
            && !self.findings.iter().any(|(failing, _)| *failing == vip)
    }

    /// Returns a finding for each backend whose clients fail.
    pub(crate) fn list_findings(&self) -> impl Iterator<Item = Finding> {
        let findings = self.findings.iter().map(|(_, finding)| finding.clone());
        findings.chain(self.firewall_prober.list_findings())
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

/// Returns whether an attempt has gone unchanged to another node, which alone sees the replies.
fn is_judged_by_peer(backend: &Backend, attempt: &ConnectionAttempt) -> bool {
    backend.mode() == ForwardingMode::Dsr
        && !backend.is_external_server_without_snat()
        && attempt.reply_tuple.is_none()
}

fn vip_of(attempt: &ConnectionAttempt) -> IpAddr {
    attempt.sample.tuple.dst.to_ip()
}

/// Returns the address and port to which an attempt was sent.
fn attempt_destination(backend: &Backend, attempt: &ConnectionAttempt) -> SocketAddr {
    let port = backend.target_port_for(attempt.sample.tuple.dst_port);
    SocketAddr::new(backend.addr.to_ip(), port.get())
}

impl BackendFailure {
    /// Returns the finding for the backend of the service `name`.
    fn build_finding(&self, name: &ServiceName, backend: &Backend) -> Finding {
        let (tuple, reply) = (
            self.last_failed_attempt.sample.tuple,
            self.last_failed_attempt.reply_tuple,
        );
        let server = attempt_destination(backend, &self.last_failed_attempt);
        let (client, vip) = (tuple.src.to_ip(), tuple.dst.to_ip());
        let snat_source = reply
            .map(|reply| reply.dst.to_ip())
            .filter(|ip| *ip != client);
        let source = snat_source.map_or("the clients".to_owned(), |ip| ip.to_string());
        let is_unchanged = backend.mode() == ForwardingMode::Dsr
            && reply.is_none()
            && self.last_failed_attempt.sample.is_from_socket_lb == 0;
        let report = |id, symptom: &str| {
            Finding::new(
                id,
                name,
                format!("clients of {name} fail: backend {server} {symptom}"),
            )
        };
        let finding = match self.kind {
            FailureKind::Refused => report(FindingId::BackendRefuses, "refuses connections"),
            FailureKind::HandshakeIncomplete => {
                let symptom = "answers them directly on this LAN, but their next packet does not pass the router";
                report(FindingId::RouterDropsHandshakes, symptom).with_remedy(format!(
                    "let the router accept packets to {vip} whose replies it has not seen, as with \
                     `{} -I FORWARD -d {vip} -j ACCEPT`, or masquerade them there",
                    if vip.is_ipv6() { "ip6tables" } else { "iptables" }
                ))
            }
            FailureKind::NoReply if backend.mode() == ForwardingMode::Local && snat_source.is_none() => {
                report(FindingId::BackendSilent, "does not answer").with_remedy(
                    "check that the server runs and that no firewall drops the packets; it sees the clients' own \
                     addresses, so let it admit their networks and route its replies through this node",
                )
            }
            FailureKind::NoReply if is_unchanged => {
                let symptom = format!("does not answer in mode {}", backend.mode_name());
                let server_state = match backend.is_external_server_without_snat() {
                    true => "the server runs and has the virtual IP on its loopback",
                    false => "Naru and the server run on its node",
                };
                report(FindingId::BackendSilent, &symptom).with_remedy(format!(
                    "check that {server_state}, that no firewall drops the packets, and that the switch \
                     admits frames from a source MAC address that starts with 6e:61:72 and from {vip}, \
                     or use mode nat"
                ))
            }
            FailureKind::NoReply => report(FindingId::BackendSilent, "does not answer")
                .with_remedy(format!(
                    "check that the server runs, that no firewall drops packets from {source} to it, and \
                     that it routes its replies to {source} through this node"
                )),
            FailureKind::ReplyLost => {
                report(FindingId::RepliesLost, "answers, but its replies do not reach them")
                    .with_remedy(format!(
                        "check the route to them (`ip route get CLIENT`), and that no firewall or \
                         reverse path filter drops packets from {vip}"
                    ))
            }
            FailureKind::Stalled => report(
                FindingId::DataUnacknowledged,
                "accepts connections, but acknowledges no data",
            ),
        };
        let (failed, judged) = (self.failed_attempt_count, self.evaluated_attempt_count);
        finding.with_evidence(format!(
            "{failed} of {judged} recent attempts, the last from {client}"
        ))
    }
}
