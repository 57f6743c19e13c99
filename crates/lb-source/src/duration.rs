//! Parses durations in the syntax of Go's `time.ParseDuration`, which Kubernetes and MetalLB use.
//! Naru's own settings also take a number of seconds.

use std::time::Duration;

/// Parses a duration in Go's syntax, such as `1m30s`, or a plain number of seconds. Naru's own settings
/// accept both forms.
pub fn parse_duration_or_seconds(text: &str) -> Option<Duration> {
    parse_duration(text).or_else(|| parse_seconds(text.trim()))
}

/// Parses a number of seconds in any of YAML's notations.
fn parse_seconds(text: &str) -> Option<Duration> {
    let digits = text.trim_start_matches('+').replace('_', "");
    let radix = match digits.get(..2) {
        Some("0x") => 16,
        Some("0o") => 8,
        Some("0b") => 2,
        _ => {
            return Duration::try_from_secs_f64((digits.parse::<f64>().ok()? * 1e6).round() / 1e6)
                .ok();
        }
    };
    u64::from_str_radix(&digits[2..], radix)
        .ok()
        .map(Duration::from_secs)
}

/// Parses a duration such as `500ms`, `1m30s` or `1.5h`, rounded to the microsecond.
pub fn parse_duration(text: &str) -> Option<Duration> {
    let mut rest = text.trim();
    match rest {
        "" => return None,
        "0" => return Some(Duration::ZERO),
        _ => {}
    }
    let is_number = |character: char| character.is_ascii_digit() || character == '.';
    let mut seconds = 0.0;
    while !rest.is_empty() {
        let (number, unit) = rest.split_at(rest.find(|character| !is_number(character))?);
        let (unit, after) = unit.split_at(unit.find(is_number).unwrap_or(unit.len()));
        let scale = match unit {
            "h" => 3_600.0,
            "m" => 60.0,
            "s" => 1.0,
            "ms" => 1e-3,
            "us" | "µs" => 1e-6,
            "ns" => 1e-9,
            _ => return None,
        };
        seconds += number.parse::<f64>().ok()? * scale;
        rest = after;
    }
    // Rounding removes the floating-point error, so that `0.3s2.7s` is exactly 3 seconds.
    Duration::try_from_secs_f64((seconds * 1e6).round() / 1e6).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn go_durations_are_parsed_exactly() {
        for (text, millis) in [
            ("0", 0),
            ("100ms", 100),
            ("3599999ms", 3_599_999),
            ("0.3s2.7s", 3_000),
            ("1m30s", 90_000),
            ("1.5h", 5_400_000),
        ] {
            let expected = Duration::from_millis(millis);
            assert_eq!(parse_duration(text), Some(expected), "{text}");
        }
    }

    #[test]
    fn malformed_or_overflowing_durations_are_rejected() {
        for text in ["", "2", "s", "-1s", "1d", "1..2s", "18446744073709551615m"] {
            assert_eq!(parse_duration(text), None, "{text}");
        }
    }

    #[test]
    fn a_number_alone_counts_seconds() {
        assert_eq!(
            parse_duration_or_seconds("0.1"),
            Some(Duration::from_millis(100))
        );
        for text in ["", "-1", "inf", "nan", "1e99", "0x", "1 2", "é"] {
            assert_eq!(parse_duration_or_seconds(text), None, "{text}");
        }
    }
}
