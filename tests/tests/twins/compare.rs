//! Carries a sequence out on both twins, and collects the differences that no exception covers.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write,
    thread::{self, sleep},
    time::{Duration, Instant},
};

use lb_model::timers::TICK_INTERVAL;

use crate::{
    agents::Agents,
    exceptions::{Circumstances, DOCUMENTED, Difference, find_setting_exception},
    peers::Peers,
    plan::{HOSTS, Machine},
    probes::{Fate, Observation, Probe, list_probes},
    sequence::{EndPoint, Sequence, State, Step},
    settings::{list_all_settings, list_rules},
    twin::Twin,
};

/// The time after a step in which the agent has certainly had a tick. Naru's twin is observed at least until then.
const REACTION_TIME: Duration = TICK_INTERVAL.saturating_add(Duration::from_millis(100));
const MIN_ROUND_TIME: Duration = Duration::from_millis(250);
/// The number of times that the peers are observed again before a difference counts. Naru gets no second try.
const REFERENCE_RETRIES: usize = 2;

/// A probe with its fates under Naru and under the peers.
type Mismatch = (Probe, Fate, Fate);

#[derive(Default)]
pub(crate) struct Report {
    /// The differences without an exception, under the step that has first shown them.
    pub(crate) faults: String,
    pub(crate) agent_logs: String,
    pub(crate) probe_count: usize,
    /// The number of probes of frontends that both twins have served, and that both have not.
    pub(crate) served_and_shut_out: [usize; 2],
    pub(crate) used_exceptions: BTreeSet<&'static str>,
}

struct Comparison {
    naru: Twin<Agents>,
    peers: Twin<Peers>,
    end_point: EndPoint,
    state: State,
    /// Naru's last observation after the previous step.
    naru_before: Observation,
    /// The differences that the report has already, so that a lasting one does not hide the later steps' own.
    reported_mismatches: BTreeSet<Mismatch>,
    has_reported_rules: bool,
    last_firewall_change: Option<Instant>,
    report: Report,
}

/// Runs the steps whose index `is_selected`, unless they need one that is left out.
pub(crate) fn compare_twins(sequence: &Sequence, is_selected: impl Fn(usize) -> bool) -> Report {
    let end_point = sequence.end_point;
    let (naru, peers) = run_both(
        || Twin::build(Agents::new(end_point)),
        || Twin::build(Peers::default()),
    );
    let mut comparison = Comparison {
        naru,
        peers,
        end_point,
        state: State::default(),
        naru_before: Observation::new(),
        reported_mismatches: BTreeSet::new(),
        has_reported_rules: false,
        last_firewall_change: None,
        report: Report::default(),
    };
    for (index, step) in sequence.steps.iter().enumerate() {
        if (is_selected(index) || matches!(step, Step::Start | Step::Detach))
            && comparison.state.allows(step)
        {
            let faults = comparison.run_step(step);
            if !faults.is_empty() {
                _ = write!(
                    comparison.report.faults,
                    "after step {index}, {step:?}:\n{faults}"
                );
            }
        }
    }
    Report {
        agent_logs: comparison.naru.balancer.read_logs(),
        ..comparison.report
    }
}

impl Comparison {
    /// Carries `step` out, and describes its faults.
    fn run_step(&mut self, step: &Step) -> String {
        let before = self.state.clone();
        self.state.apply(step);
        let (after, probes) = (&self.state.clone(), list_probes(&self.state));
        if !before.is_started() && !after.is_started() {
            run_both(
                || self.naru.carry_out(step, &before, after),
                || self.peers.carry_out(step, &before, after),
            );
            return String::new();
        }
        let ((step_end, first_waits, mut naru), mut peers) = run_both(
            || {
                self.naru.carry_out(step, &before, after);
                (
                    Instant::now(),
                    self.naru.site.read_cpu_waits(),
                    self.naru.site.observe(&probes),
                )
            },
            || {
                self.peers.carry_out(step, &before, after);
                self.peers.site.observe(&probes)
            },
        );
        let (mut faults, mut elapsed, mut retries) = (String::new(), Duration::ZERO, 0);
        let mut cpu_wait = Duration::ZERO;
        if matches!(
            step,
            Step::LoadFirewall(_) | Step::ReloadFirewall | Step::StopFirewall
        ) {
            self.last_firewall_change = Some(step_end);
        }
        loop {
            let circumstances = Circumstances {
                end_point: self.end_point,
                step,
                before: &before,
                after,
                naru_before: &self.naru_before,
                peers: &peers,
                elapsed: elapsed.saturating_sub(cpu_wait),
                since_firewall_change: (self.last_firewall_change)
                    .map(|change| (step_end - change + elapsed).saturating_sub(cpu_wait)),
            };
            let (mut mismatches, exceptions) = sort_differences(&naru, &circumstances);
            mismatches.retain(|mismatch| !self.reported_mismatches.contains(mismatch));
            if !mismatches.is_empty() && retries < REFERENCE_RETRIES {
                retries += 1;
                peers = self.peers.site.observe(&probes);
                continue;
            }
            faults += &describe_mismatches(&mismatches, elapsed);
            self.reported_mismatches.extend(&mismatches);
            let is_waiting = exceptions
                .iter()
                .any(|identifier| DOCUMENTED[identifier].is_some());
            self.report.used_exceptions.extend(exceptions);
            if !is_waiting && (elapsed >= REACTION_TIME || *step == Step::Detach) {
                break;
            }
            let next_round = if is_waiting {
                elapsed + MIN_ROUND_TIME
            } else {
                REACTION_TIME
            };
            sleep(next_round.saturating_sub(step_end.elapsed()));
            elapsed = step_end.elapsed();
            let waits = self.naru.site.read_cpu_waits();
            cpu_wait = (waits[0] - first_waits[0]).max(waits[1] - first_waits[1]);
            naru = self.naru.site.observe(&probes);
        }
        let ended = self
            .reported_mismatches
            .extract_if(.., |(probe, fate, _)| naru.get(probe) != Some(fate));
        let ended_count = ended.count();
        if !faults.is_empty() && ended_count > 0 {
            _ = writeln!(
                faults,
                "  {ended_count} differences had ended after {elapsed:.1?}"
            );
        }
        self.report.probe_count += naru.len();
        for (_, fate) in naru
            .iter()
            .filter(|(probe, fate)| probe.is_for_frontend() && peers[probe] == **fate)
        {
            self.report.served_and_shut_out[usize::from(!fate.is_served())] += 1;
        }
        self.naru_before = naru;
        match step {
            Step::Detach => faults + &self.compare_all_settings(),
            _ => faults + &self.compare_order_of_rules(),
        }
    }

    fn compare_order_of_rules(&mut self) -> String {
        for host in HOSTS.map(Machine::Host) {
            let [mut naru, peers] =
                [&self.naru.site, &self.peers.site].map(|site| list_rules(site.netns(host)));
            // Naru's own rules count only by their effect. It replaces one of the host's by adding the new one first.
            naru.retain(|rule| peers.contains(rule));
            naru.dedup();
            if naru != peers && !self.has_reported_rules {
                self.has_reported_rules = true;
                return format!(
                    "  the routing rules of {} differ\n    Naru:  {naru:?}\n    peers: {peers:?}\n",
                    host.name()
                );
            }
        }
        String::new()
    }

    fn compare_all_settings(&mut self) -> String {
        let mut faults = String::new();
        for host in HOSTS.map(Machine::Host) {
            let [naru, peers] =
                [&self.naru.site, &self.peers.site].map(|site| list_all_settings(site.netns(host)));
            for (owner, own, other) in [("Naru", &naru, &peers), ("the peers", &peers, &naru)] {
                for line in own.difference(other) {
                    match find_setting_exception(line, other) {
                        Some(identifier) => _ = self.report.used_exceptions.insert(identifier),
                        None => _ = writeln!(faults, "  {} only with {owner}: {line}", host.name()),
                    }
                }
            }
        }
        faults
    }
}

/// Returns the differences without an exception, and the exceptions of the others.
fn sort_differences(
    naru: &Observation,
    circumstances: &Circumstances<'_>,
) -> (Vec<Mismatch>, BTreeSet<&'static str>) {
    let (mut mismatches, mut exceptions) = (Vec::new(), BTreeSet::new());
    for (&probe, &naru) in naru {
        let peers = circumstances.peers[&probe];
        if naru != peers {
            match (Difference {
                circumstances,
                probe,
                naru,
                peers,
            })
            .find_exception()
            {
                Some(identifier) => _ = exceptions.insert(identifier),
                None => mismatches.push((probe, naru, peers)),
            }
        }
    }
    (mismatches, exceptions)
}

/// Returns a line for each client and destination, with the families and transports that differ in the same way.
fn describe_mismatches(mismatches: &[Mismatch], elapsed: Duration) -> String {
    let mut variants_by_line = BTreeMap::<String, Vec<String>>::new();
    for (probe, naru, peers) in mismatches {
        let line = format!(
            "{} to {}: Naru {naru}, the peers {peers}",
            probe.client.name(),
            probe.destination
        );
        variants_by_line
            .entry(line)
            .or_default()
            .push(format!("{:?} {:?}", probe.family, probe.transport));
    }
    let lines = variants_by_line.iter();
    lines
        .map(|(line, variants)| {
            format!(
                "  at {:.1} s, {line} ({})\n",
                elapsed.as_secs_f32(),
                variants.join(", ")
            )
        })
        .collect()
}

fn run_both<A, B: Send>(first: impl FnOnce() -> A, second: impl FnOnce() -> B + Send) -> (A, B) {
    thread::scope(|scope| {
        let second = scope.spawn(second);
        (first(), second.join().unwrap())
    })
}
