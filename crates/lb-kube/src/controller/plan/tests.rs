//! Tests of the status patches and Events that the controller plans.

use k8s_openapi::api::core::v1::{ObjectReference, Service};
use lb_ipam::{AllocationLedger, AllocatorIdentity, assign_pool_addresses};
use lb_model::DesiredState;
use lb_source::{
    LoadedSource, SourceLocation,
    kubernetes::{self, KubernetesObjects, TranslateOptions, TranslationCache, WithOrigin},
};
use serde_json::{Value, json};

use super::*;

mod pool_mistakes;

fn cluster_object<T: serde::de::DeserializeOwned>(value: Value) -> Arc<WithOrigin<T>> {
    Arc::new(WithOrigin {
        origin: SourceLocation::Cluster,
        object: serde_json::from_value(value).unwrap(),
    })
}

/// Builds a Service of type LoadBalancer, after applying `change` to its JSON.
fn build_service(name: &str, change: impl FnOnce(&mut Value)) -> Service {
    let mut value = json!({
        "metadata": { "namespace": "default", "name": name, "resourceVersion": "7", "uid": "u" },
        "spec": {
            "type": "LoadBalancer",
            "clusterIP": "10.96.0.10",
            "ipFamilies": ["IPv4"],
            "ports": [{ "port": 80, "protocol": "TCP" }],
        },
        "status": { "loadBalancer": {} },
    });
    change(&mut value);
    serde_json::from_value(value).unwrap()
}

fn pool_json(addresses: &str) -> Value {
    json!({
        "apiVersion": "metallb.io/v1beta1",
        "kind": "IPAddressPool",
        "metadata": { "namespace": "naru-system", "name": "pool" },
        "spec": { "addresses": [addresses] },
    })
}

/// Translates Services and pools into the desired state.
fn desired_state(all_services: &[Service], pools: &[Value]) -> DesiredState {
    let objects = KubernetesObjects {
        services: all_services
            .iter()
            .map(|service| cluster_object(serde_json::to_value(service).unwrap()))
            .collect(),
        pools: pools.iter().cloned().map(cluster_object).collect(),
        ..KubernetesObjects::default()
    };
    let options = TranslateOptions {
        allocate_only_from_pools: true,
        ..TranslateOptions::default()
    };
    let loaded = kubernetes::translate(&objects, &options, &mut TranslationCache::default());
    loaded.unwrap().desired
}

/// Computes the assignment as a newly started controller does, with an empty ledger.
fn initial_assignment(all_services: &[Service], pools: &[Value]) -> AddressAssignment {
    assign_pool_addresses(
        &desired_state(all_services, pools),
        &AllocationLedger::default(),
        AllocatorIdentity::Standalone,
    )
}

fn planned_writes(all_services: &[Service], pools: &[Value]) -> Vec<StatusWrite> {
    plan_service_status_writes(
        all_services.iter(),
        &initial_assignment(all_services, pools),
        Timestamp::now(),
    )
}

/// Applies a merge patch to a Service as the API server does, but without incrementing the resource
/// version.
fn apply_patch(service: &Service, write: &StatusWrite) -> Service {
    fn merge_json(into: &mut Value, patch: &Value) {
        let Value::Object(patch) = patch else {
            *into = patch.clone();
            return;
        };
        if !into.is_object() {
            *into = json!({});
        }
        let into = into.as_object_mut().unwrap();
        for (key, value) in patch {
            match value {
                Value::Null => drop(into.remove(key)),
                _ => merge_json(into.entry(key.clone()).or_insert(Value::Null), value),
            }
        }
    }
    let mut value = serde_json::to_value(service).unwrap();
    merge_json(&mut value, &write.patch);
    serde_json::from_value(value).unwrap()
}

#[test]
fn service_status_gets_address_and_pool_in_one_patch_guarded_by_resource_version() {
    let web = build_service("web", |_| {});
    let writes = planned_writes(
        std::slice::from_ref(&web),
        &[pool_json("192.0.2.8-192.0.2.9")],
    );
    assert_eq!(writes.len(), 1);
    assert_eq!(writes[0].patch["metadata"]["resourceVersion"], "7");
    let event = writes[0].event_on_success.as_ref().unwrap();
    assert_eq!(event.reason, "IPAllocated");
    assert!(event.note.contains("192.0.2.8"), "{}", event.note);
    let web = apply_patch(&web, &writes[0]);
    let ingress = web
        .status
        .clone()
        .unwrap()
        .load_balancer
        .unwrap()
        .ingress
        .unwrap();
    assert_eq!(ingress[0].ip.as_deref(), Some("192.0.2.8"));
    assert_eq!(ingress[0].ip_mode.as_deref(), Some("VIP"));
    assert_eq!(pool_name_from_annotation(&web), Some("pool"));
    // A second controller that reads the patched Service plans no writes.
    assert_eq!(
        planned_writes(&[web], &[pool_json("192.0.2.8-192.0.2.9")]),
        []
    );
}

#[test]
fn service_keeps_the_address_in_its_status_even_if_another_service_sorts_first() {
    let late = build_service("zz", |json| {
        json["spec"]["clusterIP"] = json!("10.96.0.11");
        json["status"]["loadBalancer"]["ingress"] = json!([{ "ip": "192.0.2.8", "ipMode": "VIP" }]);
        json["metadata"]["annotations"] = json!({ ALLOCATED_FROM_POOL: "pool" });
    });
    let all_services = [build_service("aa", |_| {}), late];
    let writes = planned_writes(&all_services, &[pool_json("192.0.2.8-192.0.2.9")]);
    assert_eq!(writes.len(), 1);
    assert_eq!(writes[0].name, "aa");
    assert!(writes[0].patch.to_string().contains("192.0.2.9"));
}

#[test]
fn failed_allocation_clears_the_status_and_publishes_one_event() {
    let stale = build_service("web", |json| {
        json["status"]["loadBalancer"]["ingress"] = json!([{ "ip": "198.51.100.1" }]);
        json["metadata"]["annotations"] = json!({ ALLOCATED_FROM_POOL: "gone" });
    });
    let all_services = [stale];
    assert_eq!(planned_writes(&all_services, &[]), []);
    let assignment = initial_assignment(&all_services, &[pool_json("2001:db8::/120")]);
    let writes = plan_service_status_writes(all_services.iter(), &assignment, Timestamp::now());
    let cleared = apply_patch(&all_services[0], &writes[0]);
    assert_eq!(pool_name_from_annotation(&cleared), None);
    assert_eq!(cleared.status.unwrap().load_balancer.unwrap().ingress, None);
    assert_eq!(
        writes[0].event_on_success, None,
        "an allocation failure has its own Event"
    );
    let errors = allocation_errors(&assignment);
    let events = allocation_failure_events(all_services.iter(), &errors, &BTreeMap::new());
    assert_eq!(events.len(), 1);
    assert!(
        events[0].is_warning && events[0].note.contains("IPv4"),
        "{events:?}"
    );
    assert_eq!(
        allocation_failure_events(all_services.iter(), &errors, &errors),
        []
    );
}

#[test]
fn each_invalid_object_gets_one_warning_event() {
    let value = |service: Service| serde_json::to_value(service).unwrap();
    let snapshot = ClusterSnapshot {
        gateway_evaluation: Arc::default(),
        load_result: Ok(LoadedSource::default()),
        services: vec![cluster_object(value(build_service("web", |_| {})))],
        pools: vec![cluster_object(pool_json("192.0.2.9-192.0.2.8"))],
        vanished_pools: Vec::new(),
        l2_advertisements: Vec::new(),
        legacy_config_map: Some(ObjectReference {
            kind: Some("ConfigMap".to_owned()),
            namespace: Some("metallb-system".to_owned()),
            name: Some("config".to_owned()),
            ..ObjectReference::default()
        }),
    };
    let diagnostic = |object: &str, refused| ConfigWarning {
        origin: SourceLocation::Cluster,
        object_name: object.to_owned(),
        message: format!("what is wrong with {object}"),
        object_rejected: refused,
        fails_config_check: false,
        remedy: String::new(),
        withholds_address: false,
    };
    let (web, pool_label) = ("Service default/web", "IPAddressPool naru-system/pool");
    let config = "ConfigMap metallb-system/config";
    let diagnostics = [
        diagnostic(web, true),
        diagnostic(pool_label, true),
        diagnostic(config, true),
    ];
    let events = invalid_object_events(&snapshot, &diagnostics, &[]);
    let describe_target = |event: &PlannedEvent| {
        let target = event.regarding.clone();
        let parts = [
            target.api_version,
            target.kind,
            target.namespace,
            target.name,
        ];
        parts.map(Option::unwrap_or_default).join(" ")
    };
    assert_eq!(
        events.iter().map(describe_target).collect::<Vec<_>>(),
        [
            "v1 Service default web",
            "metallb.io/v1beta1 IPAddressPool naru-system pool",
            " ConfigMap metallb-system config",
        ]
    );
    assert!(
        events
            .iter()
            .all(|event| event.is_warning && event.reason == "Invalid")
    );
    assert_eq!(events[0].regarding.uid.as_deref(), Some("u"));
    assert!(events[0].note.contains("what is wrong with Service"));
    assert_eq!(
        invalid_object_events(&snapshot, &diagnostics, &diagnostics[..1]).len(),
        2
    );
    assert_eq!(
        invalid_object_events(&snapshot, &[diagnostic(web, false)], &[]),
        []
    );
    // An object that has since been deleted gets no Event.
    assert_eq!(
        invalid_object_events(&snapshot, &[diagnostic("Service default/a", true)], &[]),
        []
    );
}

#[test]
fn addresses_allocated_by_other_controllers_are_not_reused_or_cleared() {
    // One Service has another load balancer class. The second is Naru's, but has an address from
    // outside the pools.
    let other_class = build_service("aa", |json| {
        json["spec"]["loadBalancerClass"] = json!("example.org/other");
        json["status"]["loadBalancer"]["ingress"] = json!([{ "ip": "192.0.2.8" }]);
    });
    let invalid = build_service("bb", |json| {
        json["spec"]["clusterIP"] = json!("10.96.0.12");
        json["status"]["loadBalancer"]["ingress"] = json!([{ "ip": "198.51.100.7" }]);
    });
    let unallocated = build_service("cc", |json| {
        json["spec"]["clusterIP"] = json!("10.96.0.11");
    });
    let all_services = [other_class, invalid, unallocated];
    let mut desired = desired_state(&all_services, &[pool_json("192.0.2.8-192.0.2.9")]);
    desired
        .address_requests
        .retain(|name, _| name.0 != "default/bb");
    desired.unmanaged_service_addresses =
        addresses_of_unmanaged_services(all_services.iter(), |name| {
            desired.address_requests.contains_key(name)
        });
    assert_eq!(desired.unmanaged_service_addresses.len(), 2);
    let assigned = assign_pool_addresses(
        &desired,
        &AllocationLedger::default(),
        AllocatorIdentity::Standalone,
    );
    let writes = plan_service_status_writes(all_services.iter(), &assigned, Timestamp::now());
    assert_eq!(writes.len(), 1, "{writes:?}");
    assert!(writes[0].name == "cc" && writes[0].patch.to_string().contains("192.0.2.9"));
    // An explicit request for the address fails too. But a Service that already has it in its
    // status keeps it, because the two may have shared it.
    let mut with_request = desired.clone();
    let cc = LoadBalancerName("default/cc".to_owned());
    let mut balancer = with_request.address_requests.get(&cc).unwrap().clone();
    balancer.requested_addresses = vec!["192.0.2.8".parse().unwrap()];
    with_request
        .address_requests
        .insert(cc.clone(), balancer.clone());
    let errors = assign_pool_addresses(
        &with_request,
        &AllocationLedger::default(),
        AllocatorIdentity::Standalone,
    )
    .errors;
    assert!(
        matches!(errors[&cc], AllocationError::AddressInUse { .. }),
        "{errors:?}"
    );
    balancer.status_addresses = balancer.requested_addresses.clone();
    with_request.address_requests.insert(cc.clone(), balancer);
    let retained = assign_pool_addresses(
        &with_request,
        &AllocationLedger::default(),
        AllocatorIdentity::Standalone,
    );
    assert!(
        retained.addresses.contains_key(&cc),
        "{:?}",
        retained.errors
    );
    // Without any pool, addresses that another controller allocated are not cleared.
    assert_eq!(planned_writes(&all_services[1..], &[]), []);
}

#[test]
fn service_of_another_load_balancer_class_is_not_modified() {
    let other_class = build_service("web", |json| {
        json["spec"]["loadBalancerClass"] = json!("example.org/other");
        json["status"]["loadBalancer"]["ingress"] = json!([{ "ip": "198.51.100.1" }]);
        json["metadata"]["annotations"] = json!({ ALLOCATED_FROM_POOL: "theirs" });
    });
    assert_eq!(
        planned_writes(&[other_class], &[pool_json("192.0.2.8-192.0.2.9")]),
        []
    );
}

#[test]
fn service_changed_to_cluster_ip_loses_its_address_and_pool_annotation() {
    let cluster_ip_service = build_service("web", |json| {
        json["spec"]["type"] = json!("ClusterIP");
        json["status"]["loadBalancer"]["ingress"] = json!([{ "ip": "192.0.2.8" }]);
        json["metadata"]["annotations"] = json!({ ALLOCATED_FROM_POOL: "pool", "kept": "yes" });
    });
    let all_services = [cluster_ip_service];
    let writes = planned_writes(&all_services, &[pool_json("192.0.2.8-192.0.2.9")]);
    let cluster_ip_service = apply_patch(&all_services[0], &writes[0]);
    assert_eq!(
        cluster_ip_service
            .status
            .unwrap()
            .load_balancer
            .unwrap()
            .ingress,
        None
    );
    let annotations = cluster_ip_service.metadata.annotations.unwrap();
    assert_eq!(annotations.into_keys().collect::<Vec<_>>(), ["kept"]);
}

#[test]
fn pool_status_reports_assigned_and_available_counts() {
    let all_services = [build_service("web", |_| {})];
    let pools = [pool_json("192.0.2.8-192.0.2.10")];
    let assignment = initial_assignment(&all_services, &pools);
    let mut object: IpAddressPool = serde_json::from_value(pools[0].clone()).unwrap();
    let writes = plan_pool_status_writes(std::iter::once(&object), &assignment);
    let status = &writes[0].patch["status"];
    assert_eq!(
        (&status["assignedIPv4"], &status["availableIPv4"]),
        (&json!(1), &json!(2))
    );
    object.status = Some(status.clone());
    assert_eq!(
        plan_pool_status_writes(std::iter::once(&object), &assignment),
        []
    );
}

#[test]
fn a_service_keeps_the_status_that_4b4955e_has_written() {
    let stored = include_str!("../../../../../tests/formats/stored/4b4955e/service.json");
    let services = [serde_json::from_str::<Service>(stored).unwrap()];
    // A new Service would get the first address.
    let mut pool = pool_json("192.168.56.10-192.168.56.29");
    pool["metadata"]["name"] = json!("lan");
    let assignment = assign_pool_addresses(
        &desired_state(&services, &[pool]),
        &AllocationLedger::default(),
        AllocatorIdentity::Standalone,
    );
    let addresses = Vec::from_iter(assignment.addresses.values().flatten());
    assert_eq!(addresses, [&IpAddr::from([192, 168, 56, 20])]);
    let now = Timestamp::UNIX_EPOCH;
    assert!(plan_service_status_writes(services.iter(), &assignment, now).is_empty());
}
