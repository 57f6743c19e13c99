//! Finds the backends whose clients get no answer, from samples of the clients' own connection
//! attempts.
//!
//! Unlike the agent's synthetic test SYNs, a client's attempt uses the service's real forwarding mode,
//! source address and return path. The findings are only reported in the status, and never move a VIP
//! to another node.

use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

use lb_common::{Backend, BackendId, FlowState, ForwardingMode, Protocol};
use lb_node::{
    compile::image::MapImage,
    datapath::{ConnectionAttempt, Datapath, DatapathError},
};

use super::refusals::ConnectionRefusalProber;
use crate::control::{Problem, ProblemKind};

/// The age at which a sampled connection attempt is judged although neither a retransmission nor a
/// reply was seen. TCP repeats a SYN after a second (RFC 6298 section 2.1).
const ANSWER_TIMEOUT: Duration = Duration::from_millis(1200);
/// The time for which clients' packets must go unanswered before a backend is reported as failing.
/// Replacing a pod takes less.
const MIN_FAILURE_TIME: Duration = Duration::from_millis(1800);
/// The time after the last unanswered packet at which a backend is no longer reported as failing.
const RECOVERY_TIME: Duration = Duration::from_secs(3);
/// The number of unanswered packets from which a backend is reported as failing.
const MIN_UNANSWERED_PACKETS: usize = 3;
/// A backend is reported only if at least one in this many connection attempts fails. Fewer failures
/// may be due to the clients themselves.
const MAX_ATTEMPTS_PER_FAILURE: usize = 4;
/// The UDP ports on which every request needs a reply, even from a backend that has never sent one: DNS
/// and NTP.
const UDP_PORTS_WITH_REPLIES: [u16; 2] = [53, 123];

/// Finds the backends whose clients get no answer, from the connection attempts that the BPF program
/// samples.
#[derive(Default)]
pub(crate) struct ConnectionAttemptMonitor {
    /// The current problems, by the index of the service and the backend.
    problems: BTreeMap<(u32, BackendId), Problem>,
    refusal_prober: ConnectionRefusalProber,
}

/// The way in which an attempt has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AttemptFailureKind {
    /// The backend or a firewall has refused the SYN.
    Refused,
    /// No reply has passed this node.
    NoReply,
    /// A reply has passed this node, but the client has not got it.
    ReplyLost,
    /// The handshake is complete, but the first data is not acknowledged.
    Stalled,
}

/// A summary of the failed connection attempts to one backend.
#[derive(Clone, Copy, Debug)]
struct BackendFailure {
    failure: AttemptFailureKind,
    /// The latest attempt that has failed.
    last_failed_attempt: ConnectionAttempt,
    failed_attempt_count: usize,
    evaluated_attempt_count: usize,
}

impl ConnectionAttemptMonitor {
    /// Reads the sampled connection attempts, and updates the list of backends whose clients get no
    /// answer. `image` has the services and backends.
    pub(crate) fn poll(
        &mut self,
        datapath: &Datapath,
        image: &MapImage,
    ) -> Result<(), DatapathError> {
        let mut by_backend: BTreeMap<(u32, BackendId), Vec<ConnectionAttempt>> = BTreeMap::new();
        for attempt in datapath.read_sampled_connection_attempts()? {
            let key = (attempt.sample.service_index, attempt.sample.backend);
            by_backend.entry(key).or_default().push(attempt);
        }
        let find_usable_backend = |id: BackendId| {
            let backend = image.backends.get(&id.index());
            backend
                .filter(|backend| backend.is_healthy_with_id(id) && backend.accepts_new_flows != 0)
        };
        by_backend.retain(|(_, id), _| find_usable_backend(*id).is_some());
        self.refusal_prober.remove_old_probes();
        let mut problems = BTreeMap::new();
        let failing_services = find_services_with_only_failed_attempts(&by_backend);
        for (key @ (service, id), attempts) in by_backend {
            let backend = find_usable_backend(id);
            let (Some(name), Some(backend)) = (image.service_names.get(&service), backend) else {
                continue;
            };
            // A single abandoned attempt is no reason to bother the server.
            let mut abandoned = attempts.iter().filter(|attempt| is_abandoned(attempt));
            let is_refusing = abandoned.nth(1).is_some_and(|attempt| {
                self.refusal_prober
                    .poll_whether_server_refuses(attempt_destination(backend, attempt))
            });
            let failure_of_service = failing_services.get(&service).copied();
            let failure_of_service = failure_of_service
                .filter(|failure| failure.last_failed_attempt.sample.backend == id);
            let Some(failing) =
                detect_backend_failure(&attempts, is_refusing).or(failure_of_service)
            else {
                continue;
            };
            // Syslog and similar protocols have no replies, and those of mode `dsr` take another way.
            let port = failing.last_failed_attempt.sample.tuple.dst_port.get();
            let must_see_replies = is_tcp(&failing.last_failed_attempt)
                || UDP_PORTS_WITH_REPLIES.contains(&port) && backend.mode() != ForwardingMode::Dsr;
            if !must_see_replies && datapath.backend_stats(id.index())?.packets_to_clients == 0 {
                continue;
            }
            let problem = Problem {
                kind: ProblemKind::ClientsFail,
                affected_object: name.to_string(),
                message: format!("clients of {name} fail: {}", failing.describe(backend)),
            };
            if !self.problems.contains_key(&key) {
                tracing::warn!("{}", problem.message);
            }
            problems.insert(key, problem);
        }
        self.problems = problems;
        Ok(())
    }

    /// Returns a problem for each backend whose clients fail.
    pub(crate) fn problems(&self) -> impl Iterator<Item = Problem> {
        self.problems.values().cloned()
    }
}

/// Returns a failure summary for each service whose sampled TCP connection attempts have all failed.
/// This complements the check per backend: the few attempts of a single client may be spread over so
/// many backends that none has enough failures to be reported.
fn find_services_with_only_failed_attempts(
    by_backend: &BTreeMap<(u32, BackendId), Vec<ConnectionAttempt>>,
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
            let failure = detect_backend_failure(&attempts, false)?;
            (failure.failed_attempt_count == failure.evaluated_attempt_count)
                .then_some((service, failure))
        });
    failures.collect()
}

/// Summarizes the failed connection attempts to one backend. Returns `None` unless enough of them have
/// failed, for long enough. `is_refusing` says whether the backend has refused a connection of the
/// agent.
fn detect_backend_failure(
    attempts: &[ConnectionAttempt],
    is_refusing: bool,
) -> Option<BackendFailure> {
    let outcomes = attempts
        .iter()
        .filter_map(|attempt| Some((classify_attempt_outcome(attempt, is_refusing)?, attempt)));
    let outcomes: Vec<(Result<(), AttemptFailureKind>, &ConnectionAttempt)> = outcomes.collect();
    let failed = outcomes
        .iter()
        .filter_map(|(outcome, attempt)| Some((outcome.err()?, *attempt)));
    let (failure, latest) = failed
        .clone()
        .min_by_key(|(_, attempt)| attempt.time_since_last_transmission)?;
    let oldest = failed.clone().map(|(_, attempt)| attempt.age).max()?;
    let count_packets = |(_, attempt): (_, &ConnectionAttempt)| {
        1 + usize::from(
            attempt
                .sample
                .syn_retransmissions
                .max(attempt.sample.delayed_or_resent_first_data_count),
        )
    };
    let failed_count = failed.clone().count();
    // Once several attempts have failed, the successes before them no longer speak for the backend.
    let judged = outcomes
        .iter()
        .filter(|(_, attempt)| failed_count < MIN_UNANSWERED_PACKETS || attempt.age <= oldest)
        .count();
    let is_failing = latest.time_since_last_transmission <= RECOVERY_TIME
        && oldest.saturating_sub(latest.time_since_last_transmission) >= MIN_FAILURE_TIME
        && failed.map(count_packets).sum::<usize>() >= MIN_UNANSWERED_PACKETS
        && failed_count * MAX_ATTEMPTS_PER_FAILURE >= judged;
    is_failing.then_some(BackendFailure {
        failure,
        last_failed_attempt: *latest,
        failed_attempt_count: failed_count,
        evaluated_attempt_count: judged,
    })
}

/// Returns whether a sampled connection attempt of a client was answered, or else how it failed.
/// Returns `None` if that is not known yet. `is_refusing` says whether the backend has refused the
/// agent's own connection.
fn classify_attempt_outcome(
    attempt: &ConnectionAttempt,
    is_refusing: bool,
) -> Option<Result<(), AttemptFailureKind>> {
    let has = |flag| attempt.state.is_some_and(|state| state.contains(flag));
    let is_overdue = attempt.age >= ANSWER_TIMEOUT;
    if !is_tcp(attempt) {
        return match has(FlowState::REPLIED) {
            true => Some(Ok(())),
            false => {
                (is_overdue && attempt.state.is_some()).then_some(Err(AttemptFailureKind::NoReply))
            }
        };
    }
    if attempt.sample.delayed_or_resent_first_data_count >= 2 {
        return Some(Err(AttemptFailureKind::Stalled));
    } else if has(FlowState::CONFIRMED) {
        return is_overdue.then_some(Ok(()));
    } else if has(FlowState::BACKEND_RST) || is_refusing && is_abandoned(attempt) {
        return Some(Err(AttemptFailureKind::Refused));
    }
    match attempt.sample.syn_retransmissions {
        // The SYNs of a flood or a scan are not repeated, so they count as answered.
        0 => is_overdue.then_some(Ok(())),
        // Without a flow entry, only the next repeat shows that this one was not answered either.
        1 if attempt.state.is_none() => None,
        _ if has(FlowState::REPLIED) => Some(Err(AttemptFailureKind::ReplyLost)),
        _ => Some(Err(AttemptFailureKind::NoReply)),
    }
}

/// Returns whether neither an answer nor another packet of the client has followed a SYN.
fn is_abandoned(attempt: &ConnectionAttempt) -> bool {
    let answered = FlowState::REPLIED.0 | FlowState::CONFIRMED.0 | FlowState::BACKEND_RST.0;
    is_tcp(attempt)
        && attempt.age >= ANSWER_TIMEOUT
        && attempt.sample.syn_retransmissions == 0
        && attempt.state.is_some_and(|state| state.0 & answered == 0)
}

/// Returns the address and port to which an attempt was sent.
fn attempt_destination(backend: &Backend, attempt: &ConnectionAttempt) -> SocketAddr {
    let port = backend.target_port_for(attempt.sample.tuple.dst_port);
    SocketAddr::new(backend.addr.to_ip(), port.get())
}

fn is_tcp(attempt: &ConnectionAttempt) -> bool {
    attempt.sample.tuple.protocol == Protocol::Tcp as u8
}

impl BackendFailure {
    /// Describes the failure, its likely causes and the evidence.
    fn describe(&self, backend: &Backend) -> String {
        let (tuple, reply) = (
            self.last_failed_attempt.sample.tuple,
            self.last_failed_attempt.reply_tuple,
        );
        let server = attempt_destination(backend, &self.last_failed_attempt);
        let (client, vip) = (tuple.src.to_ip(), tuple.dst.to_ip());
        let source = reply.map_or(client, |reply| reply.dst.to_ip());
        let is_unchanged = backend.mode() == ForwardingMode::Dsr
            && reply.is_none()
            && self.last_failed_attempt.sample.is_from_socket_lb == 0;
        let cause = match self.failure {
            AttemptFailureKind::Refused => "refuses connections; check that the server runs and listens on \
                                 this port and that no firewall rejects them, and give the service \
                                 a health check"
                .to_owned(),
            AttemptFailureKind::NoReply if is_unchanged => format!(
                "does not answer in mode {}; check that {}, that no firewall drops the packets, and \
                 that the switch admits frames from a source MAC address that starts with 6e:61:72 \
                 and from {vip}, or use mode nat",
                backend.mode_name(),
                match backend.is_external_server_without_snat() {
                    true => "the server runs and has the virtual IP on its loopback",
                    false => "Naru and the server run on its node",
                },
            ),
            AttemptFailureKind::NoReply => format!(
                "does not answer; check that the server runs, that no firewall drops packets from \
                 {source} to it, and that it routes its replies to {source} through this node"
            ),
            AttemptFailureKind::ReplyLost => format!(
                "answers, but its replies do not reach them; check the route to them (`ip route get \
                 {client}`), and that no firewall or reverse path filter drops packets from {vip}"
            ),
            AttemptFailureKind::Stalled => "accepts connections, but acknowledges no data; look for a firewall or \
                                 NAT rule that hits open connections, and for a smaller MTU on the way"
                .to_owned(),
        };
        let (failed, judged) = (self.failed_attempt_count, self.evaluated_attempt_count);
        format!(
            "backend {server} {cause} ({failed} of {judged} recent attempts, the last from {client})"
        )
    }
}

#[cfg(test)]
mod tests {
    use lb_common::{Addr, Port, Tuple, attempt::ConnectionAttemptSample};

    use super::*;

    const ESTABLISHED: FlowState = FlowState(FlowState::REPLIED.0 | FlowState::CONFIRMED.0);

    /// Returns a TCP attempt whose SYN was repeated `syn_repeats` times, once a second.
    fn attempt(age_ms: u64, syn_repeats: u8, state: Option<FlowState>) -> ConnectionAttempt {
        let (any, port) = (Addr::UNSPECIFIED, Port::new(80));
        ConnectionAttempt {
            sample: ConnectionAttemptSample {
                tuple: Tuple::new(any, port, any, port, Protocol::Tcp as u8),
                syn_retransmissions: syn_repeats,
                ..ConnectionAttemptSample::default()
            },
            age: Duration::from_millis(age_ms),
            time_since_last_transmission: Duration::from_millis(
                age_ms - 1000 * u64::from(syn_repeats),
            ),
            state,
            reply_tuple: None,
        }
    }

    fn failure_of(attempts: &[ConnectionAttempt]) -> Option<AttemptFailureKind> {
        detect_backend_failure(attempts, false).map(|failing| failing.failure)
    }

    #[test]
    fn one_hanging_client_is_a_failure_unless_the_others_are_served() {
        let hanging = attempt(2500, 2, Some(FlowState::NEW));
        assert_eq!(failure_of(&[hanging]), Some(AttemptFailureKind::NoReply));
        let mut attempts = vec![attempt(2000, 0, Some(ESTABLISHED)); 4];
        attempts.push(hanging);
        assert_eq!(failure_of(&attempts), None);
    }

    #[test]
    fn the_state_of_the_flow_tells_where_the_answer_is_lost() {
        let failure_in = |state| failure_of(&[attempt(2500, 2, state)]);
        assert_eq!(
            failure_in(Some(FlowState::REPLIED)),
            Some(AttemptFailureKind::ReplyLost)
        );
        assert_eq!(failure_in(None), Some(AttemptFailureKind::NoReply));
        assert_eq!(failure_in(Some(ESTABLISHED)), None);
        let mut stalled = attempt(2500, 0, Some(ESTABLISHED));
        (
            stalled.sample.delayed_or_resent_first_data_count,
            stalled.time_since_last_transmission,
        ) = (2, Duration::ZERO);
        assert_eq!(failure_of(&[stalled]), Some(AttemptFailureKind::Stalled));
    }

    #[test]
    fn lone_syns_are_a_failure_only_if_the_backend_refuses_the_agent_too() {
        let attempts = [4000, 3000, 1500].map(|age| attempt(age, 0, Some(FlowState::NEW)));
        assert_eq!(failure_of(&attempts), None);
        let failure = detect_backend_failure(&attempts, true).map(|failing| failing.failure);
        assert_eq!(failure, Some(AttemptFailureKind::Refused));
    }

    #[test]
    fn a_flood_a_moment_of_refusals_and_a_past_outage_are_no_failure() {
        let series = |ages: [u64; 3], state| ages.map(|age| attempt(age, 0, Some(state)));
        assert_eq!(
            failure_of(&series([4000, 3000, 1500], FlowState::REPLIED)),
            None
        );
        assert_eq!(
            failure_of(&series([900, 500, 100], FlowState::BACKEND_RST)),
            None
        );
        assert_eq!(
            failure_of(&series([6000, 5000, 3500], FlowState::BACKEND_RST)),
            None
        );
        let lasting = series([3000, 2000, 100], FlowState::BACKEND_RST);
        assert_eq!(failure_of(&lasting), Some(AttemptFailureKind::Refused));
    }
}
