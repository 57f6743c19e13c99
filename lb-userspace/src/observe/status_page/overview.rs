//! Trouble, and what goes through this node.

use k8s_openapi::jiff::Timestamp;
use maud::{Markup, html};

use super::sign;
use crate::observe::dashboard::{
    Picture, Rates,
    format::{counted, short, source_state, span},
};

/// So many messages of a kind are shown at most.
const LISTED: usize = 5;

/// What the administrator should know, the worst first.
pub(super) struct Alerts<'a> {
    troubles: Vec<&'a str>,
    warnings: Vec<String>,
    notes: &'a [String],
}

impl<'a> Alerts<'a> {
    pub(super) fn new(of: &'a Picture) -> Self {
        let status = &of.sample.status.is;
        let troubles = status.troubles.iter().map(|it| it.text.as_str());
        let troubles: Vec<_> = troubles
            .chain(status.source.problems.iter().map(String::as_str))
            .collect();
        let mut warnings = of.warnings();
        // Troubles begin with the warning that they are about.
        warnings.retain(|it| !troubles.iter().any(|trouble| trouble.starts_with(it)));
        Self {
            troubles,
            warnings,
            notes: &status.source.notes,
        }
    }

    /// In a few words.
    pub(super) fn summary(&self) -> String {
        let troubles = counted(self.troubles.len() as u64, "problem");
        let warnings = counted(self.warnings.len() as u64, "warning");
        match (self.troubles.is_empty(), self.warnings.is_empty()) {
            (true, true) => "No problems".to_owned(),
            (true, false) => warnings,
            (false, true) => troubles,
            (false, false) => format!("{troubles}, {warnings}"),
        }
    }

    pub(super) fn section(&self) -> Markup {
        let (mark, class) = match (self.troubles.is_empty(), self.warnings.is_empty()) {
            (true, true) => ("well", "calm"),
            (true, false) => ("warns", "odd"),
            (false, _) => ("fails", "bad"),
        };
        html! {
            section.alerts.(class) aria-labelledby="alerts" {
                div role="status" { h2 #alerts { (sign(mark)) (self.summary()) } }
                (list("fails", &self.troubles))
                (list("warns", &self.warnings))
                @if !self.notes.is_empty() {
                    details data-key="notes" {
                        summary { (counted(self.notes.len() as u64, "note")) " about the source" }
                        (list("waits", self.notes))
                    }
                }
            }
        }
    }
}

/// The first messages of a kind.
fn list(mark: &str, messages: &[impl AsRef<str>]) -> Markup {
    let more = messages.len().saturating_sub(LISTED);
    html! {
        @if !messages.is_empty() {
            ul {
                @for it in messages.iter().take(LISTED) {
                    li { (sign(mark)) span { (prose(it.as_ref())) } }
                }
                @if more > 0 { li { span { "and " (more) " more: see " code { "naru status" } } } }
            }
        }
    }
}

/// A message, whose commands stand between backticks.
fn prose(text: &str) -> Markup {
    html! {
        @for (index, part) in text.split('`').enumerate() {
            @if index % 2 == 1 { code { (part) } } @else { (part) }
        }
    }
}

/// So many things in a second: `1.2k flows/s`. No line ends between number and unit.
pub(super) fn count(value: Option<f64>, unit: &str) -> String {
    value.map_or_else(
        || "–".to_owned(),
        |it| format!("{}\u{a0}{unit}/s", short(it)),
    )
}

/// So many bits in a second: `1.2 Mbit/s`.
pub(super) fn bits(value: Option<f64>) -> String {
    let text = value.map_or_else(|| "–".to_owned(), short);
    let digits = text.trim_end_matches(|it: char| it.is_ascii_alphabetic());
    let prefix = text.get(digits.len()..).unwrap_or_default();
    format!("{digits}\u{a0}{prefix}bit/s")
}

/// What goes through this node. The script draws how each value has changed.
pub(super) fn traffic(of: &Picture) -> Markup {
    let rate = |it: fn(Rates) -> f64| of.total.map(it);
    let (came, went) = (rate(|it| it.bits_in), rate(|it| it.bits_out));
    let flows = rate(|it| it.flows);
    let packets = [
        rate(|it| it.packets_in),
        rate(|it| it.packets_out),
        of.drops,
    ];
    let [packets_in, packets_out, dropped] = packets.map(|it| count(it, "packets"));
    let tiles = [
        ("From clients", came, bits(came), packets_in),
        ("To clients", went, bits(went), packets_out),
        ("New flows", flows, count(flows, "flows"), String::new()),
        ("Dropped", of.drops, dropped, String::new()),
    ];
    html! {
        section aria-labelledby="traffic" {
            h2 #traffic { "Traffic through " (of.sample.status.is.node) }
            dl.tiles {
                @for (name, value, main, more) in tiles {
                    div {
                        dt { (name) }
                        dd { strong { (main) } " " span.soft { (more) }
                            svg.history data-value=[value] aria-hidden="true"
                                viewBox="0 0 59 20" preserveAspectRatio="none" { polyline {} } }
                    }
                }
            }
        }
    }
}

/// The routers that this node speaks BGP to, where there are any.
pub(super) fn routers(of: &Picture) -> Markup {
    let status = &of.sample.status.is;
    html! {
        @if !status.routers.is_empty() {
            section aria-labelledby="routers" {
                h2 #routers { "Routers of " (status.node) " by BGP" }
                ul.plain {
                    @for it in &status.routers {
                        li {
                            (sign(if it.established { "ready" } else { "fails" }))
                            strong { (it.name) } " " (it.address) ": "
                            (if it.established { "established" } else { "down" })
                            " for " (span(it.since)) ", " (counted(it.routes as u64, "route"))
                            @if let Some(error) = &it.error { "; " (error) }
                        }
                    }
                }
            }
        }
    }
}

/// What else is good to know of this agent.
pub(super) fn about(of: &Picture) -> Markup {
    let status = &of.sample.status.is;
    let devices = status.attachments.iter();
    let devices = devices.map(|it| format!(", {} (XDP: {})", it.interface, it.xdp()));
    let now = Timestamp::now().strftime("%Y-%m-%d %H:%M:%S UTC");
    html! {
        footer {
            p { "Naru " (status.version) " on " (status.node) ", up " (span(status.uptime))
                (devices.collect::<String>()) ". "
                "Source: " (status.source.from) ", " (source_state(&status.source)) "." }
            p { "As of " time { (now.to_string()) } ". This page changes nothing. "
                "On a node, " code { "naru top" } " and " code { "naru status" } " show more." }
        }
    }
}
