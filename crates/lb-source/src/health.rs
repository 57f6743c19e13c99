//! Parses health check specifications such as `http:/healthz interval=2s timeout=1s rise=2 fall=3`.

use std::time::Duration;

use lb_common::Protocol;
use lb_model::{HealthCheck, HealthProbe};

use super::{
    duration::parse_duration,
    rules::{self, ValidationError},
};

const EXAMPLE: &str = "write it as http:/healthz interval=2s timeout=1s rise=2 fall=3 port=8080";

/// Maximum value of a health check's `rise` and `fall`: the number of consecutive successes or
/// failures that mark a backend up or down.
const MAX_THRESHOLD: u32 = 100;

/// Parses a one-line health check: the probe, followed by options in any order.
pub(crate) fn parse_health_check(text: &str) -> Result<HealthCheck, ValidationError> {
    let mut words = text.split_whitespace();
    let Some(first) = words.next() else {
        return Err(ValidationError::new("it is empty", EXAMPLE));
    };
    let mut check = HealthCheck {
        probe: parse_health_probe(first)?,
        ..HealthCheck::default()
    };
    let mut seen = Vec::new();
    for word in words {
        let Some((key, value)) = word.split_once('=') else {
            return Err(ValidationError::new(
                format!("`{word}` is not OPTION=VALUE"),
                EXAMPLE,
            ));
        };
        if seen.contains(&key) {
            return Err(ValidationError::new(
                format!("{key} is given twice"),
                "give it once",
            ));
        }
        seen.push(key);
        set_health_check_option(&mut check, key, value)?;
    }
    Ok(check)
}

/// Maximum length of the path of an HTTP check, which is copied for every port and endpoint.
const MAX_PATH_BYTES: usize = 2_048;

/// Parses the probe of a health check: `tcp` or `http:/path`.
pub(crate) fn parse_health_probe(text: &str) -> Result<HealthProbe, ValidationError> {
    if text == "tcp" {
        return Ok(HealthProbe::Tcp);
    }
    let invalid = |message: String| ValidationError::new(message, "write tcp, or http:/path");
    let Some(path) = text.strip_prefix("http:") else {
        return Err(invalid(format!("`{text}` is not a kind of health check")));
    };
    if path.len() > MAX_PATH_BYTES {
        let remedy = format!("use at most {MAX_PATH_BYTES} bytes");
        return Err(ValidationError::new("the path is too long", remedy));
    }
    // Reject anything that is not a plain request path, such as `http://host/path`.
    let is_printable = path.bytes().all(|byte| byte.is_ascii_graphic());
    if !path.starts_with('/') || path.starts_with("//") || path.contains('#') || !is_printable {
        return Err(invalid(format!("`{path}` is not a path")));
    }
    Ok(HealthProbe::Http {
        path: path.to_owned(),
    })
}

/// Parses one `key=value` option and sets it in `check`.
pub(crate) fn set_health_check_option(
    check: &mut HealthCheck,
    key: &str,
    value: &str,
) -> Result<(), ValidationError> {
    let (second, minute) = (Duration::from_secs(1), Duration::from_secs(60));
    match key {
        "interval" => check.interval = parse_bounded_duration(value, second / 10, 60 * minute)?,
        "timeout" => check.timeout = parse_bounded_duration(value, second / 100, minute)?,
        "rise" => check.rise = parse_rise_or_fall_count(value)?,
        "fall" => check.fall = parse_rise_or_fall_count(value)?,
        "port" => check.port = Some(parse_port(value)?),
        other => {
            return Err(ValidationError::new(
                format!("`{other}` is not an option of a health check"),
                "use interval, timeout, rise, fall or port",
            ));
        }
    }
    Ok(())
}

/// Rejects a health check of a non-TCP service unless the check specifies a TCP port to probe.
pub(crate) fn require_tcp_port_for_health_check(
    check: &HealthCheck,
    protocol: Protocol,
) -> Result<(), ValidationError> {
    if protocol == Protocol::Tcp || check.port.is_some() {
        return Ok(());
    }
    Err(ValidationError::new(
        format!("a health check of {protocol} endpoints needs a TCP port"),
        "add port=NUMBER",
    ))
}

fn parse_port(text: &str) -> Result<u16, ValidationError> {
    let number = text.parse().unwrap_or(0);
    rules::validate_port(number).map_err(|error| {
        ValidationError::new(format!("port `{text}` does not exist"), error.remedy)
    })
}

fn parse_rise_or_fall_count(text: &str) -> Result<u32, ValidationError> {
    match text.parse() {
        Ok(count @ 1..=MAX_THRESHOLD) => Ok(count),
        _ => Err(ValidationError::new(
            format!("`{text}` is not a number of checks"),
            format!("use a number from 1 to {MAX_THRESHOLD}"),
        )),
    }
}

/// Parses a duration such as `500ms`, `2s` or `1m`, which must lie between `min` and `max`.
fn parse_bounded_duration(
    text: &str,
    min: Duration,
    max: Duration,
) -> Result<Duration, ValidationError> {
    parse_duration(text)
        .filter(|duration| (min..=max).contains(duration))
        .ok_or_else(|| {
            ValidationError::new(
                format!("`{text}` is not a valid duration here"),
                format!("write a duration such as 500ms, 2s or 1m, from {min:?} to {max:?}"),
            )
        })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::cases::parse_test_case_table;

    #[test]
    fn health_check_options_override_the_defaults() {
        assert_eq!(parse_health_check("tcp"), Ok(HealthCheck::default()));
        let check = parse_health_check(
            " http:/up?full=1  fall=1 interval=500ms port=8080 timeout=2s rise=10 ",
        );
        assert_eq!(
            check,
            Ok(HealthCheck {
                probe: HealthProbe::Http {
                    path: "/up?full=1".to_owned()
                },
                port: Some(8080),
                interval: Duration::from_millis(500),
                timeout: Duration::from_secs(2),
                rise: 10,
                fall: 1,
            })
        );
    }

    #[test]
    fn invalid_health_checks_are_rejected_with_a_remedy() {
        let error_for = |text: &str| parse_health_check(text).expect_err("refused").to_string();
        assert!(error_for("").starts_with("it is empty; write it as http:/healthz"));
        for [text, expected] in parse_test_case_table(
            "ping | `ping` is not a kind of health check; write tcp, or http:/path
            http | `http` is not a kind of health check
            http://web/up | `//web/up` is not a path
            http:up | `up` is not a path
            http:/\u{e9} | is not a path
            tcp 2s | `2s` is not OPTION=VALUE
            tcp every=2s | `every` is not an option of a health check; use interval
            tcp rise=1 rise=2 | rise is given twice
            tcp fall=0 | `0` is not a number of checks; use a number from 1 to 100
            tcp port=70000 | port `70000` does not exist
            tcp interval=2 | `2` is not a valid duration here; write a duration such as 500ms
            tcp interval=1ms | from 100ms to 3600s
            tcp timeout=18446744073709551615m | is not a valid duration",
        ) {
            assert!(
                error_for(text).contains(expected),
                "{text:?}: {}",
                error_for(text)
            );
        }
    }

    #[test]
    fn a_health_check_of_a_udp_service_requires_a_tcp_port() {
        let check = parse_health_check("tcp").expect("valid");
        assert!(require_tcp_port_for_health_check(&check, Protocol::Tcp).is_ok());
        assert!(require_tcp_port_for_health_check(&check, Protocol::Udp).is_err());
        assert!(
            require_tcp_port_for_health_check(
                &parse_health_check("tcp port=80").expect("valid"),
                Protocol::Udp
            )
            .is_ok()
        );
    }

    proptest! {
        #[test]
        fn arbitrary_health_check_text_does_not_panic_the_parser(text in "(tcp|http:|/|interval|rise|=|[ a-z0-9ms\u{e9}])*") {
            let _ = parse_health_check(&text);
        }
    }
}
