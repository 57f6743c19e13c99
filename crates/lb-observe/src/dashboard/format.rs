//! Formats numbers, durations and states as human-readable text.

use lb_api::ConfigSourceStatus;
use lb_findings::{Cause, Severity};

/// Formats the verdict on a group with these causes, such as `2 problems, 1 warning`.
pub fn format_verdict(causes: &[Cause]) -> String {
    let counts = [
        (Severity::Trouble, "problem"),
        (Severity::Warning, "warning"),
    ]
    .map(|(severity, noun)| {
        let count = causes
            .iter()
            .filter(|cause| cause.severity() == severity)
            .count();
        (count > 0).then(|| format_count(count as u64, noun))
    });
    match counts {
        [None, None] => "No problems".to_owned(),
        counts => Vec::from_iter(counts.into_iter().flatten()).join(", "),
    }
}

/// Describes whether the source's configuration is applied or was rejected.
pub fn format_config_source_state(source: &ConfigSourceStatus) -> String {
    match (source.is_latest_config_applied, source.config_age_secs) {
        (true, Some(age)) => format!("applied {} ago", format_duration(age)),
        (false, Some(_)) => "REFUSED where there is a problem; the last valid version stays in \
                             effect"
            .to_owned(),
        (_, None) => "REFUSED; the previous agent's settings stay in effect".to_owned(),
    }
}

/// Formats a count with a singular or plural noun: `1 connection`, `2 connections`.
pub fn format_count(count: u64, noun: &str) -> String {
    let plural = if count == 1 { "" } else { "s" };
    format!("{count} {noun}{plural}")
}

/// Formats a number of seconds in a single coarse unit: `45s`, `12m`, `3h` or `5d`.
pub fn format_duration(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds}s"),
        120..7_200 => format!("{}m", seconds / 60),
        7_200..172_800 => format!("{}h", seconds / 3_600),
        _ => format!("{}d", seconds / 86_400),
    }
}

/// Formats a number in at most five characters, with an SI prefix: `0`, `9.5`, `120`, `1.5k`,
/// `98.1M`.
pub fn format_with_si_prefix(value: f64) -> String {
    if value == 0.0 {
        return "0".to_owned();
    }
    let mut value = value;
    let mut units = ["", "k", "M", "G", "T"].into_iter();
    let mut unit = units.next().unwrap_or_default();
    // A value that would round to 1000 moves to the next unit.
    while value >= 999.5
        && let Some(next) = units.next()
    {
        value /= 1000.0;
        unit = next;
    }
    let decimals = usize::from(value < 99.95);
    format!("{value:.decimals$}{unit}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_formatted_in_five_characters_with_si_prefixes() {
        let cases = [
            (0.0, "0"),
            (0.25, "0.2"),
            (9.0, "9.0"),
            (99.97, "100"),
            (999.4, "999"),
            (999.6, "1.0k"),
            (12_345.0, "12.3k"),
            (98_100_000.0, "98.1M"),
            (4.2e15, "4200T"),
        ];
        for (value, text) in cases {
            assert_eq!(format_with_si_prefix(value), text, "{value}");
        }
    }
}
