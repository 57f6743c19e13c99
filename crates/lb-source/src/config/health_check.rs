//! Parses a health check of the configuration file.
//!
//! Only the host's administrator writes this file, so only its checks may name files and programs.

use std::{net::IpAddr, path::PathBuf, sync::Arc};

use lb_linux::program::{Launcher, Program, look_up_user};
use lb_model::{CommandProbe, HealthCheck, HealthProbe, ProbeClientCertificate, ProbeTrustAnchors};
use rustls::pki_types::{PrivateKeyDer, pem::PemObject};
use serde::{Deserialize, Deserializer};
use serde_saphyr::Spanned;

use super::{
    diagnostics::ConfigEntryDiagnostics,
    list::{self, List},
};
use crate::{
    health,
    rules::{self, ValidationError},
    text,
};

const COMMAND_EXAMPLE: &str =
    "write a list, as in `command: [/usr/bin/pg_isready, -h, $(NARU_BACKEND_ADDRESS)]`";

#[derive(Deserialize)]
#[serde(transparent)]
pub(super) struct HealthCheckEntry(Spanned<HealthCheckFields>);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct HealthCheckFields {
    check: Option<Spanned<String>>,
    command: Option<List<String>>,
    user: Option<Spanned<String>>,
    interval: Option<Spanned<String>>,
    timeout: Option<Spanned<String>>,
    rise: Option<Spanned<u32>>,
    fall: Option<Spanned<u32>>,
    address: Option<Spanned<String>>,
    port: Option<Spanned<u32>>,
    close_connections: Option<Spanned<bool>>,
    status: Option<List<String>>,
    body: Option<Spanned<String>>,
    server_name: Option<Spanned<String>>,
    verify: Option<Spanned<bool>>,
    ca: Option<Spanned<String>>,
    ca_file: Option<Spanned<String>>,
    client_cert_file: Option<Spanned<String>>,
    client_key_file: Option<Spanned<String>>,
    #[serde(rename = "type")]
    record_type: Option<Spanned<String>>,
    transport: Option<Spanned<String>>,
}

/// Deserializes a list of checks, or a single check.
pub(super) fn deserialize_checks<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<Spanned<HealthCheckEntry>>, D::Error> {
    let checks = list::deserialize(deserializer)?.into_iter();
    let checks = checks.map(|fields: Spanned<HealthCheckFields>| {
        let (referenced, defined) = (fields.referenced, fields.defined);
        Spanned::new(HealthCheckEntry(fields), referenced, defined)
    });
    Ok(checks.collect())
}

impl HealthCheckEntry {
    /// Parses the health check and reports its errors. `frontend` is the `IP:PORT` of the checked service,
    /// whose protocol the check must suit. It is empty for the check of a floating address. Returns `None` if
    /// the kind of check is unknown, so that its mistake causes no further errors.
    pub(super) fn translate(
        &self,
        frontend: &str,
        reporter: &mut ConfigEntryDiagnostics<'_>,
    ) -> Option<HealthCheck> {
        let fields = &self.0.value;
        let user = fields.user.as_ref().and_then(|user| {
            let name = validate_user(&user.value, fields.command.is_some());
            reporter.ok_or_report(user, name)
        });
        let probe = match (&fields.check, &fields.command) {
            (Some(kind), None) => {
                reporter.ok_or_report(kind, health::parse_health_probe(&kind.value))
            }
            (None, Some(command)) => {
                let words: Vec<String> = command.values().cloned().collect();
                let probe = parse_command(&words, user, reporter.file);
                reporter.ok_or_report(&command.0, probe)
            }
            _ => {
                let error = ValidationError::new(
                    "a health check needs exactly one of the fields `check` and `command`",
                    "write `check: tcp`, or `command: [/path/to/program, argument]`",
                );
                reporter.ok_or_report(&self.0, Err(error))
            }
        };
        let has_valid_probe = probe.is_some();
        let mut check = HealthCheck {
            probe: probe.unwrap_or_default(),
            ..HealthCheck::default()
        };
        fields.set_common_options(&mut check, reporter);
        if let Some(address) = &fields.address {
            let is_of_service = !frontend.is_empty();
            check.address = reporter.ok_or_report(
                address,
                parse_check_target_address(&address.value, is_of_service),
            );
        }
        if !has_valid_probe {
            return None;
        }
        fields.set_probe_options(&mut check, reporter);
        fields.set_tls_options(&mut check, reporter);
        if let (Some(kind), Ok(frontend)) = (&fields.check, rules::parse_frontend(frontend)) {
            reporter.ok_or_report(
                kind,
                health::require_tcp_port_for_health_check(&check, frontend.protocol),
            );
        }
        Some(check)
    }
}

/// Parses the `address` field of a health check: the IP address to probe. Only the check of a floating
/// address may have one, so this fails if `is_of_service` is set.
fn parse_check_target_address(text: &str, is_of_service: bool) -> Result<IpAddr, ValidationError> {
    if is_of_service {
        return Err(ValidationError::new(
            "the check of a service goes to each backend, and cannot have an `address`",
            "remove it",
        ));
    }
    let is_reachable = |ip: &IpAddr| {
        let needs_interface = matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
        !ip.is_unspecified() && !ip.is_multicast() && !needs_interface
    };
    text.parse().ok().filter(is_reachable).ok_or_else(|| {
        ValidationError::new(
            format!("`{text}` in the `address` of a check is not a routable unicast address"),
            "write an IP address without a port, as in `address: 192.168.56.101`",
        )
    })
}

impl HealthCheckFields {
    fn set_common_options(
        &self,
        check: &mut HealthCheck,
        reporter: &mut ConfigEntryDiagnostics<'_>,
    ) {
        for (key, text) in [("interval", &self.interval), ("timeout", &self.timeout)] {
            set_option(check, key, text.as_ref(), reporter);
        }
        let numbers = [
            ("rise", &self.rise),
            ("fall", &self.fall),
            ("port", &self.port),
        ];
        for (key, number) in numbers {
            set_option(check, key, number.as_ref(), reporter);
        }
        let closes = self.close_connections.as_ref();
        set_option(check, "close_connections", closes, reporter);
    }

    fn set_probe_options(
        &self,
        check: &mut HealthCheck,
        reporter: &mut ConfigEntryDiagnostics<'_>,
    ) {
        if let Some(status) = &self.status {
            let list = status.values().cloned().collect::<Vec<_>>().join(",");
            reporter.ok_or_report(
                &status.0,
                health::set_health_check_option(check, "status", &list),
            );
        }
        let texts = [
            ("body", &self.body),
            ("server_name", &self.server_name),
            ("type", &self.record_type),
            ("transport", &self.transport),
        ];
        for (key, text) in texts {
            set_option(check, key, text.as_ref(), reporter);
        }
    }

    fn set_tls_options(&self, check: &mut HealthCheck, reporter: &mut ConfigEntryDiagnostics<'_>) {
        let unverified = self.verify.as_ref().filter(|verify| !verify.value);
        set_option(check, "verify", unverified, reporter);
        set_option(check, "ca", self.ca.as_ref(), reporter);
        if let Some(file) = &self.ca_file {
            let result = health::require_tls_settings(check, "ca_file").and_then(|tls| {
                tls.trust_anchors =
                    ProbeTrustAnchors::CaFile(validate_certificate_file("ca_file", &file.value)?);
                Ok(())
            });
            reporter.ok_or_report(file, result);
        }
        if let Some(kind) = &self.check {
            let options = [
                unverified.is_some(),
                self.ca.is_some(),
                self.ca_file.is_some(),
            ];
            let given = options.into_iter().filter(|is_given| *is_given).count();
            let choices = "`ca_file: /path/to/ca.crt`, or `verify: false`";
            reporter.ok_or_report(
                kind,
                health::require_one_tls_verification_option(check, given, choices),
            );
        }
        if let Some(file) = self
            .client_cert_file
            .as_ref()
            .or(self.client_key_file.as_ref())
        {
            reporter.ok_or_report(file, self.set_client_certificate(check));
        }
    }

    fn set_client_certificate(&self, check: &mut HealthCheck) -> Result<(), ValidationError> {
        let (Some(cert_file), Some(key_file)) = (&self.client_cert_file, &self.client_key_file)
        else {
            return Err(ValidationError::new(
                "a client certificate needs client_cert_file and client_key_file",
                "give both; they may name the same file",
            ));
        };
        let tls = health::require_tls_settings(check, "client_cert_file")?;
        let is_key = |pem: &[u8]| PrivateKeyDer::from_pem_slice(pem).is_ok();
        let key = "unencrypted private key";
        tls.client_certificate = Some(ProbeClientCertificate {
            cert_file: validate_certificate_file("client_cert_file", &cert_file.value)?,
            key_file: validate_pem_file("client_key_file", &key_file.value, key, is_key)?,
        });
        Ok(())
    }
}

/// Sets the option `key` of `check` if the configuration file has that `field`, and reports an invalid
/// value. Uses the same parser as the annotation `naru.dev/health-check`.
fn set_option<T: ToString>(
    check: &mut HealthCheck,
    key: &str,
    field: Option<&Spanned<T>>,
    reporter: &mut ConfigEntryDiagnostics<'_>,
) {
    if let Some(field) = field {
        let result = health::set_health_check_option(check, key, &field.value.to_string());
        reporter.ok_or_report(field, result);
    }
}

fn validate_certificate_file(key: &str, path: &str) -> Result<PathBuf, ValidationError> {
    validate_pem_file(key, path, "certificate", health::has_pem_certificate)
}

/// Checks that the PEM file at `path`, which the configuration field `key` names, is readable and has
/// the `expected` content. The agent reads the file again for every health check, so that a renewed
/// certificate needs no reload.
fn validate_pem_file(
    key: &str,
    path: &str,
    expected: &str,
    has_expected_content: fn(&[u8]) -> bool,
) -> Result<PathBuf, ValidationError> {
    let file = PathBuf::from(path);
    let fault = match file.is_absolute().then(|| text::read_text_file(&file)) {
        Some(Ok(pem)) if has_expected_content(pem.as_bytes()) => return Ok(file),
        Some(Ok(_)) => format!("holds no {expected}"),
        Some(Err(error)) => format!("cannot be read: {error}"),
        None => "is not an absolute path".to_owned(),
    };
    Err(ValidationError::new(
        format!("{key} `{path}` {fault}"),
        "give the absolute path of a PEM file that naru may read",
    ))
}

fn validate_user(name: &str, has_command: bool) -> Result<String, ValidationError> {
    if !has_command {
        return Err(ValidationError::new(
            "user applies only to a `command`",
            "remove it",
        ));
    }
    let remedy = "write the name of an account of this host, as in `user: postgres`";
    let user = look_up_user(name).map_err(|fault| ValidationError::new(fault, remedy))?;
    Ok(user.name)
}

/// Parses the program and the arguments of a command in `file`. Errors do not repeat the arguments, which may
/// hold a password.
fn parse_command(
    words: &[String],
    user: Option<String>,
    file: &str,
) -> Result<HealthProbe, ValidationError> {
    let Some((name, arguments)) = words.split_first() else {
        return Err(ValidationError::new("command is empty", COMMAND_EXAMPLE));
    };
    let program = PathBuf::from(name);
    if let Err(fault) = Launcher::from_environment().verify_runnable(&Program::new(&program)) {
        if name.contains(char::is_whitespace) && !program.exists() {
            let message = "command runs without a shell, so it is not split at spaces";
            return Err(ValidationError::new(message, COMMAND_EXAMPLE));
        }
        return Err(ValidationError::new(
            format!("command `{name}` cannot be run: {fault}"),
            "give the absolute path of an executable file",
        ));
    }
    if arguments.iter().any(|argument| argument.contains('\0')) {
        let message = "an argument of command contains a NUL character";
        return Err(ValidationError::new(message, "remove it"));
    }
    Ok(HealthProbe::Command(Arc::new(CommandProbe {
        program,
        arguments: arguments.to_vec(),
        user,
        named_in: std::path::absolute(file).unwrap_or_else(|_| file.into()),
    })))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::{cases::parse_test_case_table, config, health::TEST_CERTIFICATE};

    /// Loads a file whose only service has the check `fields`, in which `DIR` holds `ca.crt` and
    /// `client.key`.
    fn load_check(fields: &str) -> Result<HealthCheck, String> {
        let dir = tempfile::tempdir().unwrap();
        let dir_name = dir.path().to_str().unwrap();
        let key = "-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----\n";
        let fields = fields.replace("DIR", dir_name);
        let text = format!(
            "services:\n- frontend: 10.1.0.1:80\n  backends: []\n  health_check: {{{fields}}}\n"
        );
        for (name, content) in [
            ("ca.crt", TEST_CERTIFICATE),
            ("client.key", key),
            ("naru.yaml", &text),
        ] {
            fs::write(dir.path().join(name), content).unwrap();
        }
        let loaded = config::load(&dir.path().join("naru.yaml"));
        let loaded = loaded.map_err(|error| error.to_string().replace(dir_name, "DIR"))?;
        let service = loaded.desired.services.values().next().unwrap();
        Ok(service.health_check.clone().unwrap())
    }

    #[test]
    fn the_fields_of_every_kind_of_check_are_read() {
        for [fields, expected] in parse_test_case_table(
            "check: 'http:/', status: 204, body: 1 | http:/ status=204 body='1'
            check: 'http:/', status: [200, 300-399], body: true | status=200,300-399 body='true'
            check: 'http:/', status: '200, 401' | http:/ status=200,401
            check: 'https:/', verify: false, server_name: web | https:/ verify=false server_name=web
            check: 'https:/', verify: true, ca_file: DIR/ca.crt | /ca.crt interval
            check: 'https:/', verify: false, client_cert_file: DIR/ca.crt, client_key_file: DIR/client.key | client_cert_file=/
            check: 'dns:example.com', type: AAAA, transport: tcp | dns:example.com type=AAAA transport=tcp
            check: tcp, close_connections: true | fall=3 close_connections=true
            command: /bin/true | command:/bin/true interval
            command: /bin/true, user: nobody | command:/bin/true user=nobody interval
            command: [/bin/true, s3cret] | command:/bin/true interval",
        ) {
            let shown = load_check(fields).expect(fields).to_string();
            assert!(shown.contains(expected), "{fields}: {shown}");
        }
    }

    #[test]
    fn the_arguments_of_a_command_are_kept_as_written() {
        let check =
            load_check("command: [/bin/true, -p, 010, 1.50, no, 'a b', $(NARU_BACKEND_PORT)]");
        let HealthProbe::Command(command) = check.unwrap().probe else {
            panic!("not a command");
        };
        assert_eq!(
            command.arguments,
            ["-p", "010", "1.50", "no", "a b", "$(NARU_BACKEND_PORT)"]
        );
    }

    #[test]
    fn a_wrong_kind_of_check_is_not_also_blamed_on_a_missing_port() {
        for fields in [
            "command: [/nowhere/check]",
            "command: [check]",
            "check: tpc",
            "rise: 1",
        ] {
            for text in [
                format!(
                    "floating_addresses: [{{addresses: [10.1.0.1], health_checks: [{{{fields}}}]}}]"
                ),
                format!(
                    "services: [{{frontend: '10.1.0.1:80-90', backends: ['10.2.0.1:*'], health_check: {{{fields}}}}}]"
                ),
            ] {
                let error = config::parse_config("naru.yaml", &text)
                    .unwrap_err()
                    .to_string();
                assert!(
                    error.lines().count() == 1 && !error.contains("`port`"),
                    "{error}"
                );
            }
        }
    }

    #[test]
    fn errors_name_the_line_the_field_and_the_remedy() {
        for [fields, expected] in parse_test_case_table(
            "rise: 1 | needs exactly one of the fields `check` and `command`; write `check: tcp`
            check: tcp, command: [/bin/true] | needs exactly one of the fields
            check: 'command:/bin/true' | write `command: [/path/to/program, argument]`
            command: [] | command is empty; write a list
            command: /bin/true --all | without a shell, so it is not split at spaces; write a list
            command: [true] | command `true` cannot be run: it is not an absolute path; give
            command: [DIR/none] | command `DIR/none` cannot be run: No such file
            command: [DIR/ca.crt] | cannot be run: Permission denied
            command: [/bin/true], user: no-such-user | user `no-such-user` is not in /etc/passwd; write the name
            check: tcp, user: nobody | user applies only to a `command`; remove it
            command: [DIR] | cannot be run: it is not a regular file
            command: [/bin/true, \"\\0\"] | contains a NUL character
            command: [/bin/true], status: 200 | status applies only to http and https checks
            check: 'https:/' | needs a CA to verify the server; add `ca_file: /path/to/ca.crt`, or
            check: 'https:/', verify: true | needs a CA
            check: 'https:/', verify: false, ca_file: DIR/ca.crt | keep only one
            check: 'http:/', ca_file: DIR/ca.crt | ca_file applies only to https checks
            check: 'https:/', ca_file: ca.crt | ca_file `ca.crt` is not an absolute path; give
            check: 'https:/', ca_file: DIR/none | ca_file `DIR/none` cannot be read: No such file
            check: 'https:/', ca_file: DIR/client.key | holds no certificate
            check: 'https:/', verify: false, client_key_file: DIR/client.key | give both
            check: 'https:/', verify: false, client_cert_file: DIR/ca.crt, client_key_file: DIR/ca.crt | client_key_file `DIR/ca.crt` holds no unencrypted private key",
        ) {
            let error = load_check(fields).expect_err(fields);
            assert!(error.starts_with("DIR/naru.yaml:4: "), "{fields}: {error}");
            assert!(error.contains(expected), "{fields}: {error}");
            assert_eq!(error.lines().count(), 1, "{fields}: {error}");
        }
    }
}
