//! Decides whether this node should leave a VIP to the others. Does no I/O.
//!
//! An owner yields only if real clients fail, its own rules or probes confirm that, and another node has
//! found that it would do better. A fault of the service is the same on every node, and no single client
//! can fake one of the node. A firewall that shuts the whole VIP needs no further proof.

use std::time::Instant;

use super::probes::ProbeResult;

/// A backend that stands for those of a VIP. All nodes select the same ones.
#[derive(Clone, Copy)]
pub(crate) struct Witness {
    pub(crate) is_remote: bool,
    /// Whether the backend is on a node that reports a failure, whose firewall may also keep this one out.
    pub(crate) is_on_failing_peer: bool,
    pub(crate) result: Option<ProbeResult>,
}

/// The confirmed failures of a VIP's clients.
#[derive(Clone, Copy, Default)]
pub(crate) struct ClientFailures {
    pub(crate) on_this_host: bool,
    pub(crate) at_remote_backend: bool,
}

/// The present knowledge about one VIP.
#[derive(Clone, Default)]
pub(crate) struct Evidence {
    pub(crate) is_owner: bool,
    /// Whether the host's rules or routes would keep an ordinary client from a local backend.
    pub(crate) has_host_fault: bool,
    /// Whether the host's firewall shuts every frontend of the VIP to all clients.
    pub(crate) is_shut: bool,
    /// Whether the replies of all backends would miss reverse NAT.
    pub(crate) do_all_replies_bypass: bool,
    pub(crate) client_failures: ClientFailures,
    pub(crate) does_peer_fail: bool,
    pub(crate) does_peer_pass: bool,
    pub(crate) witnesses: Vec<Witness>,
}

/// This node's fitness for one VIP.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Fitness {
    /// Whether elections should prefer other nodes.
    pub(crate) is_degraded: bool,
    /// Whether this node must not announce the VIP at all.
    pub(crate) is_unfit: bool,
    /// Whether this node has yielded the VIP because it alone reaches no remote backend.
    pub(crate) is_cut_off: bool,
    /// The verdict to gossip: `false` for an owner that fails, and `true` for a node that would do better.
    pub(crate) has_passed: Option<bool>,
    peer_passed_at: Option<Instant>,
}

impl Witness {
    pub(crate) fn is_reached(&self) -> bool {
        self.result.is_some_and(ProbeResult::has_arrived)
    }
}

impl Fitness {
    /// Returns whether the next judgement depends on probes of the witnesses.
    pub(crate) const fn needs_probes(self, evidence: &Evidence) -> bool {
        self.is_cut_off
            || evidence.is_owner && evidence.client_failures.at_remote_backend
            || evidence.does_peer_fail && !evidence.has_host_fault
    }

    pub(crate) fn judge_evidence(self, evidence: &Evidence, now: Instant) -> Self {
        let &Evidence {
            is_owner,
            has_host_fault,
            client_failures,
            does_peer_fail,
            does_peer_pass,
            ..
        } = evidence;
        let peer_passed_at = does_peer_pass.then(|| self.peer_passed_at.unwrap_or(now));
        let witnesses = || evidence.witnesses.iter();
        let remote = || witnesses().filter(|witness| witness.is_remote);
        let lacks_remote_answer = remote().next().is_some() && !remote().any(Witness::is_reached);
        let all_probed_at = remote()
            .map(|witness| witness.result.map(|result| result.sent_at))
            .min()
            .flatten();
        let fails_remotely = is_owner
            && client_failures.at_remote_backend
            && lacks_remote_answer
            && all_probed_at.is_some();
        // A probe from before the peer's pass may have met a fault that has just been repaired.
        let is_cut_off = self.is_cut_off && lacks_remote_answer
            || fails_remotely && does_peer_pass && all_probed_at > peer_passed_at;
        let fails_locally = is_owner && has_host_fault && client_failures.on_this_host;
        let would_serve = !has_host_fault
            && !evidence.is_shut
            && witnesses().all(|witness| witness.is_reached() || witness.is_on_failing_peer)
            && (evidence.witnesses.is_empty() || witnesses().any(Witness::is_reached));
        let is_degraded = match is_owner {
            true => fails_locally && does_peer_pass,
            false => has_host_fault || does_peer_fail && !would_serve,
        };
        Self {
            is_degraded: is_degraded || is_cut_off || evidence.is_shut,
            is_unfit: evidence.do_all_replies_bypass
                && (self.is_unfit || client_failures.on_this_host),
            is_cut_off,
            has_passed: match fails_locally || fails_remotely {
                true => Some(false),
                false => (does_peer_fail && would_serve).then_some(true),
            },
            peer_passed_at,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{
        super::probes::ProbeOutcome::{self, Answered, Silent},
        *,
    };

    fn build_witness(outcome: ProbeOutcome, sent_at: Instant) -> Witness {
        Witness {
            is_remote: true,
            is_on_failing_peer: false,
            result: Some(ProbeResult { outcome, sent_at }),
        }
    }

    #[test]
    fn an_owner_yields_only_for_a_probe_after_the_peers_pass_and_until_one_arrives() {
        let [start, passed, later] =
            [0, 1, 2].map(|seconds| Instant::now() + Duration::from_secs(seconds));
        let mut evidence = Evidence {
            is_owner: true,
            does_peer_pass: true,
            witnesses: vec![build_witness(Silent, start)],
            ..Evidence::default()
        };
        evidence.client_failures.at_remote_backend = true;
        let waiting = Fitness::default().judge_evidence(&evidence, passed);
        assert_eq!(
            (waiting.is_degraded, waiting.has_passed),
            (false, Some(false))
        );
        evidence.witnesses = vec![build_witness(Silent, later)];
        let yielding = waiting.judge_evidence(&evidence, later);
        for (outcome, is_degraded) in [(Silent, true), (Answered, false)] {
            let as_standby = Evidence {
                witnesses: vec![build_witness(outcome, later)],
                ..Evidence::default()
            };
            assert_eq!(
                yielding.judge_evidence(&as_standby, later).is_degraded,
                is_degraded
            );
        }
    }

    #[test]
    fn a_standby_does_not_pass_while_a_backend_is_dead_for_it_too() {
        let now = Instant::now();
        for (outcome, has_passed) in [(Silent, None), (Answered, Some(true))] {
            let evidence = Evidence {
                does_peer_fail: true,
                witnesses: vec![build_witness(Answered, now), build_witness(outcome, now)],
                ..Evidence::default()
            };
            assert_eq!(
                Fitness::default().judge_evidence(&evidence, now).has_passed,
                has_passed
            );
        }
    }

    #[test]
    fn neither_the_rules_alone_nor_a_client_alone_moves_an_address() {
        for (has_host_fault, do_clients_fail) in [(true, false), (false, true), (true, true)] {
            let mut evidence = Evidence {
                is_owner: true,
                does_peer_pass: true,
                has_host_fault,
                ..Evidence::default()
            };
            evidence.client_failures.on_this_host = do_clients_fail;
            let fitness = Fitness::default().judge_evidence(&evidence, Instant::now());
            assert_eq!(fitness.is_degraded, has_host_fault && do_clients_fail);
        }
    }
}
