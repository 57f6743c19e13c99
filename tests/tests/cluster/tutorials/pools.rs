//! Walkthrough C: allocating addresses from a pool.

use naru_tests::METALLB_CONFIG_MAP;

use crate::harness::{
    assert_no_request_failed, controller_leader, default_options, deploy_and_expose, external_ip,
    get_field, kill_leader, kubectl, run_on_workstation, scale_deployment,
    start_cluster_without_naru, start_load, wait_for_responding_pods, wait_until,
};

#[test]
fn tutorial_c_services_get_pool_addresses_until_the_pool_is_exhausted() {
    let kube = start_cluster_without_naru(default_options());
    run_on_workstation(&kube, "naru install");
    kube.apply_yaml(METALLB_CONFIG_MAP).unwrap();
    for (app, ip) in [("nginx-1", "192.168.56.11"), ("nginx-2", "192.168.56.12")] {
        let create = "--image=nginx --replicas=3 --port=80";
        assert_eq!(deploy_and_expose(&kube, app, create, "--port=80"), ip);
    }
    let service_field = |path| get_field(&kube, "service nginx-1", path);
    assert_eq!(
        service_field(".status.loadBalancer.ingress[0].ipMode"),
        "VIP"
    );
    let pool = r".metadata.annotations.metallb\.io/ip-allocated-from-pool";
    assert_eq!(service_field(pool), "nginx-ip-range");

    // Exactly one node announces the VIP, and reports that in a ServiceL2Status and an Event.
    let announcing_nodes = || {
        let objects = "servicel2statuses -n naru-system -l metallb.io/service-name=nginx-1";
        get_field(&kube, objects, ".items[*].status.node")
    };
    wait_until("a ServiceL2Status names the announcing node", || {
        announcing_nodes().starts_with("nuc0")
    });
    let node = announcing_nodes();
    assert!(!node.contains(' '), "{node}");
    let get_events = "get events --field-selector involvedObject.name=nginx-1,reason=nodeAssigned";
    assert!(kubectl(&kube, get_events).contains(&node));

    // After a scale-up all six pods answer, and no request fails.
    let url = "http://192.168.56.11/";
    wait_for_responding_pods(&kube, url, 3);
    let requests = start_load(&kube, url);
    scale_deployment(&kube, "nginx-1", 6);
    wait_for_responding_pods(&kube, url, 6);

    // Two new Services compete for the last free address.
    for name in ["nginx-3", "nginx-4"] {
        let expose =
            format!("expose deployment nginx-2 --name={name} --type=LoadBalancer --port=80");
        kubectl(&kube, &expose);
        let event = || {
            let get_events =
                format!("get events --field-selector involvedObject.name={name} --no-headers");
            kubectl(&kube, &get_events)
        };
        let expected = match name {
            "nginx-3" => "IPAllocated",
            _ => "AllocationFailed",
        };
        wait_until("an Event reports the allocation result", || {
            event().contains(expected)
        });
    }
    assert_eq!(external_ip(&kube, "nginx-3"), "192.168.56.13");
    assert_eq!(external_ip(&kube, "nginx-4"), "");

    // Kill the leading controller. The other controller takes over and changes no existing
    // allocation.
    let old_leader = kill_leader(&kube);
    kubectl(&kube, "delete service nginx-3");
    wait_until("the new leader allocates the freed address", || {
        external_ip(&kube, "nginx-4") == "192.168.56.13"
    });
    assert_ne!(controller_leader(&kube), old_leader);
    assert_eq!(external_ip(&kube, "nginx-1"), "192.168.56.11");
    assert_eq!(external_ip(&kube, "nginx-2"), "192.168.56.12");

    // A Service that is no longer of type LoadBalancer loses its address.
    let patch = r#"patch service nginx-2 -p {"spec":{"type":"ClusterIP"}}"#;
    kubectl(&kube, patch);
    wait_until("the Service's address is released", || {
        let annotations = get_field(&kube, "service nginx-2", ".metadata.annotations");
        external_ip(&kube, "nginx-2").is_empty() && !annotations.contains("from-pool")
    });
    let response = kube.lab().client().get("http://192.168.56.12/");
    assert!(response.is_err(), "{response:?}");
    assert_no_request_failed(&kube, "C", requests);
}
