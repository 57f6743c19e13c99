//! Parses health check specifications such as `http:/healthz interval=2s timeout=1s rise=2 fall=3`.
//!
//! Anyone who may annotate a Service can write such a specification, so this module accepts no option
//! that names a file or a program on the host. Only `config::health_check` parses options of that kind.

use std::{ops::RangeInclusive, sync::Arc, time::Duration};

use base64::{Engine, prelude::BASE64_STANDARD};
use lb_common::Protocol;
use lb_model::{
    DnsProbe, DnsRecordType, HealthCheck, HealthProbe, HttpProbe, ProbeTls, ProbeTrustAnchors,
};
use rustls::{
    RootCertStore,
    pki_types::{CertificateDer, DnsName, ServerName, pem::PemObject},
};

use super::{
    duration::parse_duration_or_seconds,
    rules::{self, ValidationError},
};

const EXAMPLE: &str = "write it as http:/healthz interval=2s timeout=1s rise=2 fall=3 port=8080";

/// Maximum value of a health check's `rise` and `fall`: the number of consecutive successes or
/// failures that mark a backend up or down.
const MAX_RISE_OR_FALL_COUNT: u32 = 100;
/// Maximum length of the path of an HTTP check.
const MAX_PATH_BYTES: usize = 2_048;
/// Maximum length of the text that a response body must contain.
const MAX_BODY_BYTES: usize = 256;
/// Maximum number of HTTP status codes and ranges of codes that one health check may list as healthy.
const MAX_STATUS_RANGES: usize = 16;
/// Maximum length in bytes of the base64 CA bundle in a health check's option `ca`. It is limited because
/// the certificates are parsed for every probe.
const MAX_CA_BYTES: usize = 16_384;

/// Parses a one-line health check: the probe, followed by options in any order.
pub(crate) fn parse_health_check(text: &str) -> Result<HealthCheck, ValidationError> {
    let (first, mut rest) = split_first_word(text.trim_start());
    if first.is_empty() {
        return Err(ValidationError::new("it is empty", EXAMPLE));
    }
    let mut check = HealthCheck {
        probe: parse_health_probe(first)?,
        ..HealthCheck::default()
    };
    let mut seen = Vec::new();
    while !rest.is_empty() {
        let (key, value);
        (key, value, rest) = split_first_option(rest)?;
        if seen.contains(&key) {
            return Err(ValidationError::new(
                format!("{key} is given twice"),
                "give it once",
            ));
        }
        seen.push(key);
        set_health_check_option(&mut check, key, value)?;
    }
    let trust_options = seen.iter().filter(|key| ["ca", "verify"].contains(key));
    require_one_tls_verification_option(
        &check,
        trust_options.count(),
        "ca=BASE64 with the CA's certificate, or verify=false",
    )?;
    Ok(check)
}

/// Splits `text` into its first word and the remaining words.
fn split_first_word(text: &str) -> (&str, &str) {
    let (word, rest) = text.split_once(char::is_whitespace).unwrap_or((text, ""));
    (word, rest.trim_start())
}

/// Splits `text` into the key and the value of its first option, and the remaining options. A value
/// in single quotes may contain spaces.
fn split_first_option(text: &str) -> Result<(&str, &str, &str), ValidationError> {
    let (word, rest) = split_first_word(text);
    let Some((key, value)) = word.split_once('=') else {
        let message = format!("`{word}` is not OPTION=VALUE");
        return Err(ValidationError::new(message, EXAMPLE));
    };
    let Some(quoted) = text[key.len()..].strip_prefix("='") else {
        return Ok((key, value, rest));
    };
    let (value, rest) = quoted.split_once('\'').ok_or_else(|| {
        let message = format!("the value of {key} has no closing quote");
        ValidationError::new(message, "write it as body='all is well'")
    })?;
    Ok((key, value, rest.trim_start()))
}

/// Parses the probe of a health check: `tcp`, `http:/path`, `https:/path` or `dns:name`.
///
/// An HTTPS probe starts without trust anchors. The caller must apply the options, and then call
/// [`require_one_tls_verification_option`].
pub(crate) fn parse_health_probe(text: &str) -> Result<HealthProbe, ValidationError> {
    let invalid = |message: String| {
        ValidationError::new(message, "write tcp, http:/path, https:/path or dns:name")
    };
    match text.split_once(':') {
        None if text == "tcp" => Ok(HealthProbe::Tcp),
        Some((scheme @ ("http" | "https"), path)) => {
            if path.len() > MAX_PATH_BYTES {
                let remedy = format!("use at most {MAX_PATH_BYTES} bytes");
                return Err(ValidationError::new("the path is too long", remedy));
            }
            // Reject anything that is not a plain request path, such as `http://host/path`.
            let is_printable = path.bytes().all(|byte| byte.is_ascii_graphic());
            let is_absolute = path.starts_with('/') && !path.starts_with("//");
            if !is_absolute || path.contains('#') || !is_printable {
                return Err(invalid(format!("`{path}` is not a path")));
            }
            let tls = (scheme == "https").then_some(ProbeTls {
                trust_anchors: ProbeTrustAnchors::CaPem(Vec::new()),
                client_certificate: None,
            });
            Ok(HealthProbe::Http(Arc::new(HttpProbe {
                tls,
                ..HttpProbe::new(path)
            })))
        }
        Some(("dns", name)) if name == "." || DnsName::try_from(name).is_ok() => {
            Ok(HealthProbe::Dns(Arc::new(DnsProbe {
                name: name.to_owned(),
                record_type: DnsRecordType::A,
                over_tcp: false,
            })))
        }
        Some(("dns", name)) => Err(ValidationError::new(
            format!("`{name}` is not a DNS name"),
            "write the name to query, as in dns:example.com",
        )),
        _ if text.starts_with("command") => Err(ValidationError::new(
            "a command is allowed only in the field `command` of the configuration file",
            "there, write `command: [/path/to/program, argument]` in place of `check`",
        )),
        _ => Err(invalid(format!("`{text}` is not a kind of health check"))),
    }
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
        "close_connections" => {
            check.close_connections_when_unhealthy = Some(parse_boolean(key, value)?);
        }
        "status" => require_http_probe(check, key)?.expected_statuses = parse_statuses(value)?,
        "body" => {
            require_http_probe(check, key)?.expected_body_substring = Some(parse_body(value)?);
        }
        "server_name" => {
            require_http_probe(check, key)?.server_name = Some(parse_server_name(value)?);
        }
        "ca" => {
            require_tls_settings(check, key)?.trust_anchors =
                ProbeTrustAnchors::CaPem(parse_inline_ca(value)?);
        }
        "verify" if value == "false" => {
            require_tls_settings(check, key)?.trust_anchors = ProbeTrustAnchors::Unverified;
        }
        "verify" => {
            return Err(ValidationError::new(
                format!("verify cannot be `{value}`"),
                "write false, or leave it out and give a CA",
            ));
        }
        "type" => require_dns_probe(check, key)?.record_type = parse_record_type(value)?,
        "transport" => require_dns_probe(check, key)?.over_tcp = parse_transport_is_tcp(value)?,
        "command" | "ca_file" | "client_cert_file" | "client_key_file" => {
            return Err(ValidationError::new(
                format!("{key} names a file of the host, which only the configuration file may do"),
                "remove it; for https, write ca=BASE64 with the CA's certificate, or verify=false",
            ));
        }
        other => {
            return Err(ValidationError::new(
                format!("`{other}` is not an option of a health check"),
                "use interval, timeout, rise, fall, port, close_connections, status, body, \
                 server_name, ca, verify, type or transport",
            ));
        }
    }
    Ok(())
}

fn require_http_probe<'a>(
    check: &'a mut HealthCheck,
    key: &str,
) -> Result<&'a mut HttpProbe, ValidationError> {
    match &mut check.probe {
        HealthProbe::Http(http) => Ok(Arc::make_mut(http)),
        _ => Err(misplaced_option_error(key, "http and https")),
    }
}

/// Returns the TLS settings of `check`, or an error about the option `key` if it has none.
pub(crate) fn require_tls_settings<'a>(
    check: &'a mut HealthCheck,
    key: &str,
) -> Result<&'a mut ProbeTls, ValidationError> {
    let tls = require_http_probe(check, key)
        .ok()
        .and_then(|http| http.tls.as_mut());
    tls.ok_or_else(|| misplaced_option_error(key, "https"))
}

fn require_dns_probe<'a>(
    check: &'a mut HealthCheck,
    key: &str,
) -> Result<&'a mut DnsProbe, ValidationError> {
    match &mut check.probe {
        HealthProbe::Dns(dns) => Ok(Arc::make_mut(dns)),
        _ => Err(misplaced_option_error(key, "dns")),
    }
}

fn misplaced_option_error(key: &str, kinds: &str) -> ValidationError {
    ValidationError::new(
        format!("{key} applies only to {kinds} checks"),
        "remove it, or change the kind of check",
    )
}

/// Rejects an HTTPS health check unless exactly one option, such as `ca` or `verify`, says how to verify
/// the server's certificate. `given` is the number of such options that are set, and `choices` lists the
/// possible ones for the error message.
pub(crate) fn require_one_tls_verification_option(
    check: &HealthCheck,
    given: usize,
    choices: &str,
) -> Result<(), ValidationError> {
    let is_https = matches!(&check.probe, HealthProbe::Http(http) if http.tls.is_some());
    match given {
        0 if is_https => Err(ValidationError::new(
            "an https check needs a CA to verify the server",
            format!("add {choices}"),
        )),
        2.. if is_https => Err(ValidationError::new(
            "several options say how to verify the server",
            format!("keep only one: {choices}"),
        )),
        _ => Ok(()),
    }
}

/// Returns whether `pem` holds at least one certificate that can serve as a trust anchor, and no
/// broken section.
pub(crate) fn has_pem_certificate(pem: &[u8]) -> bool {
    let certificates: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
    certificates.is_ok_and(|all| RootCertStore::empty().add_parsable_certificates(all).0 > 0)
}

/// Decodes PEM certificates from base64, the format of a `caBundle` in Kubernetes.
fn parse_inline_ca(text: &str) -> Result<Vec<u8>, ValidationError> {
    if text.len() > MAX_CA_BYTES {
        let remedy = format!("give only the servers' CA, in at most {MAX_CA_BYTES} bytes");
        return Err(ValidationError::new("ca is too long", remedy));
    }
    let pem = BASE64_STANDARD.decode(text).ok();
    pem.filter(|pem| has_pem_certificate(pem)).ok_or_else(|| {
        ValidationError::new(
            "ca is not a PEM certificate in base64",
            "use the output of `base64 -w0 ca.crt`",
        )
    })
}

/// Parses a list of HTTP status codes and ranges of codes, such as `200,300-399`.
fn parse_statuses(text: &str) -> Result<Vec<RangeInclusive<u16>>, ValidationError> {
    let parse_range = |range: &str| {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        let (first, last) = (first.trim().parse().ok()?, last.trim().parse().ok()?);
        (200 <= first && first <= last && last <= 599).then_some(first..=last)
    };
    let ranges: Option<Vec<_>> = text.split(',').map(parse_range).collect();
    let ranges = ranges.filter(|ranges| ranges.len() <= MAX_STATUS_RANGES);
    ranges.ok_or_else(|| {
        ValidationError::new(
            format!("status `{text}` is not a list of HTTP statuses"),
            format!(
                "write up to {MAX_STATUS_RANGES} numbers or ranges from 200 to 599, as in \
                 200-299,401"
            ),
        )
    })
}

fn parse_body(text: &str) -> Result<String, ValidationError> {
    match text.len() {
        1..=MAX_BODY_BYTES => Ok(text.to_owned()),
        length => Err(ValidationError::new(
            format!("body has {length} bytes"),
            format!("write 1 to {MAX_BODY_BYTES} bytes that the response must contain"),
        )),
    }
}

fn parse_server_name(text: &str) -> Result<String, ValidationError> {
    match ServerName::try_from(text) {
        Ok(_) => Ok(text.to_owned()),
        Err(_) => Err(ValidationError::new(
            format!("server_name `{text}` is not a DNS name or an IP address"),
            "write it without scheme and port, as in www.example.com",
        )),
    }
}

fn parse_record_type(text: &str) -> Result<DnsRecordType, ValidationError> {
    let mut types = DnsRecordType::ALL.into_iter();
    let record_type = types.find(|known| known.name.eq_ignore_ascii_case(text));
    record_type.ok_or_else(|| {
        let names = DnsRecordType::ALL.map(|known| known.name);
        ValidationError::new(
            format!("type `{text}` is not a record type that a check can query"),
            format!("use one of {}", names.join(", ")),
        )
    })
}

fn parse_boolean(key: &str, text: &str) -> Result<bool, ValidationError> {
    text.parse().map_err(|_| {
        ValidationError::new(format!("{key} cannot be `{text}`"), "write true or false")
    })
}

fn parse_transport_is_tcp(transport: &str) -> Result<bool, ValidationError> {
    match transport {
        "tcp" => Ok(true),
        "udp" => Ok(false),
        _ => Err(ValidationError::new(
            format!("transport `{transport}` does not exist"),
            "write udp or tcp",
        )),
    }
}

/// Rejects a TCP or HTTP check of a non-TCP service unless the check specifies a port to probe.
pub(crate) fn require_tcp_port_for_health_check(
    check: &HealthCheck,
    protocol: Protocol,
) -> Result<(), ValidationError> {
    let needs_tcp_port = matches!(check.probe, HealthProbe::Tcp | HealthProbe::Http(_));
    if !needs_tcp_port || protocol == Protocol::Tcp || check.port.is_some() {
        return Ok(());
    }
    Err(ValidationError::new(
        format!("a health check of {protocol} backends needs a TCP port"),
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
        Ok(count @ 1..=MAX_RISE_OR_FALL_COUNT) => Ok(count),
        _ => Err(ValidationError::new(
            format!("`{text}` is not a number of checks"),
            format!("use a number from 1 to {MAX_RISE_OR_FALL_COUNT}"),
        )),
    }
}

/// Parses a duration such as `500ms`, `2s` or `1m`, which must lie between `min` and `max`.
fn parse_bounded_duration(
    text: &str,
    min: Duration,
    max: Duration,
) -> Result<Duration, ValidationError> {
    parse_duration_or_seconds(text)
        .filter(|duration| (min..=max).contains(duration))
        .ok_or_else(|| {
            ValidationError::new(
                format!("`{text}` is not a valid duration here"),
                format!("write a duration such as 500ms, 2s or 1m, from {min:?} to {max:?}"),
            )
        })
}

/// A self-signed certificate.
#[cfg(test)]
pub(crate) const TEST_CERTIFICATE: &str = "\
-----BEGIN CERTIFICATE-----
MIIBkTCCATagAwIBAgIUBNoD0S0RGWKjWFoNkg5W843uuTswCgYIKoZIzj0EAwIw
EzERMA8GA1UEAwwId2ViLnRlc3QwHhcNMjYxMjI2MTYwNDIxWhcNMzYxMjIzMTYw
NDIxWjATMREwDwYDVQQDDAh3ZWIudGVzdDBZMBMGByqGSM49AgEGCCqGSM49AwEH
A0IABBZSKlqni12wiWH/ord8iw28/1Yf1/P670QwnhOFTlzJj84ndMaUXCzIAcvm
LRmS/raYNPjVNn+rtmhT/QT0ghGjaDBmMB0GA1UdDgQWBBTV5gc5VP/b6iaztn0o
oDxXjTjUTTAfBgNVHSMEGDAWgBTV5gc5VP/b6iaztn0ooDxXjTjUTTAPBgNVHRMB
Af8EBTADAQH/MBMGA1UdEQQMMAqCCHdlYi50ZXN0MAoGCCqGSM49BAMCA0kAMEYC
IQCElOxAzfioRj0aLC/Ilgnx0ioNH5iz1cZSTvgYMRNzOwIhAMkU0GIkQxEAvqPL
ksdefix1XbxXuU3Zq/me3sQ5CyJZ
-----END CERTIFICATE-----
";

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::cases::parse_test_case_table;

    #[test]
    fn health_check_options_override_the_defaults() {
        assert_eq!(parse_health_check("tcp"), Ok(HealthCheck::default()));
        let check = parse_health_check(
            " http:/up?full=1  fall=1 interval=500ms port=8080 timeout=2s rise=10 close_connections=true ",
        );
        assert_eq!(
            check,
            Ok(HealthCheck {
                probe: HealthProbe::Http(Arc::new(HttpProbe::new("/up?full=1"))),
                address: None,
                port: Some(8080),
                interval: Duration::from_millis(500),
                timeout: Duration::from_secs(2),
                rise: 10,
                fall: 1,
                close_connections_when_unhealthy: Some(true),
            })
        );
    }

    #[test]
    fn invalid_health_checks_are_rejected_with_a_remedy() {
        let error_for = |text: &str| parse_health_check(text).expect_err("refused").to_string();
        assert!(error_for("").starts_with("it is empty; write it as http:/healthz"));
        for [text, expected] in parse_test_case_table(
            "ping | `ping` is not a kind of health check; write tcp, http:/path, https:/path or dns:name
            http | `http` is not a kind of health check
            http://web/up | `//web/up` is not a path
            http:up | `up` is not a path
            http:/\u{e9} | is not a path
            tcp 2s | `2s` is not OPTION=VALUE
            tcp every=2s | `every` is not an option of a health check; use interval
            tcp rise=1 rise=2 | rise is given twice
            tcp fall=0 | `0` is not a number of checks; use a number from 1 to 100
            tcp close_connections=1 | close_connections cannot be `1`; write true or false
            tcp port=70000 | port `70000` does not exist
            tcp interval=2d | `2d` is not a valid duration here; write a duration such as 500ms
            tcp interval=1ms | from 100ms to 3600s
            tcp timeout=18446744073709551615m | is not a valid duration
            https:/ | an https check needs a CA to verify the server; add ca=BASE64
            https:/ verify=true | verify cannot be `true`; write false
            https:/ ca=/etc/ssl/ca.crt | ca is not a PEM certificate in base64; use the output
            https:/ ca=aGVsbG8= | ca is not a PEM certificate
            http:/ verify=false | verify applies only to https checks; remove it
            tcp status=200 | status applies only to http and https checks
            http:/ status=2xx | status `2xx` is not a list of HTTP statuses; write up to 16
            http:/ status=300-200 | is not a list of HTTP statuses
            http:/ status=200,600 | is not a list of HTTP statuses
            http:/ body= | body has 0 bytes; write 1 to 256
            http:/ body='all good | the value of body has no closing quote
            http:/ server_name=web:80 | server_name `web:80` is not a DNS name
            http:/ type=A | type applies only to dns checks
            dns: | `` is not a DNS name; write the name to query
            dns:a..b | `a..b` is not a DNS name
            dns:a type=ANY | type `ANY` is not a record type that a check can query; use one of A,
            dns:a transport=quic | transport `quic` does not exist; write udp or tcp",
        ) {
            assert!(
                error_for(text).contains(expected),
                "{text:?}: {}",
                error_for(text)
            );
        }
    }

    #[test]
    fn every_kind_of_check_is_shown_with_its_options() {
        for [text, expected] in parse_test_case_table(
            "http:/it's?a='b status=200,300-399 | http:/it's?a='b status=200,300-399
            http:/ body='all  good' server_name=web | http:/ server_name=web body='all  good'
            http:/ body=\"up\":1=1 | http:/ body='\"up\":1=1'
            https:/readyz verify=false | https:/readyz verify=false
            dns:example.com | dns:example.com type=A
            dns:. type=ns transport=tcp | dns:. type=NS transport=tcp
            dns:_sip._udp.example. type=SRV transport=udp | dns:_sip._udp.example. type=SRV",
        ) {
            let shown = parse_health_check(text).expect(text).to_string();
            assert_eq!(shown.split(" interval=").next(), Some(expected));
        }
    }

    #[test]
    fn an_annotation_carries_its_ca_inline() {
        let text = format!("https:/ ca={}", BASE64_STANDARD.encode(TEST_CERTIFICATE));
        let mut check = parse_health_check(&text).expect("valid");
        let trust = &require_tls_settings(&mut check, "ca")
            .expect("https")
            .trust_anchors;
        assert_eq!(*trust, ProbeTrustAnchors::CaPem(TEST_CERTIFICATE.into()));
        let error = parse_health_check(&format!("{text} verify=false")).expect_err("both");
        assert!(error.remedy.starts_with("keep only one"), "{error}");
    }

    #[test]
    fn an_annotation_names_no_program_and_no_file() {
        for text in [
            "command",
            "command:/bin/true",
            "command=/bin/true",
            "tcp command=/bin/true",
            "https:/ ca_file=/etc/ssl/ca.crt",
            "https:/ verify=false client_cert_file=/etc/ssl/client.crt",
            "https:/ verify=false client_key_file=/etc/ssl/client.key",
        ] {
            let error = parse_health_check(text).expect_err(text);
            assert!(error.message.contains("the configuration file"), "{error}");
        }
    }

    #[test]
    fn a_dns_check_of_a_udp_service_needs_no_port() {
        let check = parse_health_check("dns:example.com").expect("valid");
        assert!(require_tcp_port_for_health_check(&check, Protocol::Udp).is_ok());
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
        fn arbitrary_health_check_text_does_not_panic_the_parser(text in "(tcp|https?:|dns:|/|interval|rise|body|status|=|'|-|[ a-z0-9ms\u{e9}])*") {
            let _ = parse_health_check(&text);
        }
    }
}
