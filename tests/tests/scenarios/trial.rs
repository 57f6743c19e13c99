//! Runs one scenario: starts it, sends its traffic, injects its event, and collects the findings.

use std::{
    collections::BTreeSet,
    net::IpAddr,
    ops::Range,
    sync::{
        Mutex,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, sleep},
    time::{Duration, Instant},
};

use naru_lab::{
    Process,
    scenario::{
        Fault, ROUTER, RunningScenario, Scenario, Value, node_name,
        traffic::{self, BUSY_TIME, Phase, REQUEST_TIMEOUT},
    },
};

use crate::{
    conntrack,
    finding::{Finding, Kind},
    observations::{ClientLog, Observations, Status, format_time},
    promises::{
        FALLBACK_TIME, NewConnections, STATUS_DELAY, falls_back_to_nat, find_promise,
        find_unsupported, is_cut_off_with_client,
    },
};

const STATUS_INTERVAL: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The time in which the address must get its owner, after the start and after the event.
const OWNER_TIMEOUT: Duration = Duration::from_secs(8);
/// The time for which the last agent listens to gossip before it takes part in elections.
const JOIN_TIME: Duration = Duration::from_millis(1500);
/// The length of a fault that clients should hardly notice.
const SHORT_FAULT: Duration = Duration::from_secs(5);
/// The length of a fault with an outage. Requests then fail for longer than [`STATUS_DELAY`].
const LONG_FAULT: Duration = Duration::from_secs(9);
/// The time in which all must be well again. With exponential backoff, the next retransmission can
/// be as far away as the outage was long.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(15);
/// The number of lines of each agent's log that a report shows.
const MAX_LOG_LINES: usize = 60;

/// The result of a scenario.
pub struct Outcome {
    pub findings: Vec<Finding>,
    /// The times of the faults, and the agents' logs.
    pub details: String,
}

struct Trial<'a> {
    running: &'a RunningScenario,
    scenario: Scenario,
    statuses: &'a Mutex<Vec<Status>>,
    /// Findings for which waiting is of no use, because they are expected.
    is_known: &'a dyn Fn(&Finding) -> bool,
    clients: Vec<(Value, Process)>,
    outsider: Option<Process>,
    ready_at: Duration,
    faults: Vec<(Fault, Range<Duration>)>,
    findings: Vec<Finding>,
}

/// Runs `scenario`. It does not wait for findings to disappear for which `is_known` holds.
pub fn run_scenario(scenario: Scenario, is_known: &dyn Fn(&Finding) -> bool) -> Outcome {
    let running = match RunningScenario::start(scenario, &naru_tests::naru_binary()) {
        Ok(running) => running,
        Err(error) => {
            return Outcome {
                findings: vec![Finding::new(Kind::AgentFails, error.to_string())],
                details: String::new(),
            };
        }
    };
    let (statuses, is_over) = (Mutex::default(), AtomicBool::new(false));
    let outcome = thread::scope(|scope| {
        let _stop_polling = SetOnDrop(&is_over);
        for (node, agent) in (0..).zip(running.agents()) {
            let (statuses, is_over): (&Mutex<Vec<_>>, _) = (&statuses, &is_over);
            scope.spawn(move || {
                while !is_over.load(Ordering::Relaxed) {
                    let status = Status::ask(node, agent, scenario);
                    statuses.lock().unwrap().push(status);
                    sleep(STATUS_INTERVAL);
                }
            });
        }
        let mut trial = Trial {
            running: &running,
            scenario,
            statuses: &statuses,
            is_known,
            clients: Vec::new(),
            outsider: None,
            ready_at: Duration::MAX,
            faults: Vec::new(),
            findings: Vec::new(),
        };
        trial.run();
        Outcome {
            details: trial.describe(),
            findings: trial.findings,
        }
    });
    running.teardown().unwrap();
    outcome
}

/// Ends the polling threads also if the trial panics.
struct SetOnDrop<'a>(&'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl Trial<'_> {
    fn run(&mut self) {
        if self.scenario.node_count() > 1 {
            sleep(JOIN_TIME);
        }
        if falls_back_to_nat(self.scenario) {
            sleep(FALLBACK_TIME);
        }
        let started_at = traffic::now();
        if !wait_until(OWNER_TIMEOUT, || {
            self.list_owners(started_at) == Some(vec![0])
        }) {
            return self.report_owners("at the start");
        }
        self.start_clients();
        if self.clients.is_empty() || find_unsupported(self.scenario).is_some() {
            return;
        }
        self.ready_at = traffic::now();
        self.running.begin_phase(Phase::Streams).unwrap();
        sleep(BUSY_TIME + Duration::from_secs(1));
        let entries = conntrack::check_entries(self.running, &self.observe().clients);
        self.findings.extend(entries);
        self.run_event();
        self.wait_for_recovery();
        let observations = self.observe();
        for packets in self.running.list_foreign_packets() {
            self.findings
                .extend(observations.judge_foreign_packets(&packets));
        }
    }

    /// Starts the clients, and keeps those that are served.
    fn start_clients(&mut self) {
        let (running, scenario) = (self.running, self.scenario);
        for client in scenario.clients() {
            let is_internal = matches!(client, Value::PodClient | Value::NodeClient);
            let node = scenario.client_node(client).filter(|_| is_internal);
            let process = running.start_client(&scenario.client_machine(client), node);
            self.clients.push((client, process.unwrap()));
        }
        let has_outsider = scenario.has_any(&[Value::SourceRanges, Value::Firewall]);
        self.outsider = has_outsider.then(|| running.start_client(ROUTER, None).unwrap());
        // A client that is not served fails for long enough to judge the status too.
        let timeout = STATUS_DELAY + REQUEST_TIMEOUT + Duration::from_secs(1);
        let mut unserved = Vec::new();
        if wait_until(timeout, || {
            unserved = self.list_unserved(Duration::ZERO);
            unserved.is_empty()
        }) {
            return;
        }
        let of_status = self.observe().judge().into_iter();
        self.findings
            .extend(of_status.filter(|finding| finding.kind == Kind::StatusSilent));
        self.clients.retain(|(client, _)| {
            !unserved
                .iter()
                .any(|finding| finding.client == Some(*client))
        });
        if find_unsupported(scenario).is_none() {
            self.findings.extend(unserved);
        }
        // The status needs a while to forget the clients that have failed.
        if !self.clients.is_empty() {
            sleep(STATUS_DELAY);
            let forgotten_at = traffic::now();
            wait_until(RECOVERY_TIMEOUT, || {
                self.find_complaint(forgotten_at).is_none()
            });
        }
    }

    fn run_event(&mut self) {
        let scenario = self.scenario;
        let has_outage = find_promise(scenario).new == NewConnections::Outage
            || is_cut_off_with_client(scenario);
        let faults = scenario.plan_faults(if has_outage { LONG_FAULT } else { SHORT_FAULT });
        let results = self.running.run_faults(&faults);
        for (timed, (period, result)) in faults.into_iter().zip(results) {
            let error = result
                .err()
                .map(|error| format!("{}: {error}", timed.fault));
            self.findings
                .extend(error.map(|error| Finding::new(Kind::AgentFails, error)));
            self.faults.push((timed.fault, period));
        }
    }

    fn wait_for_recovery(&mut self) {
        let ended_at = traffic::now();
        let exited = self
            .running
            .agents()
            .iter()
            .filter(|agent| !agent.is_running());
        let exited: Vec<&str> = exited.map(|agent| agent.node_name()).collect();
        if !exited.is_empty() {
            let text = format!("the agents of {exited:?} have exited");
            return self.findings.push(Finding::new(Kind::AgentFails, text));
        }
        // The move back to the first node is part of what the connections must survive.
        wait_until(OWNER_TIMEOUT, || {
            self.list_owners(ended_at) == Some(vec![0])
        });
        let moved_back_at = traffic::now();
        let are_all_served = wait_until(RECOVERY_TIMEOUT, || {
            self.list_unserved(moved_back_at).is_empty()
        });
        self.running.begin_phase(Phase::Finish).unwrap();
        let mut findings = Vec::new();
        wait_until(RECOVERY_TIMEOUT, || {
            let observations = self.observe();
            findings = observations.judge();
            findings.extend(
                self.find_complaint(moved_back_at)
                    .filter(|_| are_all_served),
            );
            // A request that hangs is recorded only at its timeout.
            let has_all_requests = observations
                .clients
                .iter()
                .all(|log| log.is_complete_until(moved_back_at));
            let may_pass = |finding: &Finding| {
                matches!(finding.kind, Kind::StatusWrong | Kind::StatusLate)
                    || finding.text.ends_with("hangs")
            };
            has_all_requests
                && !findings
                    .iter()
                    .any(|finding| may_pass(finding) && !(self.is_known)(finding))
        });
        self.findings.extend(findings);
        if self
            .list_owners(moved_back_at)
            .is_none_or(|owners| owners.len() != 1)
            || !self.has_one_arp_responder()
        {
            self.report_owners("after the event");
        }
    }

    fn has_one_arp_responder(&self) -> bool {
        let IpAddr::V4(vip) = self.scenario.vip() else {
            return true;
        };
        let duration = Duration::from_millis(200);
        let responders = self
            .running
            .lab()
            .probe_arp_responders("client", vip, duration);
        // The host's stack answers for its own addresses on both cards.
        let has_two_cards = self.scenario.has(Value::SecondCard)
            && self
                .scenario
                .has_any(&[Value::Floating, Value::FloatingService, Value::Wildcard]);
        responders.unwrap().len() == 1 + usize::from(has_two_cards)
    }

    fn observe(&self) -> Observations {
        let clients = self.clients.iter();
        Observations {
            scenario: self.scenario,
            clients: clients
                .map(|(client, process)| ClientLog::read(*client, process))
                .collect(),
            outsider: self
                .outsider
                .as_ref()
                .map(|process| ClientLog::read(Value::LanClient, process)),
            statuses: self.statuses.lock().unwrap().clone(),
            ready_at: self.ready_at,
            faults: self.faults.clone(),
        }
    }

    /// Returns a finding for each client and protocol that has not been served since `since`.
    fn list_unserved(&self, since: Duration) -> Vec<Finding> {
        let mut findings = Vec::new();
        for log in self.observe().clients {
            let protocols = self.scenario.values().in_dimension_of(Value::Tcp);
            for protocol in protocols.filter(|protocol| !log.is_served_since(*protocol, since)) {
                let results = log
                    .requests_of(protocol)
                    .map(|request| match &request.result {
                        Ok((_, greeting)) => format!("served by {}", greeting.backend),
                        Err(error) => error.clone(),
                    });
                let text = format!("{:?}", results.collect::<BTreeSet<_>>());
                findings.push(Finding::new(Kind::NotServed, text).of_client(log.client, protocol));
            }
        }
        findings
    }

    /// Returns the latest status of each node, if all were asked after `since`.
    fn list_statuses(&self, since: Duration) -> Option<Vec<Status>> {
        let statuses = self.statuses.lock().unwrap();
        let latest = |node| {
            statuses
                .iter()
                .rfind(|status| status.node == node && status.asked_at > since)
        };
        (0..self.scenario.node_count())
            .map(|node| latest(node).cloned())
            .collect()
    }

    fn list_owners(&self, since: Duration) -> Option<Vec<u8>> {
        let statuses = self.list_statuses(since)?.into_iter();
        Some(
            statuses
                .filter(|status| status.is_owner)
                .map(|status| status.node)
                .collect(),
        )
    }

    /// Returns a finding unless each node's latest status is from after `since` and has no complaint.
    fn find_complaint(&self, since: Duration) -> Option<Finding> {
        let Some(statuses) = self.list_statuses(since) else {
            return Some(Finding::new(Kind::StatusWrong, "a node gives no status"));
        };
        let mut statuses = statuses.iter();
        let complaint =
            statuses.find(|status| !status.has_passed || !status.unexpected_warnings.is_empty());
        complaint.map(Status::to_finding)
    }

    fn report_owners(&mut self, when: &str) {
        let owners = self.list_owners(Duration::ZERO).into_iter().flatten();
        let owners: Vec<String> = owners.map(node_name).collect();
        let complaint = self
            .find_complaint(Duration::ZERO)
            .map(|finding| finding.text);
        let text = format!("{when}, {owners:?} answer for the address; {complaint:?}");
        self.findings.push(Finding::new(Kind::Owners, text));
    }

    /// Returns the flow entries, conntrack entries and sockets with the port of the first stream that
    /// has not ended.
    fn describe_hanging_stream(&self) -> Vec<String> {
        let mut streams = self
            .observe()
            .clients
            .into_iter()
            .flat_map(|log| log.streams);
        let Some(stream) = streams.find(|stream| stream.end.is_none()) else {
            return Vec::new();
        };
        let (port, mut lines) = (stream.local.port().to_string(), Vec::new());
        let mut add_lines = |machine: &str, listing: naru_lab::Result<String>| {
            let listing = listing.unwrap_or_else(|error| format!("port {port}: {error}"));
            let matching = listing.lines().filter(|line| line.contains(&port));
            lines.extend(matching.map(|line| format!("on {machine}: {line}")));
        };
        for agent in self.running.agents() {
            add_lines(
                agent.node_name(),
                agent.run_cli(&["flows", "--limit=10000"]),
            );
        }
        for namespace in self.running.lab().namespaces() {
            let list = "ss -Htna; conntrack --dump --family ipv4; conntrack --dump --family ipv6";
            add_lines(namespace.name(), namespace.run_shell(list));
        }
        lines
    }

    fn describe(&self) -> String {
        let mut lines = Vec::new();
        for (fault, Range { start, end }) in &self.faults {
            lines.push(format!(
                "{} to {}: {fault}",
                format_time(*start),
                format_time(*end)
            ));
        }
        lines.extend(self.describe_hanging_stream());
        for agent in self.running.agents() {
            let log = agent.read_log();
            let log: Vec<&str> = log.lines().collect();
            lines.push(format!(
                "log of {}, {} lines:",
                agent.node_name(),
                log.len()
            ));
            let tail = &log[log.len().saturating_sub(MAX_LOG_LINES)..];
            lines.extend(tail.iter().map(|line| format!("  {line}")));
        }
        lines.join("\n")
    }
}

/// Returns whether `condition` has become true within `timeout`.
fn wait_until(timeout: Duration, mut condition: impl FnMut() -> bool) -> bool {
    let start = Instant::now();
    while !condition() {
        if start.elapsed() > timeout {
            return false;
        }
        sleep(POLL_INTERVAL);
    }
    true
}
