//! The status page's sections on alerts, total traffic and BGP sessions, and its footer.

use k8s_openapi::jiff::Timestamp;
use lb_api::Status;
use lb_findings::{Cause, Severity};
use maud::{Html, ToHtml, html};

use super::render_icon;
use crate::dashboard::{
    Dashboard, TrafficRates,
    format::{
        format_config_source_state, format_count, format_duration, format_verdict,
        format_with_si_prefix,
    },
};

/// Maximum number of messages shown for each severity.
const MAX_LISTED_MESSAGES: usize = 5;

/// The problems, warnings and notes shown at the top of the status page.
pub(super) struct Alerts<'a> {
    status: &'a Status,
    causes: Vec<Cause>,
}

impl<'a> Alerts<'a> {
    pub(super) fn new(dashboard: &'a Dashboard) -> Self {
        let status = &dashboard.latest_sample.status.value;
        Self {
            status,
            causes: status.list_causes(),
        }
    }

    /// Returns a short summary for the page title and heading.
    pub(super) fn summary(&self) -> String {
        format_verdict(&self.causes)
    }

    pub(super) fn render_section(&self) -> Html {
        let (icon, class) = match self.causes.first().map(Cause::severity) {
            Some(Severity::Trouble) => ("fails", "bad"),
            Some(Severity::Warning) => ("warns", "odd"),
            Some(Severity::Hint) | None => ("well", "calm"),
        };
        let render_causes = |icon, severity| {
            let causes = self
                .causes
                .iter()
                .filter(|cause| cause.severity() == severity);
            render_message_list(
                icon,
                &Vec::from_iter(causes.map(|cause| self.render_cause(cause))),
            )
        };
        let notes = &self.status.config_source.non_fatal_diagnostics;
        html! {
            section.alerts.(class) aria-labelledby="alerts" {
                div role="status" { h2 #alerts { (render_icon(icon)) (self.summary()) } }
                (render_causes("fails", Severity::Trouble))
                (render_causes("warns", Severity::Warning))
                (render_causes("waits", Severity::Hint))
                @if !notes.is_empty() {
                    details data-key="notes" {
                        summary { (format_count(notes.len() as u64, "note")) " about the source" }
                        (render_message_list("waits", notes))
                    }
                }
            }
        }
    }

    /// Renders a cause. Only its own command becomes code, because any other backticks may be a user's.
    fn render_cause(&self, cause: &Cause) -> Html {
        let text = self.status.describe_cause(cause);
        match &cause.finding.command {
            Some(command) if let Some(rest) = text.strip_suffix(&format!("`{command}`")) => {
                html! { (rest) code { (command) } }
            }
            _ => html! { (text) },
        }
    }
}

/// Renders the first few messages as a list, each with the given icon.
fn render_message_list(icon: &str, messages: &[impl ToHtml]) -> Html {
    let more = messages.len().saturating_sub(MAX_LISTED_MESSAGES);
    html! {
        @if !messages.is_empty() {
            ul {
                @for message in messages.iter().take(MAX_LISTED_MESSAGES) {
                    li { (render_icon(icon)) span { (message) } }
                }
                @if more > 0 { li { span { "and " (more) " more: see " code { "naru status" } } } }
            }
        }
    }
}

/// Formats a rate such as `1.2k flows/s`, with a non-breaking space before the unit.
pub(super) fn format_rate(value: Option<f64>, unit: &str) -> String {
    value.map_or_else(
        || "–".to_owned(),
        |rate| format!("{}\u{a0}{unit}/s", format_with_si_prefix(rate)),
    )
}

/// Formats a bit rate such as `1.2 Mbit/s`.
pub(super) fn format_bit_rate(value: Option<f64>) -> String {
    let text = value.map_or_else(|| "–".to_owned(), format_with_si_prefix);
    let digits = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let prefix = text.get(digits.len()..).unwrap_or_default();
    format!("{digits}\u{a0}{prefix}bit/s")
}

/// Renders this node's total traffic rates. The page's script draws the history of each value.
pub(super) fn render_traffic(dashboard: &Dashboard) -> Html {
    let rate = |select: fn(TrafficRates) -> f64| dashboard.total_rates.map(select);
    let (bits_in, bits_out) = (
        rate(|rates| rates.bits_in_per_second),
        rate(|rates| rates.bits_out_per_second),
    );
    let flows = rate(|rates| rates.new_flows_per_second);
    let packets = [
        rate(|rates| rates.packets_in_per_second),
        rate(|rates| rates.packets_out_per_second),
        dashboard.dropped_packets_per_second,
    ];
    let [packets_in, packets_out, dropped] = packets.map(|rate| format_rate(rate, "packets"));
    let tiles = [
        (
            "From clients",
            bits_in,
            format_bit_rate(bits_in),
            packets_in,
        ),
        (
            "To clients",
            bits_out,
            format_bit_rate(bits_out),
            packets_out,
        ),
        (
            "New flows",
            flows,
            format_rate(flows, "flows"),
            String::new(),
        ),
        (
            "Dropped",
            dashboard.dropped_packets_per_second,
            dropped,
            String::new(),
        ),
    ];
    html! {
        section aria-labelledby="traffic" {
            h2 #traffic { "Traffic through " (dashboard.latest_sample.status.value.node_name) }
            dl.tiles {
                @for (name, value, primary, secondary) in tiles {
                    div {
                        dt { (name) }
                        dd { strong { (primary) } " " span.soft { (secondary) }
                            svg.history data-value=[value] aria-hidden="true"
                                viewBox="0 0 59 20" preserveAspectRatio="none" { polyline {} } }
                    }
                }
            }
        }
    }
}

/// Renders this node's BGP sessions, or nothing if there are none.
pub(super) fn render_bgp_sessions(dashboard: &Dashboard) -> Html {
    let status = &dashboard.latest_sample.status.value;
    html! {
        @if !status.bgp_sessions.is_empty() {
            section aria-labelledby="routers" {
                h2 #routers { "Routers of " (status.node_name) " by BGP" }
                ul.plain {
                    @for session in &status.bgp_sessions {
                        li {
                            (render_icon(if session.established { "ready" } else { "fails" }))
                            strong { (session.name) } " " (session.peer_address) ": "
                            (if session.established { "established" } else { "down" })
                            " for " (format_duration(session.state_age_secs)) ", " (format_count(session.advertised_routes as u64, "route"))
                            @if let Some(error) = &session.last_error { "; " (error) }
                        }
                    }
                }
            }
        }
    }
}

/// Renders the footer with the agent's version, uptime, interfaces and configuration source.
pub(super) fn render_footer(dashboard: &Dashboard) -> Html {
    let status = &dashboard.latest_sample.status.value;
    let devices = status.attached_interfaces.iter();
    let devices = devices.map(|attachment| {
        format!(
            ", {} ({})",
            attachment.interface,
            attachment.first_hook_name()
        )
    });
    let now = Timestamp::now().strftime("%Y-%m-%d %H:%M:%S UTC");
    html! {
        footer {
            p { "Naru " (status.version) " on " (status.node_name) ", up " (format_duration(status.uptime_secs))
                (devices.collect::<String>()) ". "
                "Source: " (status.config_source.description) ", " (format_config_source_state(&status.config_source)) "." }
            p { "As of " time { (now.to_string()) } ". This page changes nothing. "
                "On a node, " code { "naru top" } " and " code { "naru status" } " show more." }
        }
    }
}
