//! What stands above all views.

use crate::observe::dashboard::{
    Picture, Rates,
    format::{short, source_state, span},
};

impl Picture {
    /// How the agent is and what goes by, in three lines.
    pub(super) fn headline(&self) -> [String; 3] {
        let status = &self.sample.status.is;
        let nodes = match &status.gossip {
            Some(gossip) if gossip.members.len() == 1 => "no other node there".to_owned(),
            Some(gossip) => format!("one of {} nodes", gossip.members.len()),
            None => "alone".to_owned(),
        };
        let devices = status.attachments.iter();
        let devices = devices.map(|it| format!(", {} {}", it.interface, it.xdp()));
        let (total, drops) = (self.total, self.drops);
        let show = |of: fn(Rates) -> f64| total.map_or_else(|| "-".to_owned(), |it| short(of(it)));
        [
            format!(
                "naru {} on {}, up {}, {nodes}{}",
                status.version,
                status.node,
                span(status.uptime),
                devices.collect::<String>(),
            ),
            format!(
                "source: {}, {}; {} service ports, {} backends",
                status.source.from,
                source_state(&status.source),
                status.services,
                status.backends,
            ),
            format!(
                "in {} pps, {} bps   out {} pps, {} bps   {} flows/s   {} drops/s",
                show(|it| it.packets_in),
                show(|it| it.bits_in),
                show(|it| it.packets_out),
                show(|it| it.bits_out),
                show(|it| it.flows),
                drops.map_or_else(|| "-".to_owned(), short),
            ),
        ]
    }

    /// What `naru status` warns of, the worst first, in one line; none where all is well. Whether
    /// it is bad, too.
    pub(super) fn alert(&self) -> Option<(String, bool)> {
        let status = &self.sample.status.is;
        let several = |count: usize, what: &str, first: &str| match count {
            1 => format!("1 {what}: {first}"),
            _ => format!("{count} {what}s, the first: {first}"),
        };
        let warnings = self.warnings();
        if let Some(first) = status.source.problems.first() {
            let count = status.source.problems.len();
            return Some((several(count, "problem", first), true));
        }
        if let Some(first) = warnings.first() {
            return Some((several(warnings.len(), "warning", first), true));
        }
        let first = status.source.notes.first()?;
        Some((several(status.source.notes.len(), "note", first), false))
    }
}
