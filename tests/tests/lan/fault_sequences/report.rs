//! Describes the outcome of a fault sequence.

use std::time::{Duration, UNIX_EPOCH};

use naru_lab::ArpProbeLog;

use super::{
    sequence::Sequence,
    testbed::services,
    traffic::{Connection, EndState},
    trial::Outcome,
};

/// The number of lines of each agent's log that a report shows.
const MAX_LOG_LINES: usize = 100;

/// Returns one line about a sequence.
pub fn summarize(sequence: &Sequence, outcome: &Outcome) -> String {
    let faults: Vec<String> = sequence
        .faults
        .iter()
        .map(|timed| timed.fault.to_string())
        .collect();
    format!(
        "seed {} {} in {:.1?} ({}): {} of {} connections broke, {} more were exempt; {}",
        sequence.seed,
        if outcome.has_passed() {
            "passed"
        } else {
            "FAILED"
        },
        outcome.duration,
        sequence.layout,
        outcome.broken.len(),
        outcome.checked_count,
        outcome.exempt_count,
        faults.join("; "),
    )
}

/// Returns the full report of a sequence: faults, owners, broken connections and the agents' logs.
pub fn describe_failure(sequence: &Sequence, outcome: &Outcome) -> String {
    let mut lines = vec![format!("==== {}", summarize(sequence, outcome))];
    lines.extend(
        outcome
            .cluster_problems
            .iter()
            .map(|problem| format!("problem: {problem}")),
    );
    let since_epoch = outcome.started_at.duration_since(UNIX_EPOCH).unwrap();
    let seconds = since_epoch.as_secs();
    lines.push(format!(
        "faults, in seconds after {:02}:{:02}:{:02}.{:03} UTC:",
        seconds / 3600 % 24,
        seconds / 60 % 60,
        seconds % 60,
        since_epoch.subsec_millis()
    ));
    for (timed, period) in sequence.faults.iter().zip(&outcome.fault_periods) {
        let (start, end) = (format_time(period.start), format_time(period.end));
        lines.push(format!("  {start} to {end}: {}", timed.fault));
    }
    let services = services();
    lines.push("ARP responders, as the client saw them:".to_owned());
    for (service, log) in services.iter().zip(&outcome.arp_logs) {
        lines.push(format!(
            "  {} {}: {}",
            service.address,
            service.name,
            describe_responders(log)
        ));
    }
    lines.push("broken connections:".to_owned());
    for connection in &outcome.broken {
        lines.push(format!(
            "  {} {}",
            services[connection.service].name,
            describe_connection(connection)
        ));
    }
    for (node, log) in &outcome.agent_logs {
        lines.push(format!("log of {node}, {} lines:", log.lines().count()));
        lines.extend(
            log.lines()
                .take(MAX_LOG_LINES)
                .map(|line| format!("  {line}")),
        );
    }
    lines.join("\n")
}

/// Lists each change in the set of nodes that answered.
fn describe_responders(log: &ArpProbeLog) -> String {
    let changes = log.0.chunk_by(|a, b| a.replies.keys().eq(b.replies.keys()));
    let changes = changes.map(|probes| {
        let nodes: Vec<&str> = probes[0].replies.keys().map(String::as_str).collect();
        let nodes = if nodes.is_empty() {
            "none".to_owned()
        } else {
            nodes.join("+")
        };
        format!("{} {nodes}", format_time(probes[0].sent_at))
    });
    changes.collect::<Vec<_>>().join(", ")
}

fn describe_connection(connection: &Connection) -> String {
    let pod = match &connection.pod {
        Some((node, source)) => format!("pod on {node} sees {source}"),
        None => "no data reached a pod".to_owned(),
    };
    let next_hops = connection.next_hops.iter();
    let next_hops: Vec<String> = next_hops
        .map(|(at, node)| format!("{} {node}", format_time(*at)))
        .collect();
    let fate = match &connection.reset {
        Some((at, node)) => format!("RESET at {} from the MAC of {node}", format_time(*at)),
        None => "HUNG".to_owned(),
    };
    format!(
        "port {}, opened {}, {pod}, sent via [{}]: {fate}; client {}; pod {}",
        connection.client_port,
        format_time(connection.opened_at),
        next_hops.join(", "),
        describe_end(&connection.client_end),
        describe_end(&connection.pod_end),
    )
}

fn describe_end(end: &EndState) -> String {
    match &end.closed {
        Some((at, reason)) => format!("closed by {}: {reason}", format_time(*at)),
        None if end.bytes_received == 0 => "received nothing".to_owned(),
        None => format!("open, last read {}", format_time(end.last_received_at)),
    }
}

fn format_time(time: Duration) -> String {
    format!("{:.2}", time.as_secs_f64())
}
