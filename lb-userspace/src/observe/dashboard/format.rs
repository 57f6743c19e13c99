//! Numbers and states, as people say them.

use crate::control::SourceStatus;

/// Whether what is in force is what the source says.
pub(crate) fn source_state(source: &SourceStatus) -> String {
    match (source.current, source.age) {
        (true, Some(age)) => format!("in force since {}", span(age)),
        (false, Some(_)) => "REFUSED where there is a problem; the last valid version stays in \
                             force"
            .to_owned(),
        (_, None) => "REFUSED; the previous agent's settings stay in force".to_owned(),
    }
}

/// `1 connection`, `2 connections`.
pub(crate) fn counted(count: u64, what: &str) -> String {
    let plural = if count == 1 { "" } else { "s" };
    format!("{count} {what}{plural}")
}

/// Seconds as people say them.
pub(crate) fn span(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds}s"),
        120..7_200 => format!("{}m", seconds / 60),
        7_200..172_800 => format!("{}h", seconds / 3_600),
        _ => format!("{}d", seconds / 86_400),
    }
}

/// A number in at most five characters: `0`, `9.5`, `120`, `1.5k`, `98.1M`.
pub(crate) fn short(value: f64) -> String {
    if value == 0.0 {
        return "0".to_owned();
    }
    let mut value = value;
    let mut units = ["", "k", "M", "G", "T"].into_iter();
    let mut unit = units.next().unwrap_or_default();
    // What would be rounded to 1000 has the next unit.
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
    fn numbers_are_short() {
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
            assert_eq!(short(value), text, "{value}");
        }
    }
}
