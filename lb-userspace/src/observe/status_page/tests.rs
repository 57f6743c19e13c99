//! The page of a large cluster.

use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::*;

const NO_TRAFFIC: &str =
    r#""packets_in": 0, "bytes_in": 0, "packets_out": 0, "bytes_out": 0, "flows": 0"#;

fn timed<T: DeserializeOwned>(is: Value) -> Timed<T> {
    Timed::now(serde_json::from_value(is).expect("as the agent says it"))
}

/// So many services, of which the last has no backend that works.
fn picture(services: usize) -> Picture {
    let traffic: Value = serde_json::from_str(&format!("{{{NO_TRAFFIC}}}")).expect("JSON");
    let with = |mut it: Value| {
        let more = traffic.as_object().cloned().unwrap_or_default();
        it.as_object_mut().expect("an object").extend(more);
        it
    };
    let name = |number: usize| format!("shop/web-{number}:80");
    let last = name(services.saturating_sub(1));
    let troubles = (services > 0).then(
        || json!({"kind": "no-backend", "subject": last, "text": format!("{last} has no backend")}),
    );
    let status = json!({
        "version": "0.1.0", "pid": 7, "uptime": 3600, "node": "nuc01", "abi": 9, "pin_dir": "/",
        "attachments": [], "missing_interfaces": [], "services": services, "backends": 5 * services,
        "source": {"from": "manifests in /etc/naru/manifests", "current": true, "problems": [],
            "stale": false, "notes": [], "age": 300},
        "announced": [], "drained": [], "verdicts": [], "warnings": [],
        "troubles": troubles.into_iter().collect::<Vec<_>>(),
    });
    let service = |number: usize| {
        with(json!({
            "name": name(number), "frontends": [format!("10.1.{}.{}:80/tcp", number / 250, number % 250)],
            "node_port": null, "algorithm": "maglev", "slots": 65537, "backends": 5,
            "external_policy": "Cluster", "internal_policy": "Cluster", "session_affinity": null,
            "health_check": null, "source_ranges": [],
        }))
    };
    let backend = |number: usize| {
        with(json!({
            "service": name(number / 5), "address": format!("10.2.{}.{}:8080", number / 250, number % 250),
            "name": format!("web-7d4b9c6f5-{number}"), "node": format!("nuc{:02}", number % 20),
            "mode": "nat", "weight": 1, "condition": "ready", "health": null, "id": number.to_string(),
        }))
    };
    let sample = Sample {
        status: timed(status),
        verdicts: timed(json!([])),
        services: timed((0..services).map(service).collect()),
        backends: timed((0..5 * services).map(backend).collect()),
    };
    Picture::new(sample, None)
}

fn shown(picture: &Picture, query: &str) -> String {
    page(picture, &Choice::read(query), None).into_string()
}

#[test]
fn a_thousand_services_are_a_small_page_with_the_one_in_trouble_first() {
    let picture = picture(1000);
    let first = shown(&picture, "");
    assert!(first.len() < 100_000, "{} bytes", first.len());
    let row = |page: &str| {
        page.split("data-key=\"shop/")
            .nth(1)
            .map(|it| it[..8].to_owned())
    };
    assert_eq!(row(&first).as_deref(), Some("web-999:"));
    assert!(first.contains("1 to 25 of 1000") && first.contains("/?page=2#services"));
    // There is nothing behind the last page, and nothing is no number.
    assert!(shown(&picture, "page=9999").contains("976 to 1000 of 1000"));
    assert!(shown(&picture, "page=-1&sort=").contains("1 to 25 of 1000"));
    let unmatched = shown(&picture, "page=-1&q=%ff&sort=");
    assert!(unmatched.contains("None of them has “\u{fffd}”"));
    assert_eq!(row(&unmatched), None);
    let found = shown(&picture, "q=WEB-77:");
    assert_eq!(found.matches("data-key=\"shop/").count(), 1);
}

#[test]
fn without_services_the_page_says_what_to_do() {
    let page = shown(&picture(0), "");
    assert!(
        page.contains("No services yet. Add one to the source"),
        "{page}"
    );
}
