//! Tests which Services and frontends Naru handles, depending on `loadBalancerClass` and
//! kube-proxy.

use super::*;

/// Returns a LoadBalancer Service of the given class, with a cluster IP, a node port and ingress IPs.
fn build_load_balancer(class: Option<&str>) -> Value {
    json!({
        "metadata": {"name": "web", "namespace": "default"},
        "spec": {
            "type": "LoadBalancer",
            "loadBalancerClass": class,
            "clusterIP": "10.96.0.10",
            "ports": [{"port": 80, "nodePort": 30080}],
        },
        "status": {"loadBalancer": {"ingress": [
            {"ip": "192.0.2.77", "ipMode": "VIP"},
            {"ip": "192.0.2.78", "ipMode": "Proxy"},
        ]}},
    })
}

/// Translates the test Service with `options`. Returns whether Naru allocates its address, and the
/// translated port.
fn translate_with_options(
    options: TranslateOptions,
    class: Option<&str>,
) -> (bool, Option<lb_model::Service>) {
    let mut store = synced_store(options);
    store
        .services
        .apply_event(apply_event(build_load_balancer(class)));
    let desired = translate_store(&mut store).desired;
    let port = desired.services.values().next().cloned();
    (desired.address_requests.keys().count() == 1, port)
}

#[test]
fn cluster_ips_and_node_ports_are_not_served_while_kube_proxy_runs() {
    let pooled = TranslateOptions {
        allocate_only_from_pools: true,
        ..TranslateOptions::default()
    };
    let (is_managed, port) = translate_with_options(pooled.clone(), None);
    let port = port.expect("a port");
    assert!(is_managed && port.cluster_ip_frontends.len() == 1 && port.node_port.is_some());
    let beside = TranslateOptions {
        coexists_with_kube_proxy: true,
        ..pooled
    };
    let (is_managed, port) = translate_with_options(beside, None);
    let port = port.expect("a port");
    assert!(
        is_managed
            && port.cluster_ip_frontends.is_empty()
            && port.node_port_unless_left_to_kube_proxy().is_none()
    );
    assert!(
        port.node_port.is_some(),
        "its open flows are still forwarded"
    );
}

#[test]
fn kube_proxy_keeps_the_addresses_of_the_status_unless_annotations_select_the_backends() {
    let list_left_ips = |coexists_with_kube_proxy, annotations| {
        let mut store = synced_store(TranslateOptions {
            coexists_with_kube_proxy,
            allocate_only_from_pools: true,
            ..TranslateOptions::default()
        });
        let mut object = build_load_balancer(None);
        object["metadata"]["annotations"] = annotations;
        store.services.apply_event(apply_event(object));
        let desired = translate_store(&mut store).desired;
        let port = desired.services.values().next().expect("a port");
        let ips = port.ips_left_to_kube_proxy.iter();
        ips.map(ToString::to_string).collect::<Vec<_>>()
    };
    assert!(list_left_ips(false, json!({})).is_empty());
    let for_other_machines = json!({"naru.dev/mode": "dsr"});
    assert_eq!(list_left_ips(true, for_other_machines), ["192.0.2.77"]);
    for annotations in [
        json!({"naru.dev/algorithm": "maglev"}),
        json!({"naru.dev/health-check": "tcp"}),
        json!({"naru.dev/slow-start": "30s"}),
        json!({"naru.dev/weights": "10.244.1.2=3"}),
    ] {
        assert!(list_left_ips(true, annotations).is_empty());
    }
}

#[test]
fn a_service_of_another_load_balancer_class_is_proxied_but_its_address_is_not_announced() {
    let (is_managed, port) =
        translate_with_options(TranslateOptions::default(), Some("example.org/other"));
    let port = port.expect("a port");
    assert!(!is_managed && port.frontends.is_empty());
    assert!(port.cluster_ip_frontends.len() == 1 && port.node_port.is_some());
    let external: Vec<String> = port
        .external_ip_frontends
        .iter()
        .map(ToString::to_string)
        .collect();
    assert_eq!(
        external,
        ["192.0.2.77:80/tcp"],
        "the address with ipMode Proxy is skipped"
    );
    let beside = TranslateOptions {
        coexists_with_kube_proxy: true,
        ..TranslateOptions::default()
    };
    let (_, port) = translate_with_options(beside, Some("example.org/other"));
    let port = port.expect("a port whose node port may have open flows");
    assert!(!port.is_externally_reachable() && port.cluster_ip_frontends.is_empty());
}

#[test]
fn only_services_with_a_matching_load_balancer_class_get_an_address() {
    let is_managed = |configured: Option<&str>, class| {
        let options = TranslateOptions {
            load_balancer_class: configured.map(str::to_owned),
            allocate_only_from_pools: true,
            ..TranslateOptions::default()
        };
        translate_with_options(options, class).0
    };
    assert!(is_managed(None, None) && is_managed(None, Some("naru.dev/naru")));
    assert!(!is_managed(None, Some("example.org/other")));
    let custom = Some("example.org/own");
    assert!(
        is_managed(custom, custom)
            && !is_managed(custom, None)
            && !is_managed(custom, Some("naru.dev/naru"))
    );
}
