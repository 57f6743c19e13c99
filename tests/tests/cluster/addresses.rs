//! Tests address allocation when a pool is edited, when another host on the LAN uses a pool
//! address, and when no node is eligible to announce or a self-test fails.

use std::{thread::sleep, time::Duration};

use naru_lab::{KubeCluster, KubeOptions};

use crate::harness::{
    NODES, assert_no_request_failed, default_options, deploy_nest_server, external_ip, get_field,
    kill_leader, kubectl, scale_deployment, start_default_cluster, start_load,
    wait_for_external_ip, wait_for_responding_pods, wait_until,
};

/// Creates or updates an IPAddressPool, then waits so that the next change gets a later timestamp.
fn apply_pool(kube: &KubeCluster, name: &str, addresses: &str) {
    let pool = format!(
        "apiVersion: metallb.io/v1beta1\nkind: IPAddressPool\n\
         metadata: {{name: {name}, namespace: naru-system}}\nspec: {{addresses: [{addresses}]}}\n"
    );
    kube.apply_yaml(&pool).unwrap();
    // Kubernetes timestamps have a resolution of one second.
    sleep(Duration::from_millis(1100));
}

fn apply_service(kube: &KubeCluster, name: &str, annotation: &str) {
    let service = format!(
        "apiVersion: v1\nkind: Service\nmetadata: {{name: {name}, annotations: {{{annotation}}}}}\n\
         spec: {{type: LoadBalancer, selector: {{app: web}}, ports: [{{port: 80}}]}}\n"
    );
    kube.apply_yaml(&service).unwrap();
}

/// Waits until the object `name` has an Event with this reason whose text contains `message`.
fn wait_for_event(kube: &KubeCluster, name: &str, reason: &str, message: &str) {
    let get_events =
        format!("get events -A --field-selector involvedObject.name={name},reason={reason}");
    wait_until(&format!("{reason} of {name}: {message}"), || {
        kubectl(kube, &get_events).contains(message)
    });
}

#[test]
fn vip_allocations_survive_an_invalid_pool_edit_and_skip_addresses_used_by_other_hosts() {
    let options = KubeOptions {
        controller_replicas: 2,
        ..default_options()
    };
    let kube = KubeCluster::start(options).unwrap();
    let advertisement = "apiVersion: metallb.io/v1beta1\nkind: L2Advertisement\n\
                         metadata: {name: lan, namespace: naru-system}\n";
    kube.apply_yaml(advertisement).unwrap();
    kubectl(&kube, "create deployment web --image=nginx --port=80");

    // A rejected pool edit must stay rejected after another controller becomes the leader.
    apply_pool(&kube, "a", "192.168.56.11-192.168.56.12");
    apply_pool(&kube, "b", "192.168.56.14-192.168.56.16");
    for (name, ip) in [("two", "192.168.56.14"), ("web", "192.168.56.16")] {
        apply_service(&kube, name, &format!("metallb.io/loadBalancerIPs: {ip}"));
        assert_eq!(wait_for_external_ip(&kube, name), ip);
    }
    apply_pool(&kube, "a", "192.168.56.11-192.168.56.14");
    wait_for_event(&kube, "a", "Invalid", "overlap");
    kill_leader(&kube);
    apply_service(&kube, "new", "");
    assert_eq!(wait_for_external_ip(&kube, "new"), "192.168.56.15");
    assert_eq!(external_ip(&kube, "two"), "192.168.56.14");
    assert_eq!(external_ip(&kube, "web"), "192.168.56.16");
    let is_served = || kube.lab().client().get("http://192.168.56.16/").is_ok();
    wait_until("the Service is reachable", is_served);

    // The lab's client already uses 192.168.56.1.
    apply_pool(&kube, "c", "192.168.56.1-192.168.56.2");
    apply_service(&kube, "other", "metallb.io/address-pool: c");
    wait_until("the Service gets the unused address", || {
        external_ip(&kube, "other") == "192.168.56.2"
    });
    apply_service(&kube, "asks", "metallb.io/loadBalancerIPs: 192.168.56.1");
    wait_for_event(&kube, "asks", "AllocationFailed", "hardware address");

    // kubeadm sets this label on the only node of a single-node cluster.
    let label = "node.kubernetes.io/exclude-from-external-load-balancers";
    kubectl(&kube, &format!("label node --all {label}="));
    wait_for_event(&kube, "web", "announceFailed", "--ignore-exclude-lb");
    kubectl(&kube, &format!("label node --all {label}-"));
    wait_until("the Service is reachable again", is_served);

    // The VIP's owner can blame its firewall only for its own pods, so every node gets some.
    scale_deployment(&kube, "web", 6);
    wait_for_responding_pods(&kube, "http://192.168.56.16/", 6);
    let firewall = "add table ip broken
        add chain ip broken forward { type filter hook forward priority -10; }
        add rule ip broken forward tcp dport 80 drop";
    for node in NODES {
        let netns = kube.lab().netns(node);
        netns.run_with_stdin("nft", &["-f", "-"], firewall).unwrap();
    }
    for _ in 0..6 {
        assert!(!is_served());
    }
    wait_for_event(&kube, "web", "selfTestFailed", "broken");
}

#[test]
fn a_wrong_target_port_is_in_the_condition_and_one_event_of_the_service_until_it_is_corrected() {
    let kube = start_default_cluster();
    let url = deploy_nest_server(&kube, 2);
    let set_target_port = |port: u16| {
        let patch = format!(r#"{{"spec":{{"ports":[{{"port":80,"targetPort":{port}}}]}}}}"#);
        kubectl(&kube, &format!("patch service nest-server -p {patch}"));
    };
    let get_reason = || get_field(&kube, "service nest-server", ".status.conditions[*].reason");
    assert_eq!(get_reason(), "");
    set_target_port(3001);
    // A request that fails while the endpoints are being replaced says nothing about the new ones.
    wait_until("all agents have the new endpoints", || {
        let agents = kubectl(&kube, "-n naru-system get pods -o name");
        agents
            .lines()
            .filter(|pod| pod.contains("naru-agent"))
            .all(|pod| {
                let backends = kubectl(
                    &kube,
                    &format!("-n naru-system exec {pod} -- /naru backends"),
                );
                backends.matches(":3001").count() == 2
            })
    });
    kube.lab().client().get(&url).unwrap_err();
    wait_until("the Service has the condition", || {
        get_reason() == "BackendRefuses"
    });
    wait_for_event(&kube, "nest-server", "clientsFail", "3001");
    assert!(kubectl(&kube, "describe service nest-server").contains("targetPort"));
    let events = "events --field-selector reason=clientsFail";
    let writers = get_field(&kube, events, ".items[*].reportingInstance");
    assert!(NODES.contains(&&*writers), "{writers}");

    set_target_port(3000);
    wait_until("the condition is gone", || get_reason().is_empty());
    wait_for_responding_pods(&kube, &url, 2);
}

#[test]
fn both_nodes_of_a_move_publish_an_event_with_the_reason() {
    let kube = start_default_cluster();
    deploy_nest_server(&kube, 3);
    let objects = "servicel2statuses -n naru-system";
    let find_owner = || get_field(&kube, objects, ".items[*].status.node");
    wait_until("one node announces", || NODES.contains(&&*find_owner()));
    let owner = find_owner();
    let agent = kube.agent(&owner).unwrap();
    agent.run_cli_json(&["maintenance", "on"]).unwrap();
    wait_for_event(&kube, "nest-server", "addressLost", "maintenance");
    wait_until("another node announces", || {
        NODES.contains(&&*find_owner()) && find_owner() != owner
    });
    let gain = format!("node {:?} has gained", find_owner());
    wait_for_event(&kube, "nest-server", "addressGained", &gain);
}

#[test]
fn a_cordon_moves_an_address_without_a_failed_request_and_the_last_node_keeps_it() {
    let kube = start_default_cluster();
    let url = deploy_nest_server(&kube, 3);
    let find_owner = || {
        get_field(
            &kube,
            "servicel2statuses -n naru-system",
            ".items[*].status.node",
        )
    };
    let load = start_load(&kube, &url);
    let mut uncordoned = NODES.to_vec();
    while !uncordoned.is_empty() {
        let mut owner = String::new();
        wait_until("a node without a cordon announces", || {
            owner = find_owner();
            uncordoned.contains(&&*owner)
        });
        kubectl(&kube, &format!("cordon {owner}"));
        uncordoned.retain(|node| *node != owner);
    }
    sleep(Duration::from_secs(3));
    assert_no_request_failed(&kube, "cordon", load);
    kube.lab()
        .netns("client")
        .run_ip_batch("neigh flush all")
        .unwrap();
    kube.lab().client().get(&url).unwrap();
}
