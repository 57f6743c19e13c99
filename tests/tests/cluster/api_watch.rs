//! Tests that agents keep serving the last valid configuration while the API server is unreachable
//! or an object is invalid.

use std::{thread::sleep, time::Duration};

use naru_lab::{KubeCluster, ServiceSpec};
use serde_json::Value;

use crate::harness::{
    NODES, POOL, assert_no_request_failed, assert_responding_pod_count, deploy_nest_server,
    kubectl, list_pods, scale_deployment, start_default_cluster, start_load,
    wait_for_responding_pods, wait_for_rollout, wait_until,
};

/// Returns the diagnostics about the configuration source from `naru status` on all nodes.
fn source_diagnostics(kube: &KubeCluster) -> Vec<String> {
    let status = NODES.map(|node| kube.agent(node).unwrap().run_cli_json(&["status"]).unwrap());
    let notes = status.iter();
    let notes = notes.filter_map(|status| status["source"]["notes"].as_array());
    let texts = notes.flatten().filter_map(Value::as_str);
    texts.map(str::to_owned).collect()
}

#[test]
fn services_keep_working_while_the_api_server_is_down() {
    let kube = start_default_cluster();
    let url = deploy_nest_server(&kube, 5);
    let requests = start_load(&kube, &url);
    kube.control_plane().stop_api_server();
    wait_until("the agents report that the API server is down", || {
        let is_watch_error = |note: &str| note.contains("cannot be watched");
        source_diagnostics(&kube)
            .iter()
            .filter(|note| is_watch_error(note))
            .count()
            >= NODES.len()
    });
    sleep(Duration::from_secs(120));
    assert_responding_pod_count(&kube, &url, 5);
    kube.control_plane().start_api_server().unwrap();
    scale_deployment(&kube, "nest-server", 3);
    // Each agent reconnects after its own backoff.
    wait_until("the agents report no more errors", || {
        source_diagnostics(&kube).is_empty()
    });
    wait_until("two pods are deleted", || {
        list_pods(&kube, "nest-server").len() == 3
    });
    wait_for_responding_pods(&kube, &url, 3);
    assert_no_request_failed(&kube, "API server down", requests);
    // The background load shares the round-robin counter, so the previous check may have hit three
    // of five pods by chance. Check again without the load.
    wait_for_responding_pods(&kube, &url, 3);

    // Agents that restart while the API server is down keep using the state of their predecessors.
    kube.control_plane().stop_api_server();
    for node in NODES {
        kube.agent(node).unwrap().restart().unwrap();
    }
    assert_responding_pod_count(&kube, &url, 3);
    let requests = start_load(&kube, &url);
    kube.control_plane().start_api_server().unwrap();
    scale_deployment(&kube, "nest-server", 4);
    wait_for_responding_pods(&kube, &url, 4);
    assert_no_request_failed(&kube, "API server down", requests);
}

/// Packets from one node to the API server are silently dropped, so no socket reports an error.
/// Then the connectivity flaps.
#[test]
fn agent_resumes_watching_after_the_api_server_is_blackholed_or_flaps() {
    let kube = start_default_cluster();
    let isolated_node = "nuc03";
    kubectl(&kube, &format!("cordon {isolated_node}"));
    let url = deploy_nest_server(&kube, 5);
    let requests = start_load(&kube, &url);
    let server = kube.lab().netns("nuc01");
    let nft = |rules: &str| server.run_with_stdin("nft", &["-f", "-"], rules).unwrap();
    let block = || {
        nft("table inet lab {
               chain input {
                 type filter hook input priority 0;
                 ip saddr 192.168.56.103 tcp dport 6443 drop
               }
             }")
    };
    let unblock = || nft("delete table inet lab");
    let count_backends = || {
        let backends = kube
            .agent(isolated_node)
            .unwrap()
            .run_cli_json(&["backends"])
            .unwrap();
        let all = backends.as_array().unwrap().iter();
        all.filter(|backend| backend["service"] == "default/nest-server:80")
            .count()
    };
    block();
    wait_until("the agent reports that its watch has failed", || {
        let status = kube
            .agent(isolated_node)
            .unwrap()
            .run_cli_json(&["status"])
            .unwrap();
        let notes = status["source"]["notes"].to_string();
        notes.contains("cannot be watched")
    });
    scale_deployment(&kube, "nest-server", 8);
    wait_for_rollout(&kube, "nest-server");
    assert_eq!(count_backends(), 5, "the last known endpoints stay applied");
    unblock();
    wait_until("the agent sees the scale-up", || count_backends() == 8);
    for _ in 0..5 {
        block();
        sleep(Duration::from_secs(2));
        unblock();
        sleep(Duration::from_secs(1));
    }
    scale_deployment(&kube, "nest-server", 5);
    wait_until("the agent sees the scale-down", || count_backends() == 5);
    wait_for_responding_pods(&kube, &url, 5);
    assert_no_request_failed(&kube, "API server flaps", requests);
}

#[test]
fn invalid_service_or_pool_is_reported_and_does_not_disrupt_traffic() {
    let kube = start_default_cluster();
    let url = deploy_nest_server(&kube, 5);
    let requests = start_load(&kube, &url);
    let annotate = |value: &str| {
        let line = format!("annotate --overwrite service nest-server naru.dev/algorithm={value}");
        kubectl(&kube, &line);
    };
    annotate("sideways");
    let is_reported = || {
        let notes = source_diagnostics(&kube);
        let mentions_error = |note: &String| {
            note.contains("Service default/nest-server") && note.contains("sideways")
        };
        notes.iter().any(mentions_error)
    };
    wait_until("the agents report the invalid annotation", is_reported);
    let invalid_events = |object: &str| {
        let selector = format!("--field-selector reason=Invalid,involvedObject.name={object}");
        let line = format!("get events -A {selector} -o jsonpath={{.items[*].message}}");
        kubectl(&kube, &line)
    };
    wait_until("the Service has an Invalid Event", || {
        invalid_events("nest-server").contains("sideways")
    });
    assert_responding_pod_count(&kube, &url, 5);

    let other = ServiceSpec::new("other", [192, 168, 56, 12].into(), 80, 3000);
    let yaml = other.to_yaml().replace("app: other", "app: nest-server");
    kube.apply_yaml(&yaml).unwrap();
    wait_until("another Service is served", || {
        kube.lab().client().get(&other.url("/")).is_ok()
    });

    annotate("maglev");
    wait_until("the error is cleared", || !is_reported());

    let all_report_stale = |expected: bool| {
        let status = |node| kube.agent(node).unwrap().run_cli_json(&["status"]).unwrap();
        NODES
            .map(status)
            .iter()
            .all(|status| status["source"]["stale"] == expected)
    };
    assert!(
        all_report_stale(false),
        "an invalid Service does not make the configuration stale"
    );
    kube.apply_yaml(&POOL.replace("192.168.56.11-192.168.56.13", "192.168.56.13-192.168.56.11"))
        .unwrap();
    wait_until("an invalid pool makes the configuration stale", || {
        all_report_stale(true)
    });
    wait_until("the pool has an Invalid Event", || {
        invalid_events("nginx-ip-range").contains("192.168.56.13")
    });
    assert_responding_pod_count(&kube, &url, 5);
    kube.apply_yaml(POOL).unwrap();
    wait_until("the configuration is no longer stale", || {
        all_report_stale(false)
    });
    assert_no_request_failed(&kube, "invalid objects", requests);
}
