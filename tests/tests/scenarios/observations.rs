//! Reads what the clients have recorded and what `naru status --check` says.

use std::{collections::BTreeMap, ops::Range, time::Duration};

use lb_findings::{FindingId, ReportedFinding, Severity};
use libtest_mimic::Failed;
use naru_lab::{
    Agent, Process,
    scenario::{
        Fault, Scenario, Value,
        traffic::{self, Record, Request, Stream},
    },
};
use serde_json::Value as Json;

use crate::promises::{Cause, SERVED_WITHIN, expects_warning};

/// The number of consecutive served requests that show a client to be served by all backends.
const REQUESTS_TO_BE_SURE: usize = 8;
/// The exit status of `naru status --check` if no agent runs.
const EXIT_NO_AGENT: i32 = 3;
/// The exit status of `naru status --check` if the agent does not answer.
const EXIT_AGENT_SILENT: i32 = 5;

/// Everything that is known of a scenario at one time. All times are those of [`traffic::now`].
pub struct Observations {
    pub scenario: Scenario,
    pub clients: Vec<ClientLog>,
    /// The log of the client that the source ranges or the firewall do not admit.
    pub outsider: Option<ClientLog>,
    pub statuses: Vec<Status>,
    /// The time from which the promises hold, because the group has formed.
    pub ready_at: Duration,
    pub faults: Vec<(Fault, Range<Duration>)>,
}

/// The records of one client.
pub struct ClientLog {
    pub client: Value,
    /// The requests that have ended, in the order of their start.
    pub requests: Vec<Request>,
    pub streams: Vec<Stream>,
}

/// One run of `naru status --check`.
#[derive(Clone, Debug, Default)]
pub struct Status {
    pub node: u8,
    pub asked_at: Duration,
    pub answered_at: Duration,
    pub has_passed: bool,
    /// Whether the agent runs, but has not answered in time.
    pub is_late: bool,
    has_no_agent: bool,
    /// The node's own findings.
    findings: Vec<ReportedFinding>,
    /// The troubles with their ids, or the error if no agent has replied.
    pub problems: Vec<String>,
    pub warnings: Vec<String>,
    /// All warnings that the scenario's settings do not explain, also those that `warnings` leaves out.
    pub unexpected_warnings: Vec<String>,
    pub is_owner: bool,
    /// The number of times that the agent has gained the address, or `None` if no agent has replied.
    gain_count: Option<u64>,
}

pub fn is_served(request: &Request) -> bool {
    request.result.is_ok() && request.ended_at - request.started_at <= SERVED_WITHIN
}

/// Formats a time as the agents' logs do, in UTC.
pub fn format_time(time: Duration) -> String {
    let (seconds, milliseconds) = (time.as_secs(), time.subsec_millis());
    format!(
        "{:02}:{:02}.{milliseconds:03}",
        seconds / 60 % 60,
        seconds % 60
    )
}

/// Returns whether `node` has had the address between its last status before `period` and its first one after it.
/// The count of gains reveals an ownership that has begun and ended between two statuses.
pub fn was_owner_during(statuses: &[Status], node: u8, period: &Range<Duration>) -> bool {
    let replies = statuses
        .iter()
        .filter(|status| status.node == node && status.gain_count.is_some());
    let replies = Vec::from_iter(replies);
    let earlier_count = replies.partition_point(|status| status.answered_at <= period.start);
    let first_later = replies.partition_point(|status| status.asked_at < period.end);
    let around = &replies[earlier_count.saturating_sub(1)..replies.len().min(first_later + 1)];
    around
        .iter()
        .any(|status| status.is_owner || status.gain_count != around[0].gain_count)
}

/// Judges the statuses of a standby node that has the address once between two of them, and later for longer.
pub fn check_periods_of_ownership() -> Result<(), Failed> {
    let (standby, owner) = (false, true);
    let replies = [
        (standby, Some(0)),
        (standby, None),
        (standby, Some(0)),
        (standby, Some(1)),
        (standby, Some(1)),
        (owner, Some(2)),
        (standby, Some(2)),
        (standby, Some(2)),
    ];
    let statuses = (0..)
        .zip(replies)
        .map(|(second, (is_owner, gain_count))| Status {
            node: 1,
            asked_at: Duration::from_secs(second),
            answered_at: Duration::from_secs(second),
            is_owner,
            gain_count,
            ..Status::default()
        });
    let statuses = Vec::from_iter(statuses);
    let list_seconds_as_owner = |node| {
        Vec::from_iter((0..8).filter(|second| {
            let start = Duration::from_millis(second * 1000 + 400);
            was_owner_during(&statuses, node, &(start..start + Duration::from_millis(10)))
        }))
    };
    assert_eq!(list_seconds_as_owner(1), [2, 4, 5]);
    assert!(list_seconds_as_owner(0).is_empty());
    Ok(())
}

// === impl ClientLog ===

impl ClientLog {
    pub fn read(client: Value, process: &Process) -> Self {
        let (mut requests, mut streams) = (Vec::new(), BTreeMap::new());
        let log = process.read_log();
        // The last line may still be incomplete.
        for line in log
            .split_inclusive('\n')
            .filter(|line| line.ends_with('\n'))
        {
            match serde_json::from_str(line).unwrap_or_else(|_| panic!("{client}: {line}")) {
                Record::Request(request) => requests.push(request),
                Record::Stream(stream) => drop(streams.insert(stream.id, stream)),
            }
        }
        requests.sort_by_key(|request| request.started_at);
        Self {
            client,
            requests,
            streams: streams.into_values().collect(),
        }
    }

    pub fn requests_of(&self, protocol: Value) -> impl DoubleEndedIterator<Item = &Request> {
        self.requests
            .iter()
            .filter(move |request| request.protocol == protocol)
    }

    /// Returns whether all requests that have started before `time` have ended.
    pub fn is_complete_until(&self, time: Duration) -> bool {
        [Value::Tcp, Value::Udp].into_iter().all(|protocol| {
            let requests = self.requests_of(protocol);
            let numbers: Vec<_> = requests
                .filter(|request| request.started_at < time)
                .map(|request| request.number)
                .collect();
            numbers
                .iter()
                .max()
                .is_none_or(|last| last + 1 == numbers.len())
        })
    }

    /// Returns whether the latest requests have all started after `since` and were served.
    pub fn is_served_since(&self, protocol: Value, since: Duration) -> bool {
        let requests = self.requests_of(protocol).rev();
        let latest: Vec<_> = requests.take(REQUESTS_TO_BE_SURE).collect();
        // A request that hangs has no record yet, and shows as a gap between its neighbours.
        let has_gap = |pair: &[&Request]| pair[0].number != pair[1].number + 1;
        latest.len() == REQUESTS_TO_BE_SURE
            && latest
                .iter()
                .all(|request| request.started_at >= since && is_served(request))
            && !latest.windows(2).any(has_gap)
    }
}

// === impl Status ===

impl Status {
    pub fn ask(node: u8, agent: &Agent, scenario: Scenario) -> Self {
        let asked_at = traffic::now();
        let mut command = agent.cli_command(&["status", "--check", "-o", "json"]);
        let output = command.output().unwrap();
        let status: Json = serde_json::from_slice(&output.stdout).unwrap_or_default();
        let list = |field: &str| status[field].as_array().into_iter().flatten();
        let text = |value: &Json| value.as_str().unwrap_or_default().to_owned();
        let findings: Vec<ReportedFinding> = list("findings")
            .filter(|finding| finding["node"] == status["node"])
            .map(|finding| serde_json::from_value(finding.clone()).unwrap())
            .collect();
        let troubles = findings
            .iter()
            .filter(|finding| finding.severity == Severity::Trouble);
        let mut problems: Vec<_> = troubles
            .map(|trouble| format!("{trouble} [{}]", trouble.id))
            .collect();
        if !output.stderr.is_empty() {
            problems.push(String::from_utf8_lossy(&output.stderr).trim().to_owned());
        }
        let vip = scenario.vip().to_string();
        let is_expected = |warning: &String| {
            let mut expected = findings
                .iter()
                .filter(|finding| expects_warning(scenario, &finding.id));
            expected.any(|finding| finding.to_string() == *warning)
        };
        let warnings = list("warnings").map(text);
        let unexpected = findings.iter().filter(|finding| {
            finding.severity == Severity::Warning && !expects_warning(scenario, &finding.id)
        });
        Self {
            node,
            asked_at,
            answered_at: traffic::now(),
            has_passed: output.status.success(),
            is_late: output.status.code() == Some(EXIT_AGENT_SILENT),
            has_no_agent: output.status.code() == Some(EXIT_NO_AGENT),
            problems,
            warnings: warnings.filter(|warning| !is_expected(warning)).collect(),
            unexpected_warnings: unexpected.map(ToString::to_string).collect(),
            is_owner: scenario.serves_node_address() && status.is_object()
                || list("announced")
                    .any(|address| address["vip"] == *vip && address["state"] == "answering"),
            gain_count: status
                .is_object()
                .then(|| status["moves"][&vip]["gains"].as_u64().unwrap_or(0)),
            findings,
        }
    }

    pub fn warns_of_cause(&self, cause: Cause) -> bool {
        let mut warnings = self
            .findings
            .iter()
            .filter(|finding| finding.severity == Severity::Warning);
        matches!(cause, Cause::Findings(ids) if warnings.any(|finding| ids.iter().any(|id| finding.id == id.name())))
    }

    /// Returns whether this status fails for `cause`.
    pub fn names_cause(&self, cause: Cause) -> bool {
        let has_trouble = |id: FindingId| {
            let mut findings = self.findings.iter();
            findings.any(|finding| finding.id == id.name() && finding.severity == Severity::Trouble)
        };
        // A fault for which the node has released the address is only a warning. The trouble is then
        // `no-owner`, which quotes that fault.
        let explains_vacancy = |id: FindingId| {
            let mut findings = self.findings.iter();
            has_trouble(FindingId::NoOwner) && findings.any(|finding| finding.id == id.name())
        };
        match cause {
            Cause::Any => !self.problems.is_empty(),
            Cause::NoAgent => self.has_no_agent,
            Cause::Findings(ids) => ids
                .iter()
                .any(|id| has_trouble(*id) || explains_vacancy(*id)),
        }
    }
}
