//! Compares the observations of a scenario with the promises. Nothing here does I/O.

use std::{collections::BTreeSet, net::IpAddr, ops::Range, time::Duration};

use lb_findings::FindingId;
use naru_lab::scenario::{
    Fault, NodeFault, Scenario,
    Value::{self, *},
    node_name,
    traffic::{REQUEST_TIMEOUT, Request, Stream},
};

use crate::{
    finding::{Finding, Kind},
    observations::{ClientLog, Observations, Status, format_time, is_served, was_owner_during},
    promises::{
        Cause, LONGEST_PAUSE, NewConnections, OpenConnections, STATUS_DELAY, falls_back_to_nat,
        find_cause, find_promise, find_refusal_limit, find_takeover_time, find_unsupported,
        has_lan_on_side_interface, has_spare_server, is_blind_spot, is_confirmable,
        is_cut_off_but_heard, is_cut_off_with_client, knows_neighbour, outlives_owner,
        refuses_vip_as_source,
    },
};

/// Failed requests that start closer together than this belong to one outage.
const OUTAGE_GAP: Duration = Duration::from_millis(1500);
/// The time that the test's own polling may add to [`STATUS_DELAY`].
const POLLING_SLACK: Duration = Duration::from_secs(1);
/// The time for which the status may still report a problem that has ended.
const STATUS_MEMORY: Duration = Duration::from_secs(8);
/// The time after an event in which requests may still fail: the address moves back, neighbours are
/// resolved again, and health checks pass `rise` times.
const RECOVERY_TIME: Duration = Duration::from_secs(7);
/// The time for which clients may still send to a node that has released the address, until they hear the next owner.
const ANNOUNCEMENT_DELAY: Duration = Duration::from_millis(500);
/// The number of requests among which every backend must be, if there is no affinity.
const REQUESTS_TO_REACH_ALL: usize = 60;

/// A run of failed requests of one client.
struct Outage<'a> {
    client: Value,
    requests: Vec<&'a Request>,
}

impl Observations {
    /// Returns the violations. Streams that have not ended count as hung.
    pub fn judge(&self) -> Vec<Finding> {
        let mut findings = Vec::new();
        for outage in self.list_outages() {
            findings.extend(self.judge_outage(&outage));
            findings.extend(self.judge_status_in_outage(&outage));
        }
        for log in &self.clients {
            let streams = log.streams.iter();
            findings.extend(streams.filter_map(|stream| self.judge_stream(log.client, stream)));
            findings.extend(self.judge_source_addresses(log));
            findings.extend(self.judge_affinity(log));
            findings.extend(
                [Tcp, Udp]
                    .map(|protocol| self.judge_refusals(log, protocol))
                    .into_iter()
                    .flatten(),
            );
        }
        findings.extend(self.judge_takeover());
        findings.extend(self.judge_spread());
        findings.extend(self.judge_source_ranges());
        findings.extend(self.judge_status_while_served());
        findings
    }

    fn list_outages(&self) -> Vec<Outage<'_>> {
        let mut outages = Vec::new();
        for log in &self.clients {
            for protocol in [Tcp, Udp] {
                let failed = log
                    .requests_of(protocol)
                    .filter(|request| !is_served(request));
                let failed: Vec<&Request> = failed.collect();
                let runs = failed.chunk_by(|a, b| b.started_at - a.started_at < OUTAGE_GAP);
                outages.extend(runs.map(|requests| Outage {
                    client: log.client,
                    requests: requests.to_vec(),
                }));
            }
        }
        outages
    }

    fn judge_outage(&self, outage: &Outage<'_>) -> Option<Finding> {
        let Range { start, end } = outage.period();
        let promised = match self.find_fault_of(self.scenario.client_node(outage.client)) {
            Some(NodeFault::AddressChanged) => NewConnections::Takeover,
            Some(_) => NewConnections::Outage,
            None => NewConnections::Served,
        };
        let promised = promised.max(find_promise(self.scenario).new);
        // A request fails if the event begins while it is under way.
        let is_in_event = self.event_period().is_some_and(|event| {
            let may_recover_until = event.end + RECOVERY_TIME;
            start + REQUEST_TIMEOUT >= event.start && end <= may_recover_until
        });
        let is_allowed = match promised {
            _ if end < self.ready_at => true,
            NewConnections::Served => false,
            NewConnections::Blip => {
                is_in_event && self.event_period().is_some_and(|event| end <= event.end)
            }
            NewConnections::Takeover => {
                is_in_event && end - start <= find_takeover_time(self.scenario)
            }
            NewConnections::Outage => is_in_event,
        };
        let kind = match outage.requests[..] {
            [request] if is_in_event && has_broken_after_handshake(request) => Kind::Broken,
            _ => Kind::RequestsFail,
        };
        (!is_allowed).then(|| outage.to_finding(kind, ""))
    }

    fn judge_refusals(&self, log: &ClientLog, protocol: Value) -> Option<Finding> {
        let limit = find_refusal_limit(self.scenario, log.client, protocol)?;
        let requests = log.requests_of(protocol);
        let failed =
            requests.filter(|request| request.started_at >= self.ready_at && !is_served(request));
        let outage = Outage {
            client: log.client,
            requests: failed.collect(),
        };
        (outage.requests.len() > limit)
            .then(|| outage.to_finding(Kind::RequestsFail, ", although another server works"))
    }

    fn judge_status_in_outage(&self, outage: &Outage<'_>) -> Option<Finding> {
        let Range { start, end } = outage.period();
        let protocol = outage.requests[0].protocol;
        if end - start <= STATUS_DELAY || is_blind_spot(self.scenario, outage.client, protocol) {
            return None;
        }
        let window = start..start + STATUS_DELAY + POLLING_SLACK;
        let is_before_event = self.event_period().is_none_or(|event| end < event.start);
        let cause = match is_before_event && !self.is_unsupported() {
            true => Cause::Any,
            false => find_cause(self.scenario),
        };
        let may_warn = !is_confirmable(self.scenario, outage.client, protocol);
        // After the event, the backends answer the node's probes before all clients have recovered.
        let is_recovering = |status: &Status| {
            self.event_period()
                .is_some_and(|event| status.asked_at > event.end)
                && status.warns_of_cause(Cause::Findings(&[FindingId::BackendSilent]))
        };
        let warns =
            |status: &Status| may_warn && status.warns_of_cause(cause) || is_recovering(status);
        let complaints = self
            .statuses
            .iter()
            .filter(|status| !status.has_passed || warns(status));
        let failed = complaints
            .clone()
            .filter(|status| window.contains(&status.asked_at));
        if !failed
            .clone()
            .any(|status| status.names_cause(cause) || warns(status))
        {
            let problems: BTreeSet<&String> = failed.flat_map(|status| &status.problems).collect();
            let text = format!("; no status says {cause:?} in time, only {problems:?}");
            return Some(outage.to_finding(Kind::StatusSilent, &text));
        }
        // The status must keep failing for as long as the clients do. A busy agent answers late, and
        // the next poll follows the answer.
        let is_covered = |time: &Duration| {
            complaints.clone().any(|status| {
                (status.asked_at - POLLING_SLACK..=status.answered_at + POLLING_SLACK)
                    .contains(time)
            })
        };
        let starts = outage.requests.iter().map(|request| request.started_at);
        let gap = starts
            .filter(|time| *time > window.end)
            .find(|time| !is_covered(time))?;
        let text = format!("; at {} every status passes", format_time(gap));
        Some(outage.to_finding(Kind::StatusSilent, &text))
    }

    /// Finds each status that complains although no client has failed lately, on a node without a fault. The few
    /// clients that a refusing server costs before it is avoided are no reason for a trouble.
    fn judge_status_while_served(&self) -> Vec<Finding> {
        let failures = self.clients.iter().flat_map(|log| {
            log.requests.iter().filter(|request| {
                let has_spare =
                    find_refusal_limit(self.scenario, log.client, request.protocol).is_some();
                !is_served(request) && (!has_spare || request.started_at < self.ready_at)
            })
        });
        let failures: Vec<&Request> = failures.collect();
        let is_after_failure = |status: &Status| {
            let mut periods = failures
                .iter()
                .map(|request| request.started_at..request.ended_at + STATUS_MEMORY);
            periods.any(|period| period.contains(&status.asked_at))
        };
        let is_hit = |status: &Status| {
            self.faults.iter().any(|(fault, period)| {
                let hits_node = match fault {
                    Fault::Node(_, NodeFault::Edited) => false,
                    Fault::ServerDies if has_spare_server(self.scenario) => false,
                    Fault::Node(node, _) => *node == status.node,
                    Fault::Loss(_) => !self.scenario.has(GossipBlocked),
                    _ => true,
                };
                let period = period.start - POLLING_SLACK..period.end + STATUS_MEMORY;
                hits_node && period.contains(&status.asked_at)
            })
        };
        // Warnings are in order during an event, but not before it.
        let event_start = self
            .event_period()
            .map_or(Duration::MAX, |event| event.start);
        let complains = |status: &Status| {
            let is_before_event = status.asked_at + POLLING_SLACK < event_start;
            !status.has_passed || !status.warnings.is_empty() && is_before_event
        };
        let statuses = self
            .statuses
            .iter()
            .filter(|status| status.asked_at > self.ready_at);
        let wrong = statuses
            .filter(|status| complains(status) && !is_after_failure(status) && !is_hit(status));
        wrong.map(Status::to_finding).collect()
    }

    fn judge_stream(&self, client: Value, stream: &Stream) -> Option<Finding> {
        let promised = self.find_promise_for_stream(client, stream);
        let long_pause = stream
            .longest_pause
            .filter(|(from, to)| *to - *from > LONGEST_PAUSE);
        let (kind, text) = match (&stream.end, long_pause, &stream.moved) {
            _ if promised == OpenConnections::Break && stream.traffic != UdpFlow => return None,
            _ if self.has_lost_own_address(stream) => return None,
            (None, ..) => (Kind::Broken, "hangs".to_owned()),
            (Some((at, Some(error))), ..) => {
                (Kind::Broken, format!("{} {error}", format_time(*at)))
            }
            (_, Some((from, to)), _) if !promised.may_pause() => {
                let (from, to) = (format_time(from), format_time(to));
                (Kind::Paused, format!("from {from} to {to}"))
            }
            (.., Some((at, backend))) if !promised.may_move_udp() => {
                (Kind::UdpMoved, format!("{} to {backend}", format_time(*at)))
            }
            _ => return None,
        };
        let (local, opened) = (stream.local, format_time(stream.opened_at));
        let text = format!("{local}, opened {opened}, {}: {text}", stream.greeting);
        Some(Finding::new(kind, text).of_client(client, stream.traffic))
    }

    /// Returns whether the stream's socket is bound to an address that its node has given up. Not even a
    /// UDP flow can continue then.
    fn has_lost_own_address(&self, stream: &Stream) -> bool {
        self.faults.iter().any(|(fault, _)| {
            matches!(fault, Fault::Node(node, NodeFault::AddressChanged)
                if self.scenario.is_address_of(*node, stream.local.ip()))
        })
    }

    /// Returns the table's promise, unless a fault has hit something that the stream depends on.
    fn find_promise_for_stream(&self, client: Value, stream: &Stream) -> OpenConnections {
        use NodeFault::{AddressChanged, CablePulled, CutOff, Detached, PoweredOff};
        let scenario = self.scenario;
        let backends = scenario.backends();
        let mut backends = backends.iter().enumerate();
        let (index, backend) = backends
            .find(|(_, backend)| backend.name == stream.greeting.backend)
            .unwrap();
        let (client_node, source) = (scenario.client_node(client), stream.greeting.peer.ip());
        let mut promised = find_promise(scenario).open;
        // A UDP flow leaves a backend whose health check fails.
        let fails_checks = [
            FirewallClosed,
            Value::CablePulled,
            OwnerCutOff,
            SwitchOutage,
        ];
        if stream.traffic == UdpFlow && scenario.has(HealthCheck) && scenario.has_any(&fails_checks)
        {
            promised = OpenConnections::PauseUdpMoves;
        }
        // The guest's own node takes the address, and serves the guest from its own backends.
        let has_isolated_guest =
            scenario.has(BridgedGuest) && scenario.has(SwitchOutage) && scenario.node_count() > 1;
        if stream.traffic == UdpFlow && has_isolated_guest {
            promised = OpenConnections::PauseUdpMoves;
        }
        // Without a flow entry, it cannot be told from a new flow.
        let is_stateless = scenario.has(Maglev) && scenario.has_any(&[Dsr, Direct]);
        if stream.traffic == UdpFlow && is_stateless && scenario.has(BackendsDrained) {
            promised = OpenConnections::PauseUdpMoves;
        }
        for (fault, period) in &self.faults {
            let (node, fault) = match fault {
                Fault::ServerDies if index == 0 => return OpenConnections::Break,
                Fault::Node(node, fault) => (*node, fault),
                _ => continue,
            };
            let has_an_end = [client_node, backend.node].contains(&Some(node));
            let has_the_source = scenario.is_address_of(node, source);
            // Other nodes learn of a connection after up to a second, and not while packets are lost.
            let is_unreplicated = outlives_owner(scenario)
                && (scenario.has(OverlappingFaults)
                    || stream.opened_at + Duration::from_secs(1) > period.start);
            let was_open = stream.opened_at < period.end;
            match fault {
                PoweredOff | Detached
                    if was_open && (has_an_end || has_the_source || is_unreplicated) =>
                {
                    return OpenConnections::Break;
                }
                // The test then keeps the node away for longer than its connections are kept.
                CablePulled | CutOff
                    if is_cut_off_with_client(scenario)
                        && scenario.node_count() > 1
                        && was_open
                        && (backend.node == Some(node) || has_the_source) =>
                {
                    return OpenConnections::Break;
                }
                AddressChanged if has_the_source || client_node == Some(node) => {
                    return OpenConnections::Break;
                }
                CablePulled | CutOff
                    if scenario.node_count() > 1
                        && promised != OpenConnections::Break
                        && (has_an_end || is_unreplicated) =>
                {
                    promised = OpenConnections::PauseUdpMoves;
                }
                _ => {}
            }
        }
        promised
    }

    /// Checks that backends see the source address of the mode, for clients outside the nodes.
    fn judge_source_addresses(&self, log: &ClientLog) -> Option<Finding> {
        let scenario = self.scenario;
        if scenario.client_node(log.client).is_some() {
            return None;
        }
        self.requests_before_event(log).find_map(|request| {
            let (local, greeting) = request.result.as_ref().ok()?;
            let owners = self.list_owners_for(request).into_iter();
            let expected = Vec::from_iter(
                owners.map(|owner| expect_source(scenario, owner, local.ip(), &greeting.backend)),
            );
            (!expected.contains(&greeting.peer.ip())).then(|| {
                let text = format!("{greeting}, but the mode gives {expected:?}");
                Finding::new(Kind::SettingIgnored, text).of_client(log.client, request.protocol)
            })
        })
    }

    /// Returns the nodes that may have forwarded a request before the event. The first node must keep the address,
    /// except that on a busy machine three fast heartbeats can be late. Another node then takes it for a moment.
    fn list_owners_for(&self, request: &Request) -> Vec<u8> {
        if !self.scenario.has(FastHeartbeat) {
            return vec![0];
        }
        let period = request.started_at - ANNOUNCEMENT_DELAY..request.ended_at;
        (0..self.scenario.node_count())
            .filter(|node| was_owner_during(&self.statuses, *node, &period))
            .collect()
    }

    fn judge_affinity(&self, log: &ClientLog) -> Option<Finding> {
        let keeps_backends = !self.scenario.has_any(&[
            CablePulled,
            OwnerCutOff,
            SwitchOutage,
            Detached,
            PoweredOff,
            AddressChanged,
            FirewallClosed,
            DataBlocked,
            ServerDies,
            BackendsDrained,
            OverlappingFaults,
        ]);
        let until = self.event_period().filter(|_| !keeps_backends);
        let period = self.ready_at..until.map_or(Duration::MAX, |event| event.start);
        [Tcp, Udp].into_iter().find_map(|protocol| {
            let requests = log.requests_of(protocol);
            let requests = requests.filter(|request| period.contains(&request.ended_at));
            let mut changes: Vec<_> = requests
                .filter_map(|request| Some((request, request.result.as_ref().ok()?)))
                .collect();
            changes.dedup_by_key(|(_, (_, greeting))| greeting.backend.clone());
            let keeps_affinity = match changes[..] {
                [] | [_] => true,
                [_, (request, _)] => self.follows_merged_affinity(log, request),
                _ => false,
            };
            (self.scenario.has(Affinity) && !keeps_affinity).then(|| {
                let changes = changes.iter().take(5).map(|(request, (local, greeting))| {
                    format!(
                        "{} from {local} at {}",
                        greeting.backend,
                        format_time(request.started_at)
                    )
                });
                let changes = changes.collect::<Vec<_>>().join(", ");
                let text = format!("the client has an affinity, and reaches {changes}");
                Finding::new(Kind::SettingIgnored, text).of_client(log.client, protocol)
            })
        })
    }

    /// Returns whether `request` has reached the backend of the client's other protocol because the event
    /// has merged both affinities. A Service's first port range makes its affinity span all ports.
    fn follows_merged_affinity(&self, log: &ClientLog, request: &Request) -> bool {
        let (Some(event), Ok((_, greeting))) = (self.event_period(), &request.result) else {
            return false;
        };
        self.scenario.has(Manifests)
            && self.scenario.has(PortWidened)
            && request.ended_at >= event.start
            && self
                .requests_before_event(log)
                .filter(|earlier| earlier.protocol != request.protocol)
                .filter_map(|earlier| earlier.result.as_ref().ok())
                .any(|(_, earlier)| earlier.backend == greeting.backend)
    }

    /// Checks that another node takes over from an agent that is away. Clients with an ARP entry
    /// would not notice otherwise, because the first node's kernel keeps forwarding. A floating address
    /// must stay instead, because the agent returns within the address's lifetime. An owner that only
    /// its heartbeat cable reaches must yield any address.
    fn judge_takeover(&self) -> Option<Finding> {
        // An owner that knows no neighbour cannot tell whether it or the other node is cut off.
        let must_yield = is_cut_off_but_heard(self.scenario) && knows_neighbour(self.scenario);
        let is_due = self.scenario.node_count() > 1
            && (must_yield
                || self
                    .scenario
                    .has_any(&[AgentStopped, AgentKilled, AgentPaused]));
        let event = self.event_period().filter(|_| is_due)?;
        let has_moved = self
            .statuses
            .iter()
            .any(|status| status.node != 0 && status.is_owner && event.contains(&status.asked_at));
        let is_floating = self.scenario.has_any(&[Floating, FloatingService]);
        let text = match (
            is_floating && !must_yield && !self.scenario.has(AgentStopped),
            has_moved,
        ) {
            (true, true) => "the floating address leaves a host whose agent returns",
            (false, false) => "no other node takes the address over",
            _ => return None,
        };
        Some(Finding::new(Kind::Owners, text))
    }

    fn judge_spread(&self) -> Option<Finding> {
        let requests = self.clients.iter().flat_map(|log| &log.requests);
        let served: Vec<&Request> = requests.filter(|request| is_served(request)).collect();
        let reached = list_backends(served.iter().copied());
        let is_due = served.len() >= REQUESTS_TO_REACH_ALL
            && !self.scenario.has_any(&[Affinity, Floating])
            && !self.is_unsupported();
        let text = format!("{} requests reach only {reached:?}", served.len());
        (is_due && reached.len() < self.scenario.backends().len())
            .then(|| Finding::new(Kind::SettingIgnored, text))
    }

    fn judge_source_ranges(&self) -> Option<Finding> {
        let mut requests = self.outsider.iter().flat_map(|log| &log.requests);
        let served = requests.find(|request| request.result.is_ok())?;
        let at = format_time(served.ended_at);
        let text = format!("{at} a client that is banned or outside the source ranges is served");
        Some(Finding::new(Kind::SettingIgnored, text))
    }

    fn requests_before_event<'a>(&self, log: &'a ClientLog) -> impl Iterator<Item = &'a Request> {
        let (start, event) = (self.ready_at, self.event_period());
        let end = event.map_or(Duration::MAX, |event| event.start);
        log.requests
            .iter()
            .filter(move |request| request.started_at >= start && request.ended_at < end)
    }

    /// Returns the fault that cuts a node off or changes its address.
    fn find_fault_of(&self, node: Option<u8>) -> Option<NodeFault> {
        use NodeFault::{AgentKilled, AgentPaused, AgentStopped, Edited};
        self.faults.iter().find_map(|(fault, _)| match fault {
            Fault::Node(_, AgentKilled | AgentPaused | AgentStopped | Edited) => None,
            Fault::Node(hit, fault) if Some(*hit) == node => Some(*fault),
            _ => None,
        })
    }

    fn event_period(&self) -> Option<Range<Duration>> {
        let periods = self.faults.iter().map(|(_, period)| period);
        Some(
            periods.clone().map(|period| period.start).min()?
                ..periods.map(|period| period.end).max()?,
        )
    }

    fn is_unsupported(&self) -> bool {
        find_unsupported(self.scenario).is_some()
    }
}

fn has_broken_after_handshake(request: &Request) -> bool {
    let error = request.result.as_ref().err();
    error.is_some_and(|error| {
        error.contains("after the handshake") || error.contains("reset by peer")
    })
}

/// Returns the address that a backend sees of an external client while the node `owner` has the virtual IP.
fn expect_source(scenario: Scenario, owner: u8, client: IpAddr, backend: &str) -> IpAddr {
    if scenario.has(Localhost) {
        let documented = match (scenario.has(LocalhostSource), scenario.has(Ipv6)) {
            (false, false) => "247.78.0.4",
            (false, true) => "100::6e61:4",
            (true, false) => "127.0.0.1",
            (true, true) => "::1",
        };
        return documented.parse().unwrap();
    }
    let backends = scenario.backends();
    let is_local = backends
        .iter()
        .any(|candidate| candidate.name == backend && candidate.node == Some(owner));
    if scenario.has(Dnat) && has_lan_on_side_interface(scenario) {
        // The clients of a side interface get mode `nat`, whatever the service's mode.
        scenario.servers_gateway()
    } else if is_local
        || scenario.has_any(&[Dsr, Direct, Dnat, Floating]) && !falls_back_to_nat(scenario)
    {
        client
    } else if scenario.has(NatFromVip) && !refuses_vip_as_source(scenario) {
        scenario.vip()
    } else if scenario.has(NatFromAddress) {
        scenario.snat_address(owner)
    } else {
        scenario.node_address(owner)
    }
}

fn list_backends<'a>(requests: impl Iterator<Item = &'a Request>) -> BTreeSet<&'a str> {
    let results = requests.filter_map(|request| request.result.as_ref().ok());
    results.map(|(_, greeting)| &*greeting.backend).collect()
}

// === impl Outage ===

impl Outage<'_> {
    /// Returns the time from the start of the first failed request to the start of the last.
    fn period(&self) -> Range<Duration> {
        self.requests[0].started_at..self.requests[self.requests.len() - 1].started_at
    }

    fn to_finding(&self, kind: Kind, suffix: &str) -> Finding {
        let errors = self
            .requests
            .iter()
            .map(|request| request.result.as_ref().err());
        let errors: BTreeSet<&str> = errors
            .map(|error| error.map_or("late", |error| error))
            .collect();
        let (Range { start, end }, count) = (self.period(), self.requests.len());
        let (start, end) = (format_time(start), format_time(end));
        let text = format!("{count} requests from {start} to {end} fail, {errors:?}{suffix}");
        Finding::new(kind, text).of_client(self.client, self.requests[0].protocol)
    }
}

// === impl Status ===

impl Status {
    pub fn to_finding(&self) -> Finding {
        let texts: BTreeSet<&String> = self
            .problems
            .iter()
            .chain(&self.unexpected_warnings)
            .collect();
        let (at, node) = (format_time(self.asked_at), node_name(self.node));
        let verb = if self.has_passed { "warns" } else { "fails" };
        let kind = if self.is_late {
            Kind::StatusLate
        } else {
            Kind::StatusWrong
        };
        Finding::new(kind, format!("{at} {node} {verb}: {texts:?}"))
    }
}
