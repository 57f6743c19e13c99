//! Isolation between Services: size limits, many Maglev ports, and external IPs.

use std::net::Ipv4Addr;

use serde_json::{Value, json};

use crate::support::{
    finding_queries::{wait_for_own_finding, wait_until_cleared},
    probe,
    scene::{
        NODE_ADDRESS, Scene, assert_contains_all, assert_same_pods, json_rows, string_field,
        wait_until,
    },
};

const POD_PORT: u16 = 3000;

/// Writes the Service `aaa/other`, whose ports all lead to the first local pod.
fn write_other_service(scene: &Scene, annotations: Value, ports: u16, external_ips: &[String]) {
    let port_list = |number: fn(u16) -> u16| -> Value {
        (1..=ports)
            .map(|port| json!({"name": format!("p{port}"), "port": number(port)}))
            .collect()
    };
    let service = json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"namespace": "aaa", "name": "other", "annotations": annotations},
        "spec": {"ports": port_list(|port| port), "externalIPs": external_ips},
    });
    let slice = json!({
        "apiVersion": "discovery.k8s.io/v1",
        "kind": "EndpointSlice",
        "metadata": {"namespace": "aaa", "name": "other", "labels": {"kubernetes.io/service-name": "other"}},
        "addressType": "IPv4",
        "ports": port_list(|_| POD_PORT),
        "endpoints": [{"addresses": [scene.first_pod(true).address]}],
    });
    scene
        .manifests
        .write_file("other.yaml", &format!("{service}\n---\n{slice}\n"))
        .unwrap();
}

fn rows_of_other_service(scene: &Scene) -> Vec<Value> {
    let mut rows = json_rows(&scene.cli_json("services")).to_vec();
    rows.retain(|row| row["name"].as_str().unwrap().starts_with("aaa/other:"));
    rows
}

/// Routes `address` from the client to the node, and returns the pod that answers at `port`.
fn query_through_node(scene: &Scene, address: Ipv4Addr, port: u16) -> String {
    let client = scene.lab.netns("client");
    client
        .run_ip_batch(&format!("route replace {address} via {NODE_ADDRESS}"))
        .unwrap();
    let mut stream = probe::connect(client, 0, probe::socket_addr(address, port)).unwrap();
    probe::query_pod_name(&mut stream).unwrap()
}

#[test]
fn an_oversized_service_is_refused_alone_and_a_thousand_maglev_ports_fit() {
    let mut scene = Scene::new();
    let check = |scene: &Scene| {
        scene
            .agent
            .cli_command(&["status", "--check"])
            .output()
            .unwrap()
    };
    let ips: Vec<_> = (0..260)
        .map(|n| format!("10.99.{}.{}", n / 200, n % 200 + 1))
        .collect();
    write_other_service(&scene, json!({}), 260, &ips);
    wait_until("the refusal is reported", || {
        check(&scene).status.code() == Some(4)
    });
    assert_contains_all(
        &String::from_utf8(check(&scene).stdout).unwrap(),
        &[
            "TROUBLE: aaa/other is not served: it has 67600 frontends",
            "is 8192",
        ],
    );
    scene.restart_agent_with(&[]);
    let pods = scene.pods_by_locality(true);
    scene.set_endpoints(&pods);
    assert_same_pods(&scene.tcp_responders(21_000..21_010), &pods);
    wait_for_own_finding(&scene.agent, "over-limit", "trouble", "aaa/other");
    assert_eq!(scene.status()["troubles"][0]["kind"], "over-limit");

    write_other_service(
        &scene,
        json!({"naru.dev/algorithm": "maglev"}),
        1_000,
        &ips[..1],
    );
    wait_until("the smaller Service is admitted", || {
        check(&scene).status.success()
    });
    wait_until_cleared(&scene.agent, "over-limit");
    let rows = rows_of_other_service(&scene);
    assert_eq!(
        rows.iter()
            .filter(|row| row["algorithm"] == "maglev")
            .count(),
        1_000
    );
    let responder = query_through_node(&scene, ips[0].parse().unwrap(), 1_000);
    assert_eq!(responder, scene.first_pod(true).name);
}

#[test]
fn an_external_ip_takes_only_its_ports_and_only_in_the_allowed_networks() {
    let mut scene = Scene::new();
    let [backend, victim, ..] = &scene.pods_by_locality(true)[..] else {
        panic!("the node has two pods");
    };
    let ips = [victim.address.to_string(), "203.0.113.7".to_owned()];
    write_other_service(&scene, json!({}), 1, &ips);
    wait_until("the Service is served", || {
        !rows_of_other_service(&scene).is_empty()
    });
    assert_eq!(query_through_node(&scene, victim.address, 1), backend.name);
    assert_eq!(
        query_through_node(&scene, victim.address, POD_PORT),
        victim.name
    );
    assert_same_pods(&scene.tcp_responders(21_000..21_020), scene.pods());

    scene.restart_agent_with(&["--allowed-external-ips", "203.0.113.0/24"]);
    assert_eq!(
        rows_of_other_service(&scene)[0]["frontends"],
        json!(["203.0.113.7:1/tcp"])
    );
    let finding = wait_for_own_finding(&scene.agent, "service-reduced", "warning", "aaa/other");
    assert_contains_all(string_field(&finding, "cause"), &[&ips[0]]);
    write_other_service(&scene, json!({}), 1, &ips[1..]);
    wait_until_cleared(&scene.agent, "service-reduced");
}
