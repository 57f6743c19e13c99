use k8s_openapi::api::{core::v1::ConfigMap, discovery::v1::EndpointSlice};
use kube::{
    Resource,
    core::{Status, response::StatusSummary},
    runtime::watcher::{self, Event},
};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::*;
use crate::{
    LoadedSource,
    cluster::{
        saved::SavedClusterObjects,
        table::{KeyedObject, WatchResult},
        watches::{to_decoded_object, to_keyed_object},
    },
};

mod external_ips;
mod incremental;
mod manifests;
mod options;
mod pools;
mod vanished;

/// Returns an empty, synced store with default options.
fn empty_store() -> ObjectStore {
    synced_store(TranslateOptions::default())
}

/// Returns an empty, synced store with the given options.
fn synced_store(options: TranslateOptions) -> ObjectStore {
    let mut store = ObjectStore::new(options);
    for_each_table!(&mut store, table => {
        table.apply_event(Ok(Event::Init));
        assert!(table.apply_event(Ok(Event::InitDone)));
    });
    store
}

/// Returns an apply event for a Service with one external IP.
fn service_event(name: &str, annotations: Value, ip: &str) -> WatchResult<Service> {
    apply_event(service_json(name, annotations, ip))
}

fn service_json(name: &str, annotations: Value, ip: &str) -> Value {
    json!({
        "metadata": {"name": name, "namespace": "default", "annotations": annotations},
        "spec": {"externalIPs": [ip], "ports": [{"port": 80}]},
    })
}

/// Sets the years in which the object was created and its spec was last edited.
fn with_timestamps(mut object: Value, created: u32, edited: u32) -> Value {
    let start = |year| format!("{year}-01-01T00:00:00Z");
    object["metadata"]["creationTimestamp"] = json!(start(created));
    object["metadata"]["managedFields"] =
        json!([{"time": start(edited), "fieldsV1": {"f:spec": {}}}]);
    object
}

/// Returns the watch event that applies `object`.
fn apply_event<T: Resource + KubeObject + DeserializeOwned>(object: Value) -> WatchResult<T> {
    apply_event_with(object, |object| object)
}

/// Returns the watch event that applies `object`, converted to its stored form.
fn apply_event_with<K: Resource + DeserializeOwned, T: KubeObject>(
    object: Value,
    convert: fn(K) -> T,
) -> WatchResult<T> {
    let object = serde_json::from_value(object).expect("an object");
    Ok(Event::Apply(to_keyed_object(object, convert)))
}

/// Changes an apply event into another type of event for the same object.
fn with_event_type<T>(
    result: WatchResult<T>,
    event: fn(KeyedObject<T>) -> Event<KeyedObject<T>>,
) -> WatchResult<T> {
    result.map(|applied| match applied {
        Event::Apply(object) => event(object),
        _ => unreachable!("expected an apply event"),
    })
}

fn list_error<T>(code: u16) -> WatchResult<T> {
    let status = Status {
        status: Some(StatusSummary::Failure),
        message: format!("it says {code}"),
        code,
        ..Status::default()
    };
    let error = kube::Error::Api(Box::new(status));
    Err(watcher::Error::InitialListFailed(error))
}

fn translate_store(store: &mut ObjectStore) -> LoadedSource {
    store
        .translate(&mut TranslationCache::default())
        .expect("the valid objects translate")
}

/// Returns the names of the services in the desired state.
fn service_names(loaded: &LoadedSource) -> Vec<String> {
    let names = loaded.desired.services.keys();
    names.map(|name| name.0.clone()).collect()
}

const A: &str = "192.168.56.11";
const B: &str = "192.168.56.12";

#[test]
fn a_failed_save_of_a_last_valid_version_is_made_up_for() {
    let parent = tempfile::tempdir().unwrap();
    let state_dir = parent.path().join("state");
    let run_agent = |algorithms: &[&str]| {
        let (mut store, mut saved) = (empty_store(), SavedClusterObjects::new(&state_dir));
        let mut service_count = 0;
        for algorithm in algorithms {
            let mut service = service_json("a", json!({"naru.dev/algorithm": algorithm}), A);
            service["metadata"]["uid"] = json!("1");
            store.services.apply_event(apply_event(service));
            saved.restore_into(&mut store);
            service_count = translate_store(&mut store).desired.services.len();
            saved.save_from(&store);
        }
        (saved, service_count)
    };
    std::fs::write(&state_dir, "a file in place of the directory").unwrap();
    let (mut saved, _) = run_agent(&["maglev", "maglef"]);
    assert!(saved.retry_at.is_some());
    std::fs::remove_file(&state_dir).unwrap();
    saved.write();
    assert_eq!(saved.retry_at, None);
    assert_eq!(run_agent(&["maglef"]).1, 1);
}

#[test]
fn a_restarted_agent_knows_the_last_valid_version_unless_the_object_was_created_again() {
    let state_dir = tempfile::tempdir().unwrap();
    let run_agent = |versions: &[(&str, &str)]| {
        let (mut store, mut saved) = (empty_store(), SavedClusterObjects::new(state_dir.path()));
        let algorithms = versions.iter().map(|(uid, algorithm)| {
            let mut service = service_json("a", json!({"naru.dev/algorithm": algorithm}), A);
            service["metadata"]["uid"] = json!(uid);
            store.services.apply_event(apply_event(service));
            saved.restore_into(&mut store);
            let services = translate_store(&mut store).desired.services;
            saved.save_from(&store);
            services
                .values()
                .next()
                .map(|service| service.algorithm.name())
        });
        algorithms.last().unwrap()
    };
    assert_eq!(
        run_agent(&[("1", "maglev"), ("1", "maglef")]),
        Some("maglev")
    );
    assert_eq!(run_agent(&[("1", "maglef")]), Some("maglev"));
    assert_eq!(
        run_agent(&[("1", "maglef")]),
        Some("maglev"),
        "a second restart"
    );
    assert_eq!(run_agent(&[("2", "maglef")]), None);
}

#[test]
fn the_objects_that_a_release_has_saved_replace_their_invalid_versions() {
    assert_saved_objects_are_restored("38a2209", "IPAddressPool naru-system/lan");
    assert_saved_objects_are_restored("978c2df5", "IPAddressPool naru-system/naru");
}

fn assert_saved_objects_are_restored(commit: &str, pool_name: &str) {
    let state_dir = crate::tests::build_state_dir(&format!("{commit}/last-valid-of-cluster"));
    let copies = crate::saved::SavedCopies::new("the cluster".to_owned(), state_dir.path());
    let saved: Value = serde_json::from_str(&copies.read_text().unwrap()).unwrap();
    let valid = ["Service default/web", pool_name].map(|key| &saved[key]);
    let translate = |[service, pool]: [Value; 2]| {
        let mut store = empty_store();
        store.services.apply_event(apply_event(service));
        store.pools.apply_event(apply_event(pool));
        SavedClusterObjects::new(state_dir.path()).restore_into(&mut store);
        translate_store(&mut store).desired
    };
    let expected = translate(valid.map(Value::clone));
    assert_eq!((expected.services.len(), expected.pools.len()), (1, 1));

    let [mut service, mut pool] = valid.map(Value::clone);
    service["metadata"]["annotations"]["naru.dev/algorithm"] = json!("typo");
    pool["spec"]["addresses"] = json!(["typo"]);
    assert_eq!(translate([service, pool]), expected);
}

#[test]
fn an_invalid_service_keeps_its_last_valid_version_and_a_new_one_is_not_served() {
    let mut store = empty_store();
    store.services.apply_event(service_event("a", json!({}), A));
    let before = translate_store(&mut store);
    assert_eq!(service_names(&before), ["default/a:80"]);
    let mistakes = json!({"naru.dev/algorithm": "sideways", "naru.dev/maglev-slots": "7"});
    store
        .services
        .apply_event(service_event("a", mistakes.clone(), A));
    store.services.apply_event(service_event("b", mistakes, B));
    let after = translate_store(&mut store);
    assert_eq!(after.desired, before.desired);
    let rejections_for = |name: &str| {
        let label = format!("Service default/{name}");
        let warnings = after
            .warnings
            .iter()
            .filter(move |warning| warning.object_rejected && warning.object_name == label);
        warnings.map(ToString::to_string).collect::<Vec<_>>()
    };
    assert_eq!(rejections_for("a").len(), 2, "{:?}", after.warnings);
    assert!(
        rejections_for("a")
            .iter()
            .all(|message| message.contains("last valid version"))
    );
    assert!(
        rejections_for("b")
            .iter()
            .all(|message| message.contains("already has"))
    );
    store.services.apply_event(service_event("a", json!({}), B));
    let after_fix = translate_store(&mut store).warnings;
    assert!(
        after_fix
            .iter()
            .all(|warning| warning.object_name != "Service default/a")
    );
}

#[test]
fn only_an_invalid_pool_and_not_an_invalid_service_is_reported_as_rejected_cluster_config() {
    let mut store = empty_store();
    store
        .pools
        .apply_event(apply_event(pool_json("lan", "192.0.2.8-192.0.2.9")));
    let mistake = json!({"naru.dev/algorithm": "sideways"});
    store.services.apply_event(service_event("a", mistake, A));
    let rejected = |loaded: &LoadedSource| -> Vec<String> {
        let rejected = loaded
            .warnings
            .iter()
            .filter(|warning| warning.object_rejected);
        rejected
            .map(|warning| warning.object_name.clone())
            .collect()
    };
    let before = translate_store(&mut store);
    assert_eq!(rejected(&before), ["Service default/a"]);
    assert!(!before.has_rejected_cluster_wide_object());
    store
        .pools
        .apply_event(apply_event(pool_json("lan", "192.0.2.9-192.0.2.8")));
    let after = translate_store(&mut store);
    assert_eq!(
        rejected(&after),
        ["IPAddressPool metallb-system/lan", "Service default/a"]
    );
    assert!(after.has_rejected_cluster_wide_object());
    assert_eq!(
        after.desired, before.desired,
        "the last valid pool stays applied"
    );
}

fn slice_event(service: &str, address: &str) -> WatchResult<CompactEndpointSlice> {
    let object = json!({
        "metadata": {
            "name": format!("{service}-1"),
            "namespace": "default",
            "labels": {"kubernetes.io/service-name": service},
        },
        "addressType": "IPv4",
        "endpoints": [{"addresses": [address]}],
        "ports": [{"name": "", "port": 8080, "protocol": "TCP"}],
    });
    apply_event_with(object, |slice: EndpointSlice| slice.into())
}

/// Compares each step with a store that validates all objects every time.
#[test]
fn an_invalid_service_does_not_force_full_retranslation_when_endpoints_of_others_change() {
    let (mut store, mut cache) = (empty_store(), TranslationCache::default());
    let mut reference = empty_store();
    let valid = || json!({});
    let invalid = || json!({"naru.dev/algorithm": "sideways"});
    let (pod_a, pod_b) = ("10.244.1.2", "10.244.1.3");
    // Each step: Service name, its annotations (`None` updates its EndpointSlice instead), address,
    // and whether the translation should be incremental.
    let steps: [(&str, Option<Value>, &str, bool); 9] = [
        ("a", Some(valid()), A, false),
        ("b", Some(valid()), B, true),
        ("a", None, pod_a, true),
        ("b", None, pod_a, true),
        ("b", Some(invalid()), A, false),
        ("a", None, pod_b, true),
        ("b", None, pod_b, false),
        ("a", None, pod_a, true),
        ("b", Some(valid()), B, false),
    ];
    for (step, (name, annotations, address, is_incremental)) in steps.into_iter().enumerate() {
        for store in [&mut store, &mut reference] {
            match &annotations {
                Some(annotations) => {
                    store
                        .services
                        .apply_event(service_event(name, annotations.clone(), address))
                }
                None => store
                    .endpoint_slices
                    .apply_event(slice_event(name, address)),
            };
        }
        reference.last_validation = None;
        let incremental = store.translate_incrementally(&mut cache);
        assert_eq!(incremental.is_some(), is_incremental, "step {step}");
        let cached = match incremental {
            Some((loaded, last)) => store.record_validation(loaded, last),
            None => store.translate(&mut cache),
        };
        let (cached, full) = (cached.unwrap(), translate_store(&mut reference));
        assert_eq!(cached.desired, full.desired, "step {step}");
        assert_eq!(cached.warnings, full.warnings, "step {step}");
    }
}

#[test]
fn a_heartbeat_of_a_node_is_no_change() {
    let mut store = empty_store();
    let mut apply_condition = |status: &str, year: u32| {
        let condition = json!({
            "type": "NetworkUnavailable",
            "status": status,
            "lastHeartbeatTime": format!("{year}-01-01T00:00:00Z"),
        });
        let node = json!({"metadata": {"name": "nuc01"}, "status": {"conditions": [condition]}});
        store.nodes.apply_event(apply_event(node))
    };
    assert!(apply_condition("False", 2020));
    assert!(!apply_condition("False", 2021));
    assert!(apply_condition("True", 2022));
}

#[test]
fn a_service_that_was_never_valid_is_served_without_its_invalid_fields() {
    let mut store = synced_store(TranslateOptions {
        allocate_only_from_pools: true,
        ..TranslateOptions::default()
    });
    let web = |ingress: Value| {
        let object = json!({
            "metadata": {
                "name": "web",
                "namespace": "default",
                "annotations": {
                    "naru.dev/weights": "heavy",
                    "metallb.io/loadBalancerIPs": "here",
                    "metallb.io/ip-allocated-from-pool": "lan",
                },
            },
            "spec": {
                "type": "LoadBalancer",
                "clusterIP": "10.96.0.10",
                "externalIPs": ["10.96.0.0/16"],
                "ports": [{"port": 80, "nodePort": 30080}],
            },
            "status": {"loadBalancer": {"ingress": ingress}},
        });
        apply_event(object)
    };
    // A Service without an address is not allocated one that it did not request.
    store.services.apply_event(web(json!([])));
    let loaded = translate_store(&mut store);
    let port = loaded.desired.services.values().next().expect("a port");
    assert!(
        port.cluster_ip_frontends.len() == 1
            && port.node_port.is_some()
            && port.external_ip_frontends.is_empty()
    );
    assert!(loaded.desired.address_requests.is_empty());
    let is_expected = |warning: &ConfigWarning| {
        warning.object_rejected && warning.remedy.contains("its cluster IP, its node ports")
    };
    assert!(
        loaded.warnings.iter().any(is_expected),
        "{:?}",
        loaded.warnings
    );

    // A Service keeps its address even if its pool is also invalid. That pool allocates no new
    // addresses.
    store
        .pools
        .apply_event(apply_event(pool_json("lan", "192.0.2.8-192.0.2.1")));
    store
        .services
        .apply_event(web(json!([{"ip": "192.0.2.4"}])));
    let desired = translate_store(&mut store).desired;
    let pool = &desired.pools["lan"];
    assert!(pool.ranges.len() == 1 && !pool.auto_assign);
    assert_eq!(pool.ranges[0].to_string(), "192.0.2.4-192.0.2.4");
    let balancer = desired
        .address_requests
        .values()
        .next()
        .expect("the Service requests an address");
    assert_eq!(balancer.status_addresses, [IpAddr::from([192, 0, 2, 4])]);
    assert!(balancer.requested_addresses.is_empty());

    // With invalid source ranges, the Service is reachable only from inside the cluster.
    let object = json!({
        "metadata": {"name": "inside", "namespace": "default"},
        "spec": {
            "type": "LoadBalancer",
            "clusterIP": "10.96.0.11",
            "loadBalancerSourceRanges": ["everybody"],
            "ports": [{"port": 80}],
        },
        "status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.5"}]}},
    });
    store.services.apply_event(apply_event(object));
    let desired = translate_store(&mut store).desired;
    let inside = lb_model::LoadBalancerName("default/inside".to_owned());
    assert!(!desired.address_requests.contains_key(&inside));
    assert_eq!(desired.services.len(), 2);
}

#[test]
fn api_errors_and_incomplete_lists_do_not_remove_services() {
    let mut store = empty_store();
    store.services.apply_event(service_event("a", json!({}), A));
    let before = translate_store(&mut store);
    assert!(
        store.services.apply_event(list_error(404)),
        "a new error is reported"
    );
    assert!(
        !store.services.apply_event(list_error(404)),
        "a repeated error is not"
    );
    // The MetalLB CRDs are optional, so a 404 is not an error for them.
    assert!(!store.pools.apply_event(list_error(404)));
    let during_outage = translate_store(&mut store);
    assert_eq!(during_outage.desired, before.desired);
    let expected = "Service objects cannot be watched: 404 it says 404; the last answer of the API server \
                stays in effect";
    assert_eq!(during_outage.warnings.len(), 1 + before.warnings.len());
    let is_reported = during_outage
        .warnings
        .iter()
        .any(|warning| warning.message == expected);
    assert!(is_reported, "{:?}", during_outage.warnings);
    // An incomplete list does not replace the stored objects.
    store.services.apply_event(Ok(Event::Init));
    assert_eq!(translate_store(&mut store).desired, before.desired);
    assert!(store.services.apply_event(Ok(Event::InitDone)));
    let recovered = translate_store(&mut store);
    assert!(
        service_names(&recovered).is_empty()
            && recovered
                .warnings
                .iter()
                .all(|warning| warning.message != expected)
    );
}

#[test]
fn the_store_is_synced_once_every_kind_is_listed_or_known_to_be_absent() {
    let mut store = ObjectStore::new(TranslateOptions::default());
    for_each_table!(&mut store, table => { table.apply_event(list_error(404)); });
    assert!(!store.is_synced());
    let problems = store.incomplete_initial_list_error().problems;
    assert_eq!(problems.len(), 1);
    // The optional kinds, such as MetalLB's, are not reported.
    let expected = "Service, EndpointSlice, Node, Namespace, ConfigMap objects cannot be listed: 404 it \
                says 404";
    assert_eq!(problems[0].message, expected);
    for_each_table!(&mut store, table => { table.apply_event(Ok(Event::InitDone)); });
    assert!(store.is_synced());
}

/// Returns MetalLB's legacy ConfigMap with one address pool.
fn config_map(range: &str) -> Value {
    let text =
        format!("address-pools:\n- name: lan\n  protocol: layer2\n  addresses:\n  - {range}\n");
    json!({
        "metadata": {"name": "config", "namespace": "metallb-system"},
        "data": {"config": text},
    })
}

fn config_map_event(config_map: Value) -> WatchResult<LegacyMetalLbConfig> {
    apply_event_with(config_map, |config_map: ConfigMap| config_map.into())
}

fn pool_json(name: &str, range: &str) -> Value {
    json!({
        "apiVersion": "metallb.io/v1beta1",
        "kind": "IPAddressPool",
        "metadata": {"name": name, "namespace": "metallb-system"},
        "spec": {"addresses": [range]},
    })
}

#[test]
fn an_invalid_metallb_config_map_falls_back_to_its_last_valid_version() {
    let mut store = empty_store();
    store
        .services
        .apply_event(service_event("web", json!({}), "192.0.2.1"));
    store
        .legacy_metallb_configs
        .apply_event(config_map_event(config_map("192.0.2.8-192.0.2.9")));
    assert_eq!(translate_store(&mut store).desired.pools.len(), 1);

    // The range is reversed, so the last valid version is used.
    store
        .legacy_metallb_configs
        .apply_event(config_map_event(config_map("192.0.2.9-192.0.2.8")));
    let loaded = translate_store(&mut store);
    assert_eq!(service_names(&loaded), ["default/web:80"]);
    assert_eq!(loaded.desired.pools.len(), 1);
    let messages = loaded.warnings.iter().map(ToString::to_string);
    let messages: Vec<_> = messages
        .filter(|message| message.contains("ConfigMap metallb-system/config"))
        .collect();
    assert!(
        !messages.is_empty() && !messages.concat().contains("conflicts with"),
        "{messages:?}"
    );
}

#[test]
fn an_undecodable_object_is_reported_and_keeps_its_previous_version_until_it_is_deleted() {
    let decode = |name: &str, ip: &str, port: Value| {
        let mut service = service_json(name, json!({}), ip);
        service["spec"]["ports"][0]["port"] = port;
        to_decoded_object(
            serde_json::from_value(service).unwrap(),
            |service: Service| service,
        )
    };
    let (valid, odd) = (
        |name, ip| decode(name, ip, json!(80)),
        |name, ip| decode(name, ip, json!("x")),
    );
    let mut store = empty_store();
    let mut apply = |events: Vec<Event<_>>| {
        let changes = events
            .into_iter()
            .map(|event| store.services.apply_decoded_event(Ok(event)));
        assert_eq!(changes.collect::<Vec<_>>().last(), Some(&true));
        let loaded = translate_store(&mut store);
        let rejected = loaded
            .warnings
            .iter()
            .filter(|warning| warning.object_rejected);
        (
            service_names(&loaded),
            rejected.map(ToString::to_string).collect::<Vec<_>>(),
        )
    };
    let list = |a, b| {
        vec![
            Event::Init,
            Event::InitApply(a),
            Event::InitApply(b),
            Event::InitDone,
        ]
    };

    let (served, rejected) = apply(list(valid("a", A), odd("b", B)));
    assert_eq!(served, ["default/a:80"]);
    assert_eq!(
        rejected,
        [
            "cluster: Service default/b: spec.ports[0].port: invalid type: string \"x\", expected \
          i32; correct that field, or delete the object; until then it is ignored"
        ]
    );
    for events in [
        vec![Event::Apply(odd("a", A)), Event::Apply(valid("b", B))],
        list(odd("a", A), valid("b", B)),
    ] {
        let (served, rejected) = apply(events);
        assert_eq!(served, ["default/a:80", "default/b:80"]);
        assert!(
            rejected.len() == 1 && rejected[0].ends_with("last valid version"),
            "{rejected:?}"
        );
    }
    let (served, rejected) = apply(vec![Event::Delete(odd("a", A))]);
    assert_eq!(
        (served, rejected),
        (vec!["default/b:80".to_owned()], vec![])
    );
}
