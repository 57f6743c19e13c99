//! A Service with `externalTrafficPolicy: Local` on a node's own address.

use std::{thread::sleep, time::Duration};

use naru_lab::{Cluster, PodSpec, ServiceSpec};

use crate::support::{
    finding_queries::{wait_for_own_finding, wait_until_cleared},
    group::GroupBuilder,
    scene::{NODE_ADDRESS, assert_contains_all, string_field, wait_until},
};

fn with_local_policy(service: ServiceSpec) -> ServiceSpec {
    service.with_spec_field("externalTrafficPolicy", "Local")
}

/// Makes a pod of `node` the only endpoint of `service`, and returns it.
fn move_pod_to<'a>(cluster: &'a Cluster, service: &ServiceSpec, node: &str) -> &'a PodSpec {
    let mut pods = cluster.lab().topology().pods.iter();
    let pod = pods.find(|pod| pod.node == node).unwrap();
    cluster.manifests().write_endpoints(service, [pod]).unwrap();
    pod
}

#[test]
fn a_service_on_a_nodes_own_address_is_in_trouble_only_without_a_pod_there() {
    let cluster = GroupBuilder::tutorial().with_services([]).start();
    let service = with_local_policy(ServiceSpec::new("web", NODE_ADDRESS, 80, 3000));
    move_pod_to(&cluster, &service, "nuc01");
    cluster.manifests().write_service(&service).unwrap();
    let is_served = || cluster.lab().client().get(&service.url("/")).is_ok();
    wait_until("the Service answers", is_served);
    // An address without an owner would be reported after five seconds.
    sleep(Duration::from_secs(6));
    for agent in cluster.agents() {
        agent.run_cli(&["status", "--check"]).unwrap();
        let owner = agent.run_cli(&["owner", &NODE_ADDRESS.to_string()]);
        let text = owner.unwrap_or_else(|error| error.to_string());
        assert_contains_all(&text, &["it is a node's own address"]);
    }
    move_pod_to(&cluster, &service, "nuc02");
    for agent in cluster.agents() {
        let finding = wait_for_own_finding(agent, "node-address-unserved", "trouble", NODE_ADDRESS);
        assert_contains_all(string_field(&finding, "cause"), &["nuc01"]);
    }
    move_pod_to(&cluster, &service, "nuc01");
    for agent in cluster.agents() {
        wait_until_cleared(agent, "node-address-unserved");
    }
}
