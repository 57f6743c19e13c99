//! Tests of the screen that `naru top` renders for given samples and key presses.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use lb_api::ElectionReport;
use lb_observe::dashboard::{AgentSample, Dashboard, Timestamped};
use ratatui::{
    Terminal,
    backend::TestBackend,
    crossterm::event::{KeyCode, KeyEvent, KeyModifiers},
};
use serde_json::{Value, json};

use super::{
    app::{KeyPressOutcome, TopUiState},
    draw::{Palette, draw_screen},
    poll::PollUpdate,
    views::View,
};

const INTERVAL: Duration = Duration::from_secs(1);

/// A `naru top` instance that is fed with synthetic samples and rendered to a test terminal.
struct TestUi {
    start: Instant,
    app: TopUiState,
    latest: Arc<Dashboard>,
}

/// Builds the sample that an agent would return after `seconds` of constant traffic. The second
/// node announces `peer_vips`.
pub(super) fn synthetic_sample(start: Instant, seconds: u64, peer_vips: &[&str]) -> AgentSample {
    let traffic = |per_second: u64| {
        json!({
            "flows": 10 * per_second * seconds, "packets_in": 100 * per_second * seconds,
            "bytes_in": 6_400 * per_second * seconds, "packets_out": 90 * per_second * seconds,
            "bytes_out": 90_000 * per_second * seconds,
        })
    };
    let with_traffic = |mut object: Value, traffic: Value| {
        let fields = traffic.as_object().cloned().unwrap_or_default();
        object.as_object_mut().expect("an object").extend(fields);
        object
    };
    let service = |name: &str, frontends: &[&str], ready: usize, per_second| {
        let service = json!({
            "name": name, "frontends": frontends, "node_port": 30080, "algorithm": "maglev",
            "slots": 65537, "backends": ready, "external_policy": "Cluster",
            "internal_policy": "Cluster", "session_affinity": null, "health_check": null,
            "source_ranges": [],
        });
        with_traffic(service, traffic(per_second))
    };
    let backend = |service: &str, number: u32, condition: &str, per_second| {
        let backend = json!({
            "service": service, "address": format!("10.244.{number}.2:8080"),
            "name": format!("web-7d4b9c6f5-x{number}"), "node": format!("nuc0{number}"),
            "mode": if number == 1 { "local" } else { "nat" }, "weight": 1,
            "condition": condition, "health": null, "id": number.to_string(),
        });
        with_traffic(backend, traffic(per_second))
    };
    let announced = |vip: &str| {
        json!({
            "vip": vip, "interface": "eth0", "state": "answering", "requests_received": 1,
            "responses_sent": 1, "gratuitous_sent": 5, "conflicts": 0,
        })
    };
    let member = |number: u32, vips: &[&str]| json!({"address": format!("192.168.56.10{number}:7947"), "state": "ready", "announces": vips});
    let count = |hook: &str, verdict: &str, per_second: u64| {
        json!({
            "hook": hook, "verdict": verdict, "packets": per_second * seconds,
            "bytes": 64 * per_second * seconds,
        })
    };
    let status = json!({
        "version": "0.1.0", "pid": 7, "uptime": 3600, "node": "nuc01", "abi": 9,
        "pin_dir": "/sys/fs/bpf/naru",
        "attachments": [{"interface": "eth0", "ifindex": 2, "native": true, "tc": "tcx"}],
        "missing_interfaces": [],
        "source": {
            "from": "manifests in /etc/naru/manifests", "current": true, "problems": [], "stale": false,
            "notes": ["Service default/web: a field that is not used"], "age": 300,
        },
        "services": 3, "backends": 3,
        "gossip": {
            "running": true, "settled": true, "lost": [], "received": 1, "sent": 1,
            "rejected": 0, "oversized": 0,
            "members": {
                "nuc01": member(1, &["192.168.56.11"]), "nuc02": member(2, peer_vips),
            },
        },
        "announced": [announced("192.168.56.11")],
        "drained": [], "verdicts": [], "warnings": [], "findings": [],
    });
    let services = json!([
        service("default/idle:80", &[], 0, 0),
        service("default/mail:25", &["192.168.56.9:25/tcp"], 0, 1),
        service(
            "default/web:80",
            &["192.168.56.11:80/tcp", "192.168.56.101:30080/tcp"],
            2,
            40,
        ),
    ]);
    let backends = json!([
        backend("default/web:80", 1, "ready", 10),
        backend("default/web:80", 2, "ready", 30),
        backend("default/web:80", 3, "draining", 0),
    ]);
    let verdicts = json!([
        count("xdp", "forward_nat", 3000),
        count("xdp", "not_ours", 12),
        count("xdp", "vip_port", 2),
    ]);
    let at = start + Duration::from_secs(seconds);
    AgentSample {
        status: timestamped_from_json(at, status),
        verdict_counts: timestamped_from_json(at, verdicts),
        services: timestamped_from_json(at, services),
        backends: timestamped_from_json(at, backends),
    }
}

fn timestamped_from_json<T: serde::de::DeserializeOwned>(
    at: Instant,
    json: Value,
) -> Timestamped<T> {
    let value = serde_json::from_value(json).expect("JSON in the agent's reply format");
    Timestamped {
        received_at: at,
        value,
    }
}

impl TestUi {
    fn new(view: View) -> Self {
        let start = Instant::now();
        let first = Dashboard::new(synthetic_sample(start, 1, &["192.168.56.9"]), None);
        let latest = Arc::new(first);
        let app = TopUiState::new(view, Arc::clone(&latest), INTERVAL);
        Self { start, app, latest }
    }

    /// Creates a UI that has received two samples one second apart, so that it shows rates.
    fn with_rates(view: View) -> Self {
        let mut ui = Self::new(view);
        ui.receive_sample(2, &["192.168.56.9"]);
        ui
    }

    fn receive_sample(&mut self, seconds: u64, peer_vips: &[&str]) {
        let sample = synthetic_sample(self.start, seconds, peer_vips);
        self.latest = Arc::new(Dashboard::new(sample, Some(&self.latest)));
        self.app
            .apply_update(PollUpdate::Sample(Arc::clone(&self.latest)));
    }

    fn press_keys(&mut self, keys: &str) -> KeyPressOutcome {
        let code = |name| match name {
            "Tab" => KeyCode::Tab,
            "Enter" => KeyCode::Enter,
            "Esc" => KeyCode::Esc,
            "End" => KeyCode::End,
            "Home" => KeyCode::Home,
            letter => KeyCode::Char(letter.chars().next().expect("a key")),
        };
        let mut outcome = KeyPressOutcome::Continue;
        for name in keys.split(' ') {
            outcome = self
                .app
                .handle_key(KeyEvent::new(code(name), KeyModifiers::NONE));
        }
        outcome
    }

    fn selected_key(&self) -> &str {
        let row = self.app.table.rows.get(self.app.selected_row_index);
        row.map_or("", |row| &row.key)
    }

    fn render(&mut self, width: u16, height: u16, seconds: u64) -> String {
        let mut terminal = Terminal::new(TestBackend::new(width, height)).expect("a terminal");
        let now = self.start + Duration::from_secs(seconds);
        let palette = Palette { use_colours: true };
        let screen = terminal.draw(|frame| draw_screen(frame, &mut self.app, palette, now));
        screen.expect("drawn");
        let lines = terminal.backend().to_string();
        let lines = lines.lines().map(|line| line.trim_matches('"').trim_end());
        lines.collect::<Vec<_>>().join("\n")
    }
}

#[test]
fn services_are_shown_with_traffic_rates_and_the_nodes_that_own_their_vips() {
    let mut ui = TestUi::new(View::Services);
    insta::assert_snapshot!("services-first", ui.render(80, 16, 1));
    ui.receive_sample(2, &["192.168.56.9"]);
    insta::assert_snapshot!("services-80", ui.render(80, 16, 2));
    insta::assert_snapshot!("services-140", ui.render(140, 16, 2));
    insta::assert_snapshot!("services-40", ui.render(40, 16, 2));
    // Rendering must not panic at any terminal size.
    for (width, height) in [(1, 1), (10, 3), (80, 6), (300, 100)] {
        ui.render(width, height, 2);
    }
}

#[test]
fn enter_opens_the_backends_of_a_service_and_esc_returns() {
    let mut ui = TestUi::with_rates(View::Services);
    assert_eq!(ui.selected_key(), "default/web:80 192.168.56.11:80/tcp");
    ui.press_keys("Enter");
    insta::assert_snapshot!("backends", ui.render(120, 16, 2));
    assert_eq!(ui.press_keys("Esc"), KeyPressOutcome::Continue);
    assert_eq!(ui.app.view, View::Services);
    ui.press_keys("j Enter");
    assert!(ui.app.table.rows.is_empty(), "default/mail:25 has none");
    assert_eq!(ui.press_keys("Esc"), KeyPressOutcome::Continue);
    assert_eq!(ui.selected_key(), "default/mail:25 192.168.56.9:25/tcp");
    assert_eq!(ui.press_keys("Esc"), KeyPressOutcome::Quit);
}

#[test]
fn vip_table_shows_when_no_node_announces_a_vip_any_more() {
    let mut ui = TestUi::with_rates(View::Owners);
    assert_eq!(ui.app.selected_vip(), "192.168.56.9".parse().ok());
    ui.receive_sample(10, &[]);
    let report = json!({
        "ip": "192.168.56.9", "together": ["192.168.56.9"], "services": ["default/mail:25"],
        "owner": null, "nobody": null, "order": [],
    });
    let report: ElectionReport = serde_json::from_value(report).expect("an owner");
    ui.app.apply_update(PollUpdate::Election(report));
    ui.receive_sample(13, &[]);
    insta::assert_snapshot!("owners", ui.render(80, 12, 13));
}

#[test]
fn selecting_a_packet_verdict_row_shows_its_description() {
    let mut ui = TestUi::with_rates(View::Verdicts);
    ui.press_keys("End");
    insta::assert_snapshot!("verdicts", ui.render(80, 12, 2));
}

#[test]
fn question_mark_opens_the_help_and_the_next_key_closes_it() {
    let mut ui = TestUi::with_rates(View::Services);
    ui.press_keys("?");
    insta::assert_snapshot!("help", ui.render(80, 24, 2));
    assert_eq!(ui.press_keys("q"), KeyPressOutcome::Continue);
    assert!(!ui.app.show_help);
    assert_eq!(ui.press_keys("q"), KeyPressOutcome::Quit);
}

#[test]
fn selected_row_is_preserved_across_sorting_and_filtering() {
    let mut ui = TestUi::with_rates(View::Services);
    let names = |ui: &TestUi| {
        let keys = ui.app.table.rows.iter().map(|row| row.key.clone());
        keys.map(|key| key.split(' ').next().map(str::to_owned).unwrap_or_default())
            .collect::<Vec<_>>()
    };
    assert_eq!(
        names(&ui),
        ["default/web:80", "default/mail:25", "default/idle:80"]
    );
    ui.press_keys("j");
    let selected = ui.selected_key().to_owned();
    ui.press_keys("r");
    assert_eq!(
        names(&ui),
        ["default/idle:80", "default/mail:25", "default/web:80"]
    );
    assert_eq!(ui.selected_key(), selected);
    // Cycle the sort column through PPS-OUT, BPS-IN and BPS-OUT to the service name.
    ui.press_keys("s s s s");
    assert_eq!(
        names(&ui),
        ["default/idle:80", "default/mail:25", "default/web:80"]
    );
    ui.press_keys("/ W E B");
    assert_eq!(names(&ui), ["default/web:80"]);
    ui.press_keys("q Enter");
    assert!(ui.app.table.rows.is_empty(), "q was typed into the filter");
    assert!(ui.render(80, 10, 2).contains("/WEBq"));
    assert_eq!(ui.press_keys("Esc"), KeyPressOutcome::Continue);
    assert_eq!(names(&ui).len(), 3);
    assert_eq!(ui.selected_key(), selected);
    ui.press_keys("Tab Tab Tab Tab");
    assert_eq!(ui.selected_key(), selected);
    let key = KeyEvent::new(KeyCode::Char('c'), KeyModifiers::CONTROL);
    ui.press_keys("/");
    assert_eq!(ui.app.handle_key(key), KeyPressOutcome::Quit);
}

#[test]
fn pause_freezes_the_display_until_resumed() {
    let mut ui = TestUi::new(View::Services);
    ui.press_keys("p");
    ui.receive_sample(2, &[]);
    let paused = ui.render(80, 16, 2);
    assert!(
        paused.contains("PAUSED") && paused.contains("in - pps"),
        "{paused}"
    );
    ui.press_keys("p");
    let resumed = ui.render(80, 16, 2);
    assert!(
        !resumed.contains("PAUSED") && resumed.contains("in 4.1k pps"),
        "{resumed}"
    );
}

#[test]
fn stale_data_warning_is_shown_until_the_agent_replies_again() {
    let mut ui = TestUi::with_rates(View::Services);
    assert_eq!(ui.app.stale_data_warning(ui.start + 5 * INTERVAL), None);
    ui.app
        .apply_update(PollUpdate::Failed("no naru agent answers".to_owned()));
    let screen = ui.render(80, 16, 9);
    let warning = "NO ANSWER, data of 7s ago: no naru agent answers";
    assert!(screen.contains(warning), "{screen}");
    ui.receive_sample(10, &[]);
    assert!(!ui.render(80, 16, 10).contains("NO ANSWER"));
    // The warning also appears if samples stop arriving without an error.
    assert!(ui.render(80, 16, 20).contains("data of 10s ago"));
}

#[test]
fn counters_that_were_reset_have_no_rate() {
    let start = Instant::now();
    let before = Dashboard::new(synthetic_sample(start, 100, &[]), None);
    let mut after = synthetic_sample(start, 2, &[]);
    after.status.received_at = start + Duration::from_secs(101);
    for at in [
        &mut after.verdict_counts.received_at,
        &mut after.services.received_at,
        &mut after.backends.received_at,
    ] {
        *at = start + Duration::from_secs(101);
    }
    let dashboard = Dashboard::new(after, Some(&before));
    // Skip the first service, whose counters were zero before the reset too.
    assert!(dashboard.service_rates[1..].iter().all(Option::is_none));
    assert!(
        dashboard
            .packet_and_bit_rates_by_verdict
            .iter()
            .all(Option::is_none)
    );
    assert_eq!(
        dashboard
            .total_rates
            .map(|rates| rates.packets_in_per_second),
        Some(0.0)
    );
    let owners: BTreeMap<_, _> = dashboard
        .vip_owners
        .iter()
        .map(|(ip, ownership)| (ip.to_string(), ownership.owner_change_observed))
        .collect();
    assert_eq!(
        owners,
        BTreeMap::from([
            ("192.168.56.11".to_owned(), false),
            ("192.168.56.9".to_owned(), false)
        ])
    );
}
