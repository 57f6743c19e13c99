//! Services in a group whose pods move, mostly with `externalTrafficPolicy: Local`, and whose policy changes.

use std::{thread::sleep, time::Duration};

use naru_lab::{Cluster, PodSpec, Protocol, ServiceSpec};

use crate::support::{
    finding_queries::{wait_for_own_finding, wait_until_cleared},
    group::{GroupBuilder, wait_for_stable_owner},
    probe,
    scene::{NODE_ADDRESS, VIP, assert_contains_all, string_field, wait_until},
};

const POOL: &str = "\
apiVersion: metallb.io/v1beta1
kind: IPAddressPool
metadata: {name: lan}
spec: {addresses: [192.168.56.11-192.168.56.12]}
---
apiVersion: metallb.io/v1beta1
kind: L2Advertisement
metadata: {name: lan}
";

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

/// Returns whether `pod` answers a datagram from the client's `port`.
fn answers_datagram(cluster: &Cluster, port: u16, pod: &PodSpec) -> bool {
    let (to, timeout) = (probe::socket_addr(VIP, 80), Duration::from_millis(200));
    let query = || probe::query_udp_in_current_netns(port, to, timeout);
    let answer = cluster.lab().netns("client").run_inside(query).unwrap();
    answer.is_ok_and(|name| name.trim() == pod.name)
}

#[test]
fn a_udp_flow_follows_its_only_pod_to_another_node() {
    let cluster = GroupBuilder::tutorial().with_services([]).start();
    let service =
        with_local_policy(ServiceSpec::new("dns", VIP, 80, 3000).with_protocol(Protocol::Udp));
    cluster.manifests().write_service(&service).unwrap();
    for node in ["nuc01", "nuc02", "nuc03", "nuc01"] {
        let pod = move_pod_to(&cluster, &service, node);
        wait_until(&format!("the flow reaches {node}"), || {
            answers_datagram(&cluster, 5080, pod)
        });
        // Only a flow that has lasted for a while is replicated.
        for _ in 0..10 {
            sleep(Duration::from_millis(250));
            assert!(answers_datagram(&cluster, 5080, pod), "on {node}");
        }
    }
}

#[test]
fn a_udp_flow_leaves_a_previous_owner_that_has_missed_the_replacement_of_its_pod() {
    let cluster = GroupBuilder::tutorial().with_services([]).start();
    let service = ServiceSpec::new("dns", VIP, 80, 3000).with_protocol(Protocol::Udp);
    cluster.manifests().write_service(&service).unwrap();
    let old_pod = move_pod_to(&cluster, &service, "nuc03");
    let owner = wait_for_stable_owner(&cluster);
    let keep_asking = || {
        for _ in 0..12 {
            assert!(answers_datagram(&cluster, 5080, old_pod));
            sleep(Duration::from_millis(250));
        }
    };
    keep_asking();
    cluster.agent(&owner).unwrap().stop().unwrap();
    keep_asking();
    let new_pod = move_pod_to(&cluster, &service, "nuc01");
    wait_until("the flow reaches the new pod", || {
        answers_datagram(&cluster, 5080, new_pod)
    });
}

#[test]
fn a_udp_flow_leaves_a_dead_nodes_pod_that_is_the_last_of_another_service() {
    let cluster = GroupBuilder::tutorial().with_services([]).start();
    let [all, single] = [("all", 80), ("single", 81)]
        .map(|(name, port)| ServiceSpec::new(name, VIP, port, 3000).with_protocol(Protocol::Udp));
    let doomed = move_pod_to(&cluster, &single, "nuc03");
    let survivor = move_pod_to(&cluster, &all, "nuc01");
    cluster
        .manifests()
        .write_endpoints(&all, [doomed, survivor])
        .unwrap();
    for service in [&all, &single] {
        cluster.manifests().write_service(service).unwrap();
    }
    assert_eq!(wait_for_stable_owner(&cluster), "nuc02");
    let port = (5080..5090).find(|port| answers_datagram(&cluster, *port, doomed));
    cluster.power_off("nuc03").unwrap();
    wait_until("the flow reaches the other pod", || {
        answers_datagram(&cluster, port.unwrap(), survivor)
    });
}

#[test]
fn services_with_the_same_pods_keep_their_shared_address_while_one_becomes_local() {
    let cluster = GroupBuilder::tutorial().with_services([]).start();
    cluster.manifests().write_file("pool.yaml", POOL).unwrap();
    let [tcp, udp] = [("tcp", Protocol::Tcp), ("udp", Protocol::Udp)].map(|(name, protocol)| {
        let service = ServiceSpec::new(name, VIP, 80, 3000).with_protocol(protocol);
        service
            .with_pool_address()
            .with_annotation("metallb.io/allow-shared-ip", "dns")
    });
    let write_service = |service: &ServiceSpec| {
        let text = service
            .to_yaml()
            .replace(&format!("app: {}", service.name), "app: dns");
        let file = format!("{}-service.yaml", service.name);
        cluster.manifests().write_file(&file, &text).unwrap();
    };
    for service in [&tcp, &udp] {
        move_pod_to(&cluster, service, "nuc01");
        write_service(service);
    }
    let owner = wait_for_stable_owner(&cluster);
    let node = if owner == "nuc02" { "nuc03" } else { "nuc02" };
    let [_, pod] = [&tcp, &udp].map(|service| move_pod_to(&cluster, service, node));
    write_service(&with_local_policy(udp));
    wait_until("the address moves to the pod's node", || {
        cluster.probe_arp_responders(VIP).unwrap() == [node]
    });
    assert!(answers_datagram(&cluster, 0, pod));
    let response = cluster.lab().client().get(&format!("http://{VIP}/"));
    assert_eq!(response.unwrap().pod, pod.name);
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
