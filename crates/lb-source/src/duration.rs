//! Parses durations in the syntax of Go's `time.ParseDuration`, which Kubernetes and MetalLB use.
//! Naru's own settings also take a number of seconds.

use std::time::Duration;

/// Parses a duration in Go's syntax, such as `1m30s`, or a plain number of seconds. Naru's own settings
/// accept both forms.
pub fn parse_duration_or_seconds(text: &str) -> Option<Duration> {
    parse_duration(text).or_else(|| {
        // YAML 1.1 allows underscores between digits.
        let seconds = text.trim().replace('_', "").parse().ok()?;
        Duration::try_from_secs_f64(seconds).ok()
    })
}

/// Parses a duration without a sign, such as `500ms`, `1m30s` or `1.5h`.
pub fn parse_duration(text: &str) -> Option<Duration> {
    let text = text.trim();
    // kube reads an empty text as zero, and its conversion to `Duration` drops the sign.
    if text.is_empty() || text.starts_with(['+', '-']) {
        return None;
    }
    text.parse::<kube_core::Duration>().ok().map(Duration::from)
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
            ("1.1h", 3_960_000),
            ("4.35m", 261_000),
        ] {
            let expected = Duration::from_millis(millis);
            assert_eq!(parse_duration(text), Some(expected), "{text}");
        }
    }

    #[test]
    fn milliseconds_have_no_floating_point_error_in_any_notation() {
        for millis in (0..86_400_000).step_by(9_973) {
            let seconds = format!("{}.{:03}", millis / 1_000, millis % 1_000);
            for text in [format!("{millis}ms"), format!("{seconds}s"), seconds] {
                let expected = Duration::from_millis(millis);
                assert_eq!(parse_duration_or_seconds(&text), Some(expected), "{text}");
            }
        }
    }

    #[test]
    fn malformed_or_overflowing_durations_are_rejected() {
        let malformed = ["", " ", "2", "s", "1d", "1..2s", "1m30", "1 s", "infs"];
        let signed = ["-", "+", "-1s", "+-1s", "1s-1s"];
        let overflowing = [
            "18446744073709551615m",
            "5000000000000000h5000000000000000h",
        ];
        for text in [&malformed[..], &signed, &overflowing].concat() {
            assert_eq!(parse_duration(text), None, "{text}");
        }
    }

    #[test]
    fn a_number_alone_counts_seconds() {
        assert_eq!(
            parse_duration_or_seconds("0.1"),
            Some(Duration::from_millis(100))
        );
        for text in ["", "-1", "inf", "nan", "1e99", "0x1e", "1 2", "é"] {
            assert_eq!(parse_duration_or_seconds(text), None, "{text}");
        }
    }
}
