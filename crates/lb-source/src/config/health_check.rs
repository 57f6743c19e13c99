//! Parses a health check of the configuration file.

use lb_model::HealthCheck;
use serde::Deserialize;
use serde_saphyr::Spanned;

use super::diagnostics::ConfigEntryDiagnostics;
use crate::{health, rules};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct HealthCheckEntry {
    check: Spanned<String>,
    interval: Option<Spanned<String>>,
    timeout: Option<Spanned<String>>,
    rise: Option<Spanned<u32>>,
    fall: Option<Spanned<u32>>,
    port: Option<Spanned<u32>>,
}

impl HealthCheckEntry {
    pub(super) fn translate(
        &self,
        frontend: &str,
        reporter: &mut ConfigEntryDiagnostics<'_>,
    ) -> HealthCheck {
        let mut check = HealthCheck::default();
        let probe =
            reporter.ok_or_report(&self.check, health::parse_health_probe(&self.check.value));
        check.probe = probe.unwrap_or_default();
        for (key, text) in [("interval", &self.interval), ("timeout", &self.timeout)] {
            if let Some(text) = text {
                reporter.ok_or_report(
                    text,
                    health::set_health_check_option(&mut check, key, &text.value),
                );
            }
        }
        let numbers = [
            ("rise", &self.rise),
            ("fall", &self.fall),
            ("port", &self.port),
        ];
        for (key, number) in numbers {
            if let Some(number) = number {
                reporter.ok_or_report(
                    number,
                    health::set_health_check_option(&mut check, key, &number.value.to_string()),
                );
            }
        }
        if let Ok(frontend) = rules::parse_frontend(frontend) {
            reporter.ok_or_report(
                &self.check,
                health::require_tcp_port_for_health_check(&check, frontend.protocol),
            );
        }
        check
    }
}
