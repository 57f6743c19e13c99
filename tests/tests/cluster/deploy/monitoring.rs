//! Tests Naru's metrics with Debian's Prometheus, and with the rules and the Grafana dashboard in
//! `deploy/`.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
};

use naru_lab::{KubeCluster, KubeOptions};
use serde_json::{Value, json};

use super::deploy_path;
use crate::harness::{
    default_options, deploy_and_expose, get_field, kubectl, scale_deployment, start_cluster,
    wait_for_responding_pods, wait_until,
};

const METRICS_PORT: u16 = 7948;
const PROMETHEUS_ADDRESS: &str = "127.0.0.1:9090";
/// The node on which Prometheus runs.
const PROMETHEUS_NODE: &str = "nuc01";

/// The titles of the dashboard panels that may be empty in a healthy cluster.
const PANELS_ALLOWED_EMPTY: [&str; 4] = [
    "Dropped, by verdict",
    "Refused, by verdict",
    "Backends that take no new flows",
    "Notes and warnings",
];
/// The expected `promtool` warnings: Naru keeps MetalLB's metric names, and some of its gauges end
/// in `_total`.
const EXPECTED_LINT_WARNINGS: [&str; 7] = [
    r#"metallb_allocator_addresses_in_use_total non-counter metrics should not have "_total" suffix"#,
    r#"metallb_allocator_addresses_total non-counter metrics should not have "_total" suffix"#,
    r#"metallb_allocator_ipv4_addresses_in_use_total non-counter metrics should not have "_total" suffix"#,
    r#"metallb_allocator_ipv4_addresses_total non-counter metrics should not have "_total" suffix"#,
    r#"metallb_allocator_ipv6_addresses_in_use_total non-counter metrics should not have "_total" suffix"#,
    r#"metallb_allocator_ipv6_addresses_total non-counter metrics should not have "_total" suffix"#,
    r#"metallb_bgp_announced_prefixes_total non-counter metrics should not have "_total" suffix"#,
];

const UNREACHABLE_BGP_PEER: &str = "\
apiVersion: metallb.io/v1beta2
kind: BGPPeer
metadata: {name: absent, namespace: metallb-system}
spec: {myASN: 64512, peerASN: 64513, peerAddress: 192.168.56.1, bfdProfile: default}
---
apiVersion: metallb.io/v1beta1
kind: BFDProfile
metadata: {name: default, namespace: metallb-system}
spec: {}
---
apiVersion: metallb.io/v1beta1
kind: BGPAdvertisement
metadata: {name: all, namespace: metallb-system}
spec: {}
";

#[test]
fn exported_metrics_cover_all_prometheus_rules_and_dashboard_panels() {
    let split_args = |line: &str| line.split(' ').map(str::to_owned).collect();
    let kube = start_cluster(KubeOptions {
        agent_args: split_args(&format!("--metrics 0.0.0.0:{METRICS_PORT}")),
        controller_args: split_args(&format!("--metrics 0.0.0.0:{METRICS_PORT}")),
        ..default_options()
    });
    let node = kube.lab().netns(PROMETHEUS_NODE);
    let rules = deploy_path("prometheus/rules.yaml");
    let tests = deploy_path("prometheus/tests.yaml");
    let check = format!("promtool check rules {rules}; promtool test rules {tests}");
    node.run_shell(&check).unwrap();
    let dashboard = DashboardQueries::load();
    dashboard.validate_with_promtool(&kube);

    let naru_pods = "pods -n naru-system";
    wait_until("all Naru pods have IP addresses", || {
        get_field(&kube, naru_pods, ".items[*].status.podIP")
            .split(' ')
            .count()
            == 4
    });
    let addresses = get_field(&kube, naru_pods, ".items[*].status.podIP");
    let targets = addresses
        .split(' ')
        .map(|ip| format!("{ip}:{METRICS_PORT}"));
    let targets: Vec<String> = targets.collect();
    let config = json!({
        "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
        "rule_files": [rules],
        "scrape_configs": [{"job_name": "naru", "static_configs": [{"targets": targets}]}],
    });
    let dir = kube.lab().dir();
    fs::write(dir.join("prometheus.yaml"), config.to_string()).unwrap();
    let args = [
        format!("--config.file={}/prometheus.yaml", dir.display()),
        format!("--storage.tsdb.path={}/prometheus", dir.display()),
        format!("--web.listen-address={PROMETHEUS_ADDRESS}"),
    ];
    let log = dir.join("prometheus.log");
    let _prometheus = node.spawn_process("prometheus", &args, &log).unwrap();

    let create = "--image=nginx --replicas=3 --port=80";
    let ip = deploy_and_expose(&kube, "web", create, "--port=80");
    let url = format!("http://{ip}/");
    wait_for_responding_pods(&kube, &url, 3);
    let up = || query_prometheus(&kube, "up == 1").unwrap_or_default();
    wait_until("all targets are scraped", || up().len() == targets.len());
    let rate = r#"naru:service_flows:rate1m{service="default/web:80"} > 0"#;
    wait_until("new flows are seen", || {
        let _ = kube.lab().client().get_many(&url, 20);
        query_prometheus(&kube, rate).is_some_and(|series| !series.is_empty())
    });

    // No alert is active until the test causes one.
    assert_eq!(active_alerts(&kube), BTreeSet::new());
    kubectl(&kube, "create namespace metallb-system");
    kube.apply_yaml(UNREACHABLE_BGP_PEER).unwrap();
    wait_until("the BGP session alert is active", || {
        active_alerts(&kube).contains("NaruBgpSessionDown")
    });
    wait_until("the session's finding is exported", || {
        query_prometheus(&kube, r#"naru_finding{id="bgp-session-down"}"#)
            .is_some_and(|series| !series.is_empty())
    });

    // The metric names pass Prometheus' lint, and rules and panels refer only to metrics that
    // exist.
    let mut exported: BTreeSet<String> = BTreeSet::new();
    let mut warnings: BTreeSet<String> = BTreeSet::new();
    for target in &targets {
        let curl = format!("curl -sS --max-time 5 http://{target}/metrics");
        let page = node.run_shell(&curl).unwrap();
        warnings.extend(lint_metrics(&kube, &page));
        exported.extend(sample_names(&page));
    }
    assert_eq!(warnings, EXPECTED_LINT_WARNINGS.map(str::to_owned).into());
    let groups = call_prometheus_api(&kube, "rules", &[]).unwrap();
    let mut recorded: BTreeMap<String, String> = BTreeMap::new();
    for rule in groups["groups"][0]["rules"].as_array().unwrap() {
        assert_eq!(rule["health"], "ok", "{rule}");
        let text = |field: &str| rule[field].as_str().unwrap().to_owned();
        recorded.insert(text("name"), text("query"));
    }
    assert!(recorded.len() > 7, "{recorded:?}");
    let expressions = recorded
        .values()
        .chain(dashboard.0.iter().map(|panel| &panel.1));
    for expression in expressions {
        let names = referenced_metrics(expression);
        assert!(!names.is_empty(), "{expression}");
        for name in names {
            let is_known = exported.contains(name) || recorded.contains_key(name);
            assert!(is_known, "no target exports {name}: {expression}");
        }
    }

    // Every dashboard panel has data.
    for (title, expression) in &dashboard.0 {
        let may_be_empty = PANELS_ALLOWED_EMPTY.contains(&title.as_str());
        wait_until(&format!("the panel has data: {title}"), || {
            let _ = kube.lab().client().get_many(&url, 5);
            query_prometheus(&kube, expression)
                .is_some_and(|series| may_be_empty || !series.is_empty())
        });
    }

    kubectl(&kube, "delete bgppeer absent -n metallb-system");
    scale_deployment(&kube, "web", 0);
    let scale = "scale deployment naru-controller -n naru-system --replicas=0";
    kubectl(&kube, scale);
    let expected = ["NaruNoController", "NaruServiceWithoutBackends"];
    let expected = BTreeSet::from(expected.map(str::to_owned));
    wait_until("both alerts are pending or firing", || {
        active_alerts(&kube) == expected
    });
}

/// The dashboard's queries as pairs of panel title and PromQL expression, with Grafana's variables
/// substituted.
struct DashboardQueries(Vec<(String, String)>);

impl DashboardQueries {
    fn load() -> Self {
        let text = fs::read_to_string(deploy_path("grafana/naru.json")).unwrap();
        let dashboard: Value = serde_json::from_str(&text).unwrap();
        let mut queries = Vec::new();
        for panel in dashboard["panels"].as_array().unwrap() {
            let title = panel["title"].as_str().unwrap();
            let targets = panel["targets"].as_array().into_iter().flatten();
            for target in targets {
                let expression = target["expr"].as_str().unwrap();
                let expression = expression
                    .replace("$__rate_interval", "1m")
                    .replace("$__range", "1h")
                    .replace("$service", ".*");
                assert!(!expression.contains('$'), "{title}: {expression}");
                queries.push((title.to_owned(), expression));
            }
        }
        assert!(queries.len() > 20, "{queries:?}");
        Self(queries)
    }

    /// Validates the expressions by passing them to `promtool` as recording rules.
    fn validate_with_promtool(&self, kube: &KubeCluster) {
        let numbered = self.0.iter().enumerate();
        let rules = numbered.map(|(index, (_, expression))| {
            json!({"record": format!("dashboard:{index}"), "expr": expression})
        });
        let rules: Vec<Value> = rules.collect();
        let file = kube.lab().dir().join("dashboard.yaml");
        let text = json!({"groups": [{"name": "dashboard", "rules": rules}]}).to_string();
        fs::write(&file, text).unwrap();
        let check = format!("promtool check rules {}", file.display());
        kube.lab().netns(PROMETHEUS_NODE).run_shell(&check).unwrap();
    }
}

/// Calls an endpoint of Prometheus' HTTP API. Returns the response's `data`, or `None` if
/// Prometheus does not respond.
fn call_prometheus_api(kube: &KubeCluster, endpoint: &str, query: &[&str]) -> Option<Value> {
    let url = format!("http://{PROMETHEUS_ADDRESS}/api/v1/{endpoint}");
    let mut args = vec!["-sS", "--max-time", "10", "-G", &url];
    for part in query {
        args.extend(["--data-urlencode", part]);
    }
    let body = kube.lab().netns(PROMETHEUS_NODE).run("curl", &args).ok()?;
    let mut response: Value = serde_json::from_str(&body).ok()?;
    assert_eq!(response["status"], "success", "{query:?}: {response}");
    Some(response["data"].take())
}

/// Runs an instant query and returns its series, or `None` if Prometheus does not respond.
fn query_prometheus(kube: &KubeCluster, expression: &str) -> Option<Vec<Value>> {
    let query = format!("query={expression}");
    let data = call_prometheus_api(kube, "query", &[&query])?;
    data["result"].as_array().cloned()
}

/// Returns the names of the alerts that are pending or firing. Leaves out `NaruWarning`, which is pending
/// for every passing warning.
fn active_alerts(kube: &KubeCluster) -> BTreeSet<String> {
    let data = call_prometheus_api(kube, "alerts", &[]).unwrap();
    let alerts = data["alerts"].as_array().unwrap().iter();
    let names = alerts.map(|alert| alert["labels"]["alertname"].as_str().unwrap());
    let names = names.filter(|name| *name != "NaruWarning");
    names.map(str::to_owned).collect()
}

/// Returns the metric names in a PromQL expression that Naru's exporters or recording rules must
/// provide.
fn referenced_metrics(expression: &str) -> BTreeSet<&str> {
    let is_name_char =
        |character: char| character.is_ascii_alphanumeric() || matches!(character, '_' | ':');
    let mut words: BTreeSet<&str> = expression
        .split(|character| !is_name_char(character))
        .collect();
    let prefixes = ["naru_", "naru:", "metallb_", "process_"];
    words.retain(|word| prefixes.iter().any(|prefix| word.starts_with(prefix)));
    words
}

/// Returns the metric name of each sample on a metrics page.
fn sample_names(page: &str) -> impl Iterator<Item = String> {
    let samples = page.lines().filter(|line| !line.starts_with('#'));
    samples.filter_map(|line| Some(line.split(['{', ' ']).next()?.to_owned()))
}

/// Returns the warnings of `promtool check metrics` for a metrics page.
fn lint_metrics(kube: &KubeCluster, page: &str) -> BTreeSet<String> {
    // promtool reads the Prometheus text format, not OpenMetrics. There, a counter's metadata lines
    // include the `_total` suffix.
    let counters: BTreeSet<&str> = page
        .lines()
        .filter_map(|line| line.strip_prefix("# TYPE ")?.strip_suffix(" counter"))
        .collect();
    let mut text = String::new();
    for line in page.lines() {
        let words: Vec<&str> = line.splitn(4, ' ').collect();
        text += &match words[..] {
            ["#", keyword, name, rest] if counters.contains(name) => {
                format!("# {keyword} {name}_total {rest}\n")
            }
            _ => format!("{line}\n"),
        };
    }
    let file = kube.lab().dir().join("page").display().to_string();
    fs::write(&file, text).unwrap();
    // promtool exits with an error if it prints any warning.
    let check = format!("promtool check metrics < {file} 2>&1 || true");
    let output = kube.lab().netns(PROMETHEUS_NODE).run_shell(&check).unwrap();
    output.lines().map(str::to_owned).collect()
}
