//! Decides from the sampled connection attempts to a backend whether its clients fail. Does no I/O.

use std::{convert::identity, time::Duration};

use lb_common::{FlowState, Protocol};
use lb_datapath::ConnectionAttempt;

/// The age at which a sampled connection attempt is judged although neither a retransmission nor a
/// reply was seen. TCP repeats a SYN after a second (RFC 6298 section 2.1).
const ANSWER_TIMEOUT: Duration = Duration::from_millis(1200);
/// The time for which clients' packets must go unanswered before a backend is reported as failing.
/// Replacing a pod takes less.
const MIN_FAILURE_TIME: Duration = Duration::from_millis(1800);
/// The time after the last unanswered packet for which a failure counts as going on, even if other
/// clients are served.
const ONGOING_TIME: Duration = Duration::from_secs(3);
/// The time for which a failed attempt counts if no client is served after it.
const MEMORY_TIME: Duration = Duration::from_secs(300);
/// The number of failed attempts that are remembered for a backend.
const MAX_REMEMBERED_ATTEMPTS: usize = 8;
/// The number of unanswered packets from which a backend is reported as failing.
const MIN_UNANSWERED_PACKETS: usize = 3;
/// A backend is reported only if at least one in this many connection attempts fails. Fewer failures
/// may be due to the clients themselves.
const MAX_ATTEMPTS_PER_FAILURE: usize = 4;

/// The way in which an attempt has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FailureKind {
    /// The backend or a firewall has refused the SYN or the datagram.
    Refused,
    /// No reply has passed this node.
    NoReply,
    /// A reply has passed this node, but the client has not got it.
    ReplyLost,
    /// The client has got the SYN-ACK, but its ACK has not come back through the router.
    HandshakeIncomplete,
    /// The handshake is complete, but the first data is not acknowledged.
    Stalled,
}

/// A summary of the failed connection attempts to one backend.
#[derive(Clone, Copy, Debug)]
pub(super) struct BackendFailure {
    pub(super) kind: FailureKind,
    pub(super) last_failed_attempt: ConnectionAttempt,
    pub(super) failed_attempt_count: usize,
    pub(super) evaluated_attempt_count: usize,
}

/// Classifies sampled connection attempts, with the facts that the samples lack.
#[derive(Clone, Copy)]
pub(super) struct Judge<'a> {
    /// Whether the backend has refused the agent's own connection.
    pub(super) is_backend_refusing: bool,
    /// Whether the host's rules explain a failed attempt, or the agent's probe has failed too.
    pub(super) is_failure_confirmed: bool,
    /// Returns whether an attempt has come through a router that its replies bypass.
    pub(super) do_replies_bypass_router: &'a dyn Fn(&ConnectionAttempt) -> bool,
}

impl BackendFailure {
    pub(super) fn is_ongoing(&self) -> bool {
        self.last_failed_attempt.time_since_last_transmission <= ONGOING_TIME
    }

    /// Returns whether the backend has not taken the connections. If it has answered, the clients may
    /// have been at fault. Without a flow entry, a single client's last SYN may have succeeded unseen.
    pub(super) const fn is_backend_at_fault(&self) -> bool {
        matches!(self.kind, FailureKind::Refused | FailureKind::NoReply)
            && (self.last_failed_attempt.state.is_some() || self.failed_attempt_count > 1)
    }
}

impl Judge<'_> {
    /// Returns a judge that also counts the attempts which are failures only with a confirmation.
    pub(super) const fn assume_confirmation(self) -> Self {
        Self {
            is_failure_confirmed: true,
            ..self
        }
    }

    /// Returns whether the backend has not taken `attempt`, longer ago than a server's restart takes.
    pub(super) fn is_worth_a_probe(&self, attempt: &ConnectionAttempt) -> bool {
        let outcome = self.assume_confirmation().classify_outcome(attempt);
        attempt.age >= ANSWER_TIMEOUT
            && matches!(
                outcome,
                Some(Err(FailureKind::Refused | FailureKind::NoReply))
            )
    }

    /// Summarizes the failed attempts to one backend. Returns `None` unless enough of them have failed,
    /// for long enough, or the agent has confirmed the failure.
    pub(super) fn detect_failure(&self, attempts: &[ConnectionAttempt]) -> Option<BackendFailure> {
        let outcomes = attempts
            .iter()
            .filter_map(|attempt| Some((self.classify_outcome(attempt)?, attempt)));
        let outcomes: Vec<(Result<(), FailureKind>, &ConnectionAttempt)> = outcomes.collect();
        let failed = outcomes
            .iter()
            .filter_map(|(outcome, attempt)| Some((outcome.err()?, *attempt)));
        let (kind, latest) = self.find_latest_failure(attempts)?;
        let oldest = failed.clone().map(|(_, attempt)| attempt.age).max()?;
        let count_packets = |(_, attempt): (_, &ConnectionAttempt)| {
            let sample = &attempt.sample;
            1 + usize::from(
                sample
                    .syn_retransmissions
                    .max(sample.delayed_or_resent_first_data_count),
            )
        };
        let failed_count = failed.clone().count();
        // Once several attempts have failed, the successes before them no longer speak for the backend.
        let judged = outcomes
            .iter()
            .filter(|(_, attempt)| failed_count < MIN_UNANSWERED_PACKETS || attempt.age <= oldest)
            .count();
        let failure = BackendFailure {
            kind,
            last_failed_attempt: *latest,
            failed_attempt_count: failed_count,
            evaluated_attempt_count: judged,
        };
        let is_confirmed = kind == FailureKind::Refused && self.is_backend_refusing
            || self.is_failure_confirmed && oldest >= MIN_FAILURE_TIME;
        let is_frequent = oldest.saturating_sub(latest.time_since_last_transmission)
            >= MIN_FAILURE_TIME
            && failed.map(count_packets).sum::<usize>() >= MIN_UNANSWERED_PACKETS
            && failed_count * MAX_ATTEMPTS_PER_FAILURE >= judged;
        let stands = failure.is_ongoing() || self.does_failure_stand(latest, attempts);
        (stands && (is_confirmed || is_frequent)).then_some(failure)
    }

    /// Returns the latest failed attempts that nothing has disproved. The BPF program keeps a sample only
    /// for seconds, and a user may ask minutes later.
    pub(super) fn select_attempts_to_remember(
        &self,
        attempts: &[ConnectionAttempt],
    ) -> Vec<ConnectionAttempt> {
        let standing = attempts
            .iter()
            .filter(|attempt| self.does_failure_stand(attempt, attempts));
        let mut standing: Vec<_> = standing.copied().collect();
        standing.sort_by_key(|attempt| attempt.age);
        standing.truncate(MAX_REMEMBERED_ATTEMPTS);
        standing
    }

    /// Returns the latest attempt that has failed, however few have.
    pub(super) fn find_latest_failure<'a>(
        &self,
        attempts: impl IntoIterator<Item = &'a ConnectionAttempt>,
    ) -> Option<(FailureKind, &'a ConnectionAttempt)> {
        let failed = attempts
            .into_iter()
            .filter_map(|attempt| Some((self.classify_outcome(attempt)?.err()?, attempt)));
        failed.min_by_key(|(_, attempt)| attempt.time_since_last_transmission)
    }

    /// Returns whether `attempt` has failed, and neither a later one of `attempts` nor the agent's own
    /// connection has shown that the backend works.
    fn does_failure_stand(
        &self,
        attempt: &ConnectionAttempt,
        attempts: &[ConnectionAttempt],
    ) -> bool {
        let Some(Err(kind)) = self.classify_outcome(attempt) else {
            return false;
        };
        let mut later = attempts.iter().filter(|other| other.age < attempt.age);
        attempt.time_since_last_transmission < MEMORY_TIME
            && (kind != FailureKind::Refused || self.is_failure_confirmed)
            && !later.any(|other| self.is_served(other))
    }

    /// Returns whether the clients that this backend fails get another one, provided that the service has
    /// retries. `is_avoided` says whether new flows avoid the backend after a refusal.
    pub(super) fn do_failed_clients_move_on(
        &self,
        attempts: &[ConnectionAttempt],
        is_avoided: impl Fn(&ConnectionAttempt) -> bool,
    ) -> bool {
        let moves_on = |attempt: &ConnectionAttempt| {
            let kind = self.classify_outcome(attempt)?.err()?;
            let can_be_retried = is_tcp(attempt) && attempt.sample.is_from_socket_lb == 0;
            // A silent backend is left only at a retransmission.
            let awaits_retry = can_be_retried
                && kind == FailureKind::NoReply
                && attempt.sample.syn_retransmissions == 1
                && attempt.age < 2 * ANSWER_TIMEOUT;
            if attempt.sample.was_retried() {
                Some(true)
            } else if has_flag(attempt, FlowState::BACKEND_RST) {
                Some(can_be_retried || is_avoided(attempt))
            } else {
                (!awaits_retry).then_some(false)
            }
        };
        attempts.iter().filter_map(moves_on).all(identity)
    }

    /// Returns whether the client of `attempt` was served. Without a flow entry, a SYN that is not
    /// repeated is all that this node sees of that.
    pub(super) fn is_served(&self, attempt: &ConnectionAttempt) -> bool {
        let is_half_open =
            |state: FlowState| is_tcp(attempt) && !state.contains(FlowState::CONFIRMED);
        self.classify_outcome(attempt) == Some(Ok(())) && !attempt.state.is_some_and(is_half_open)
    }

    /// Returns whether an attempt was answered, or else how it failed. Returns `None` if that is not
    /// known yet.
    fn classify_outcome(&self, attempt: &ConnectionAttempt) -> Option<Result<(), FailureKind>> {
        let has = |flag| has_flag(attempt, flag);
        let is_overdue = attempt.age >= ANSWER_TIMEOUT;
        if !is_tcp(attempt) {
            return match has(FlowState::REPLIED) {
                true => Some(Ok(())),
                false if has(FlowState::BACKEND_RST) => Some(Err(FailureKind::Refused)),
                false if self.is_backend_refusing => {
                    is_overdue.then_some(Err(FailureKind::Refused))
                }
                false => {
                    (is_overdue && attempt.state.is_some()).then_some(Err(FailureKind::NoReply))
                }
            };
        }
        if attempt.sample.delayed_or_resent_first_data_count >= 2 {
            return Some(Err(FailureKind::Stalled));
        } else if has(FlowState::CONFIRMED) {
            return is_overdue.then_some(Ok(()));
        } else if has(FlowState::BACKEND_RST) || self.is_backend_refusing && is_abandoned(attempt) {
            return Some(Err(FailureKind::Refused));
        }
        let awaits_ack = has(FlowState::REPLIED) && !has(FlowState::CLIENT_RST);
        match attempt.sample.syn_retransmissions {
            0 if awaits_ack && (self.do_replies_bypass_router)(attempt) => {
                is_overdue.then_some(Err(FailureKind::HandshakeIncomplete))
            }
            0 if self.is_failure_confirmed && is_abandoned(attempt) => {
                Some(Err(FailureKind::NoReply))
            }
            // The SYNs of a flood or a scan are not repeated, so they count as answered.
            0 => is_overdue.then_some(Ok(())),
            // Without a flow entry, only the next repeat shows that this one was not answered either.
            1 if attempt.state.is_none() => None,
            _ if has(FlowState::REPLIED) => Some(Err(FailureKind::ReplyLost)),
            _ => Some(Err(FailureKind::NoReply)),
        }
    }
}

/// Returns the age of the latest attempt that the backend has taken.
pub(super) fn find_age_of_latest_answer(attempts: &[ConnectionAttempt]) -> Option<Duration> {
    let answered = attempts.iter().filter(|attempt| {
        is_tcp(attempt) && has_flag(attempt, FlowState::CONFIRMED)
            || has_flag(attempt, FlowState::REPLIED) && !has_flag(attempt, FlowState::BACKEND_RST)
    });
    answered.map(|attempt| attempt.age).min()
}

/// Returns whether neither an answer nor another packet of the client has followed a SYN.
fn is_abandoned(attempt: &ConnectionAttempt) -> bool {
    let answered = FlowState::REPLIED.0 | FlowState::CONFIRMED.0 | FlowState::BACKEND_RST.0;
    is_tcp(attempt)
        && attempt.age >= ANSWER_TIMEOUT
        && attempt.sample.syn_retransmissions == 0
        && attempt.state.is_some_and(|state| state.0 & answered == 0)
}

fn has_flag(attempt: &ConnectionAttempt, flag: FlowState) -> bool {
    attempt.state.is_some_and(|state| state.contains(flag))
}

pub(super) fn is_tcp(attempt: &ConnectionAttempt) -> bool {
    attempt.sample.tuple.protocol == Protocol::Tcp as u8
}

#[cfg(test)]
mod tests {
    use lb_common::{Addr, Port, Tuple, attempt::ConnectionAttemptSample};

    use super::*;

    const ESTABLISHED: FlowState = FlowState(FlowState::REPLIED.0 | FlowState::CONFIRMED.0);

    const JUDGE: Judge<'_> = Judge {
        is_backend_refusing: false,
        is_failure_confirmed: false,
        do_replies_bypass_router: &|_| false,
    };
    const JUDGE_AFTER_REFUSAL: Judge<'_> = Judge {
        is_backend_refusing: true,
        is_failure_confirmed: true,
        ..JUDGE
    };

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
            is_internal: false,
        }
    }

    #[test]
    fn failed_clients_move_on_by_a_retry_or_by_avoidance_but_not_if_they_give_up() {
        let moves_on = |attempt, is_avoided| {
            JUDGE_AFTER_REFUSAL.do_failed_clients_move_on(&[attempt], |_| is_avoided)
        };
        let refused = attempt(2000, 0, Some(FlowState::BACKEND_RST));
        let (mut of_socket, mut retried) = (refused, attempt(3000, 1, Some(FlowState::NEW)));
        of_socket.sample.is_from_socket_lb = 1;
        assert!(moves_on(refused, false));
        assert!(moves_on(of_socket, true) && !moves_on(of_socket, false));
        assert!(!moves_on(retried, true));
        retried.sample.record_retry(FlowState::NEW, 0);
        assert!(moves_on(retried, false));
        assert!(!moves_on(attempt(2000, 0, Some(FlowState::NEW)), true));
    }

    fn failure_of(attempts: &[ConnectionAttempt]) -> Option<FailureKind> {
        JUDGE.detect_failure(attempts).map(|failure| failure.kind)
    }

    #[test]
    fn one_hanging_client_is_a_failure_unless_the_others_are_served() {
        let hanging = attempt(2500, 2, Some(FlowState::NEW));
        assert_eq!(failure_of(&[hanging]), Some(FailureKind::NoReply));
        let mut attempts = vec![attempt(2000, 0, Some(ESTABLISHED)); 4];
        attempts.push(hanging);
        assert_eq!(failure_of(&attempts), None);
    }

    #[test]
    fn the_state_of_the_flow_tells_where_the_answer_is_lost() {
        let failure_in = |state| failure_of(&[attempt(2500, 2, state)]);
        assert_eq!(
            failure_in(Some(FlowState::REPLIED)),
            Some(FailureKind::ReplyLost)
        );
        assert_eq!(failure_in(None), Some(FailureKind::NoReply));
        assert_eq!(failure_in(Some(ESTABLISHED)), None);
        let mut stalled = attempt(2500, 0, Some(ESTABLISHED));
        (
            stalled.sample.delayed_or_resent_first_data_count,
            stalled.time_since_last_transmission,
        ) = (2, Duration::ZERO);
        assert_eq!(failure_of(&[stalled]), Some(FailureKind::Stalled));
    }

    #[test]
    fn lone_syns_are_a_failure_only_if_the_backend_refuses_the_agent_too() {
        let attempts = [4000, 3000, 1500].map(|age| attempt(age, 0, Some(FlowState::NEW)));
        assert_eq!(failure_of(&attempts), None);
        let failure = JUDGE_AFTER_REFUSAL
            .detect_failure(&attempts)
            .map(|failure| failure.kind);
        assert_eq!(failure, Some(FailureKind::Refused));
    }

    #[test]
    fn one_refusal_is_a_failure_while_the_backend_refuses_the_agent_too() {
        let refused = [attempt(60_000, 0, Some(FlowState::BACKEND_RST))];
        assert!(JUDGE_AFTER_REFUSAL.detect_failure(&refused).is_some());
        assert_eq!(failure_of(&refused), None);
        assert!(JUDGE.select_attempts_to_remember(&refused).is_empty());
    }

    #[test]
    fn one_short_try_is_a_failure_if_the_agent_fails_too() {
        let judge = Judge {
            is_failure_confirmed: true,
            ..JUDGE
        };
        let attempts = [attempt(2500, 1, Some(FlowState::NEW))];
        assert_eq!(failure_of(&attempts), None);
        assert!(judge.detect_failure(&attempts).is_some());
    }

    #[test]
    fn a_failure_stands_for_five_minutes_unless_a_later_client_is_served() {
        let hanging = |age| attempt(age, 2, Some(FlowState::NEW));
        let scan = attempt(2000, 0, Some(FlowState::REPLIED));
        let served = attempt(2000, 0, Some(ESTABLISHED));
        for (attempts, stands) in [
            (&[hanging(290_000)][..], true),
            (&[hanging(290_000), scan], true),
            (&[hanging(290_000), served], false),
            (&[hanging(310_000)], false),
        ] {
            assert_eq!(failure_of(attempts).is_some(), stands, "{attempts:?}");
            assert_eq!(
                JUDGE.select_attempts_to_remember(attempts).len(),
                usize::from(stands)
            );
        }
    }

    #[test]
    fn a_single_attempt_whose_outcome_this_node_cannot_see_does_not_blame_the_backend() {
        let is_blamed = |state| {
            let failure = JUDGE.detect_failure(&[attempt(60_000, 2, state)]);
            failure.unwrap().is_backend_at_fault()
        };
        assert_eq!(
            [Some(FlowState::NEW), Some(FlowState::REPLIED), None].map(is_blamed),
            [true, false, false]
        );
    }

    #[test]
    fn missing_acks_are_a_failure_only_if_replies_bypass_the_router_and_no_scanner_resets() {
        let judge = Judge {
            do_replies_bypass_router: &|_| true,
            ..JUDGE
        };
        let kind_in = |state| {
            let attempts = [4000, 3000, 1500].map(|age| attempt(age, 0, Some(state)));
            judge.detect_failure(&attempts).map(|failure| failure.kind)
        };
        assert_eq!(
            kind_in(FlowState::REPLIED),
            Some(FailureKind::HandshakeIncomplete)
        );
        assert_eq!(
            kind_in(FlowState(FlowState::REPLIED.0 | FlowState::CLIENT_RST.0)),
            None
        );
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
        assert_eq!(failure_of(&lasting), Some(FailureKind::Refused));
    }
}
