//! The header lines that `naru top` shows above every view.

use itertools::Itertools;
use lb_findings::Severity;
use lb_observe::dashboard::{
    ClusterNodes, Dashboard, TrafficRates,
    format::{format_config_source_state, format_count, format_duration, format_with_si_prefix},
};

/// Returns the three header lines: the agent, its configuration source, and the total traffic
/// rates.
pub(super) fn format_header_lines(dashboard: &Dashboard) -> [String; 3] {
    let status = &dashboard.latest_sample.status.value;
    let nodes = match &status.gossip {
        Some(gossip) if gossip.members.len() == 1 => "no other node there".to_owned(),
        Some(gossip) => format!("one of {} nodes", gossip.members.len()),
        None => "alone".to_owned(),
    };
    let devices = status.attached_interfaces.iter();
    let devices = devices.map(|attachment| {
        format!(
            ", {} {}",
            attachment.interface,
            attachment.first_hook_name()
        )
    });
    let (total, drops) = (dashboard.total_rates, dashboard.dropped_packets_per_second);
    let format_rate = |select: fn(TrafficRates) -> f64| {
        total.map_or_else(
            || "-".to_owned(),
            |rates| format_with_si_prefix(select(rates)),
        )
    };
    [
        match &dashboard.cluster_nodes {
            Some(nodes) => format!(
                "naru {} on {}",
                status.version,
                describe_cluster_nodes(nodes)
            ),
            None => format!(
                "naru {} on {}, up {}, {nodes}{}",
                status.version,
                status.node_name,
                format_duration(status.uptime_secs),
                devices.collect::<String>(),
            ),
        },
        format!(
            "source: {}, {}; {} service ports, {} backends",
            status.config_source.description,
            format_config_source_state(&status.config_source),
            status.service_count,
            status.backend_count,
        ),
        format!(
            "in {} pps, {} bps   out {} pps, {} bps   {} flows/s   {} drops/s",
            format_rate(|rates| rates.packets_in_per_second),
            format_rate(|rates| rates.bits_in_per_second),
            format_rate(|rates| rates.packets_out_per_second),
            format_rate(|rates| rates.bits_out_per_second),
            format_rate(|rates| rates.new_flows_per_second),
            drops.map_or_else(|| "-".to_owned(), format_with_si_prefix),
        ),
    ]
}

fn describe_cluster_nodes(nodes: &ClusterNodes) -> String {
    let answered = nodes.answered_count;
    let all = format_count((answered + nodes.unanswered.len()) as u64, "node");
    match nodes.unanswered.keys().join(", ").as_str() {
        "" => all,
        names => format!("{answered} of {all}; no answer from {names}"),
    }
}

/// Returns the one-line alert for the header, or `None` if there is nothing to report.
///
/// The line summarizes the agent's problems if there are any, otherwise its warnings, otherwise its
/// informational notes. The returned `bool` is true if the line is about problems or warnings.
pub(super) fn format_alert_line(dashboard: &Dashboard) -> Option<(String, bool)> {
    let status = &dashboard.latest_sample.status.value;
    let summarize = |count: usize, noun: &str, first: &str| match count {
        1 => format!("1 {noun}: {first}"),
        _ => format!("{count} {noun}s, the first: {first}"),
    };
    for (severity, noun) in [
        (Severity::Trouble, "problem"),
        (Severity::Warning, "warning"),
    ] {
        let findings = dashboard.describe_findings(severity);
        if let Some(first) = findings.first() {
            return Some((summarize(findings.len(), noun, first), true));
        }
    }
    let first = status.config_source.non_fatal_diagnostics.first()?;
    Some((
        summarize(
            status.config_source.non_fatal_diagnostics.len(),
            "note",
            first,
        ),
        false,
    ))
}
