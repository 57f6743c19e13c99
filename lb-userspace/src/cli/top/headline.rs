//! The header lines that `naru top` shows above every view.

use crate::observe::dashboard::{
    Dashboard, Rates,
    format::{format_duration, format_si, format_source_state},
};

impl Dashboard {
    /// Returns the three header lines: the agent, its configuration source, and the total traffic
    /// rates.
    pub(super) fn header_lines(&self) -> [String; 3] {
        let status = &self.sample.status.value;
        let nodes = match &status.gossip {
            Some(gossip) if gossip.members.len() == 1 => "no other node there".to_owned(),
            Some(gossip) => format!("one of {} nodes", gossip.members.len()),
            None => "alone".to_owned(),
        };
        let devices = status.attachments.iter();
        let devices = devices
            .map(|attachment| format!(", {} {}", attachment.interface, attachment.xdp_mode_name()));
        let (total, drops) = (self.total_rates, self.drop_rate);
        let format_rate = |select: fn(Rates) -> f64| {
            total.map_or_else(|| "-".to_owned(), |rates| format_si(select(rates)))
        };
        [
            format!(
                "naru {} on {}, up {}, {nodes}{}",
                status.version,
                status.node,
                format_duration(status.uptime),
                devices.collect::<String>(),
            ),
            format!(
                "source: {}, {}; {} service ports, {} backends",
                status.source.description,
                format_source_state(&status.source),
                status.service_count,
                status.backend_count,
            ),
            format!(
                "in {} pps, {} bps   out {} pps, {} bps   {} flows/s   {} drops/s",
                format_rate(|rates| rates.packets_in),
                format_rate(|rates| rates.bits_in),
                format_rate(|rates| rates.packets_out),
                format_rate(|rates| rates.bits_out),
                format_rate(|rates| rates.flows),
                drops.map_or_else(|| "-".to_owned(), format_si),
            ),
        ]
    }

    /// Returns a one-line summary of the most severe problems, warnings or notes, and whether it is
    /// more severe than a note. Returns `None` if there are none.
    pub(super) fn alert_line(&self) -> Option<(String, bool)> {
        let status = &self.sample.status.value;
        let summarize = |count: usize, noun: &str, first: &str| match count {
            1 => format!("1 {noun}: {first}"),
            _ => format!("{count} {noun}s, the first: {first}"),
        };
        let warnings = self.warnings();
        if let Some(first) = status.source.problems.first() {
            let count = status.source.problems.len();
            return Some((summarize(count, "problem", first), true));
        }
        if let Some(first) = warnings.first() {
            return Some((summarize(warnings.len(), "warning", first), true));
        }
        let first = status.source.notes.first()?;
        Some((summarize(status.source.notes.len(), "note", first), false))
    }
}
