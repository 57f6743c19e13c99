//! A Service's external IPs take no traffic from the pods of other Services.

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

/// Writes the Service `aaa/other`, whose port 1 leads to the first local pod.
fn write_other_service(scene: &Scene, external_ips: &[String]) {
    let service = json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"namespace": "aaa", "name": "other"},
        "spec": {"ports": [{"name": "p1", "port": 1}], "externalIPs": external_ips},
    });
    let slice = json!({
        "apiVersion": "discovery.k8s.io/v1",
        "kind": "EndpointSlice",
        "metadata": {"namespace": "aaa", "name": "other", "labels": {"kubernetes.io/service-name": "other"}},
        "addressType": "IPv4",
        "ports": [{"name": "p1", "port": POD_PORT}],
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
fn an_external_ip_takes_only_its_ports_and_only_in_the_allowed_networks() {
    let mut scene = Scene::new();
    let [backend, victim, ..] = &scene.pods_by_locality(true)[..] else {
        panic!("the node has two pods");
    };
    let ips = [victim.address.to_string(), "203.0.113.7".to_owned()];
    write_other_service(&scene, &ips);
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
    write_other_service(&scene, &ips[1..]);
    wait_until_cleared(&scene.agent, "service-reduced");
}
