//! Tests of the status page for a large cluster and for an agent without services.

use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::*;

const NO_TRAFFIC: &str =
    r#""packets_in": 0, "bytes_in": 0, "packets_out": 0, "bytes_out": 0, "flows": 0"#;

fn timestamped_from_json<T: DeserializeOwned>(json: Value) -> Timestamped<T> {
    Timestamped::now(serde_json::from_value(json).expect("JSON in the agent's reply format"))
}

/// Builds a dashboard with the given number of services. The last one is reported as having no
/// working backend.
fn dashboard_with_services(services: usize) -> Dashboard {
    let traffic: Value = serde_json::from_str(&format!("{{{NO_TRAFFIC}}}")).expect("JSON");
    let with_traffic = |mut object: Value| {
        let fields = traffic.as_object().cloned().unwrap_or_default();
        object.as_object_mut().expect("an object").extend(fields);
        object
    };
    let name = |number: usize| format!("shop/web-{number}:80");
    let last = name(services.saturating_sub(1));
    let findings = (services > 0).then(|| {
        json!({
            "id": "no-backend", "subject": last, "severity": "trouble", "node": "nuc01", "since": "",
            "cause": format!("{last} has no backend"), "remedy": "",
        })
    });
    let status = json!({
        "version": "0.1.0", "pid": 7, "uptime": 3600, "node": "nuc01", "abi": 9, "pin_dir": "/",
        "attachments": [], "missing_interfaces": [], "services": services, "backends": 5 * services,
        "source": {"from": "manifests in /etc/naru/manifests", "current": true, "problems": [],
            "stale": false, "notes": [], "age": 300},
        "announced": [], "drained": [], "verdicts": [], "warnings": [],
        "findings": Vec::from_iter(findings),
    });
    let service = |number: usize| {
        with_traffic(json!({
            "name": name(number), "frontends": [format!("10.1.{}.{}:80/tcp", number / 250, number % 250)],
            "node_port": null, "algorithm": "maglev", "slots": 65537, "backends": 5,
            "external_policy": "Cluster", "internal_policy": "Cluster", "session_affinity": null,
            "health_check": null, "source_ranges": [],
        }))
    };
    let backend = |number: usize| {
        with_traffic(json!({
            "service": name(number / 5), "address": format!("10.2.{}.{}:8080", number / 250, number % 250),
            "name": format!("web-7d4b9c6f5-{number}"), "node": format!("nuc{:02}", number % 20),
            "mode": "nat", "weight": 1, "condition": "ready", "health": null, "id": number.to_string(),
        }))
    };
    let sample = AgentSample {
        status: timestamped_from_json(status),
        verdict_counts: timestamped_from_json(json!([])),
        services: timestamped_from_json((0..services).map(service).collect()),
        backends: timestamped_from_json((0..5 * services).map(backend).collect()),
    };
    Dashboard::new(sample, None)
}

fn render_with_query(dashboard: &Dashboard, query: &str) -> String {
    render_page(dashboard, &ServiceQuery::parse(query), None).into_string()
}

#[test]
fn page_for_a_thousand_services_stays_small_and_lists_the_failing_service_first() {
    let dashboard = dashboard_with_services(1000);
    let first = render_with_query(&dashboard, "");
    assert!(first.len() < 100_000, "{} bytes", first.len());
    let first_row = |page: &str| {
        page.split("data-key=\"shop/")
            .nth(1)
            .map(|rest| rest[..8].to_owned())
    };
    assert_eq!(first_row(&first).as_deref(), Some("web-999:"));
    assert!(first.contains("1 to 25 of 1000") && first.contains("/?page=2#services"));
    // A page number beyond the end selects the last page, and invalid query values are tolerated.
    assert!(render_with_query(&dashboard, "page=9999").contains("976 to 1000 of 1000"));
    assert!(render_with_query(&dashboard, "page=-1&sort=").contains("1 to 25 of 1000"));
    let unmatched = render_with_query(&dashboard, "page=-1&q=%ff&sort=");
    assert!(unmatched.contains("None of them has “\u{fffd}”"));
    assert_eq!(first_row(&unmatched), None);
    let found = render_with_query(&dashboard, "q=WEB-77:");
    assert_eq!(found.matches("data-key=\"shop/").count(), 1);
}

#[test]
fn page_without_services_explains_how_to_add_one() {
    let page = render_with_query(&dashboard_with_services(0), "");
    assert!(
        page.contains("No services yet. Add one to the source"),
        "{page}"
    );
}

#[test]
fn only_the_command_of_a_finding_becomes_code_and_no_control_character_passes() {
    let mut dashboard = dashboard_with_services(1);
    let findings = json!({"warnings": [], "findings": [{
        "id": "no-backend", "subject": "web", "severity": "trouble", "node": "nuc\u{202e}", "since": "",
        "cause": "`reboot` is drained", "remedy": "undo it with `naru drain '`x`'`", "command": "naru drain '`x`'",
    }]});
    dashboard.latest_sample.status.value.findings = timestamped_from_json(findings).value;
    dashboard.latest_sample.backends.value[0].name = Some("pod\x1b[31m".to_owned());
    let page = render_with_query(&dashboard, "");
    assert!(
        page.contains("`reboot` is drained; undo it with <code>naru drain '`x`'</code>"),
        "{page}"
    );
    assert!(!page.contains(['\x1b', '\u{202e}']));
}
