//! Tests the translation of Gateway API manifests into endpoints and status.

use k8s_openapi::{apimachinery::pkg::apis::meta::v1::Time, jiff::Timestamp};
use serde_json::{Value, json};

use super::{plan::json_array_items, *};
use crate::{
    LoadedSource,
    cases::parse_test_case_table,
    cluster::store::ObjectStore,
    kubernetes::{
        ChangedObjects, Changes, KubernetesObjects, TranslateOptions, TranslationCache, translate,
    },
    manifest,
};

const VALID_MANIFEST: &str = include_str!("../../../../lb-userspace/tests/golden/gateway/all.yaml");

fn parse_objects(text: &str) -> KubernetesObjects {
    let (mut objects, mut diagnostics) = Default::default();
    manifest::parse_objects("all.yaml", text, &mut objects, &mut diagnostics);
    assert_eq!(diagnostics, Diagnostics::default());
    objects
}

fn parse_edited_manifest(from: &str, to: &str) -> KubernetesObjects {
    assert!(VALID_MANIFEST.contains(from), "{from}");
    parse_objects(&VALID_MANIFEST.replacen(from, to, 1))
}

/// Translates the objects. Returns the desired state and the status to write for each object name,
/// using `second` as the current time.
fn translate_with_status(
    objects: &KubernetesObjects,
    second: i64,
) -> (LoadedSource, BTreeMap<String, Value>) {
    let mut cache = TranslationCache::default();
    let loaded = translate(objects, &TranslateOptions::default(), &mut cache).unwrap();
    let assigned = GatewayAddressAllocation {
        addresses: [[192, 168, 56, 11].into()].into(),
        ..GatewayAddressAllocation::default()
    };
    let now = Time(Timestamp::from_second(second).unwrap());
    let patches = cache
        .gateway_evaluation
        .status_patches(&|_| assigned.clone(), &now)
        .into_iter();
    (
        loaded,
        patches
            .map(|patch| (patch.name, patch.patch["status"].clone()))
            .collect(),
    )
}

/// Formats the endpoint weights of the TCP listener.
fn tcp_listener_weights(loaded: &LoadedSource) -> String {
    let mut services = loaded.desired.services.iter();
    let found = services.find(|entry| entry.0.0 == "default/gateway/edge:tcp");
    found.map_or("not served".to_owned(), |(_, service)| {
        let usable = service
            .endpoints
            .values()
            .filter(|endpoint| endpoint.condition != lb_model::EndpointCondition::Unhealthy);
        format!(
            "{:?}",
            Vec::from_iter(usable.map(|endpoint| endpoint.weight))
        )
    })
}

#[test]
fn gateway_and_route_specs_determine_the_status_conditions_and_endpoint_weights() {
    let table = "
        weight: 3 | weight: 3 | edge | Programmed True Programmed | [3, 3, 2]
        weight: 3 | weight: 0 | split/parents/0 | ResolvedRefs True ResolvedRefs | [0, 0, 1]
        weight: 3 | weight: 4000000000 | standby/parents/0 | Accepted True Accepted | [1000000, 1000000, 1]
        {name: web} | {name: web, annotations: {naru.dev/weights: 10.244.1.2=2}} | edge | Accepted True Accepted | [2, 1, 1]
        name: canary, namespace: test, port | name: web, port | edge | Accepted True Accepted | [1, 1]
        2026-01 | 2026-03 | split/parents/0 | Accepted True Accepted | [1, 1]
        naru.dev/naru | naru.dev/naru, parametersRef: {} | naru | Accepted False InvalidParameters | not served
        addresses: [] | infrastructure: {parametersRef: {}} | edge | Accepted False InvalidParameters | not served
        addresses: [] | addresses: [{type: Hostname, value: a}] | edge | Accepted False UnsupportedAddress | not served
        addresses: [] | addresses: [{value: 224.0.0.1}] | edge | Programmed False Invalid | not served
        addresses: [] | addresses: [{}, {}] | edge | Programmed False AddressNotAssigned | [3, 3, 2]
        192.168.0.0/16 | nobody | edge | Accepted False InvalidParameters | not served
        mode: nat | mode: fast | edge | naru.dev/ValidAnnotations False Invalid | [3, 3, 2]
        protocol: TCP | protocol: TLS | edge/listeners/0 | Accepted False UnsupportedProtocol | not served
        protocol: TCP | protocol: HTTP | edge | Accepted True ListenersNotValid | not served
        protocol: TCP | protocol: HTTP | split/parents/0 | Accepted False NotAllowedByListeners | not served
        protocol: UDP | protocol: HTTP | edge/listeners/0 | Conflicted True ProtocolConflict | not served
        protocol: UDP | protocol: TCP | edge | Accepted False ListenersNotValid | not served
        port: 53 | port: 70000 | edge/listeners/0 | Accepted False PortUnavailable | not served
        name: udp | name: tcp | edge/listeners/0 | Accepted False UnsupportedValue | not served
        kinds: [] | kinds: [{kind: UDPRoute}] | edge/listeners/0 | ResolvedRefs False InvalidRouteKinds | []
        kinds: [] | kinds: [{kind: TCPRoute}, {kind: X}] | edge/listeners/0 | ResolvedRefs False InvalidRouteKinds | [3, 3, 2]
        kinds: [] | namespaces: {from: Selector} | edge/listeners/0 | Accepted False UnsupportedValue | not served
        from: Selector | from: Same | dns/parents/0 | Accepted False NotAllowedByListeners | [3, 3, 2]
        from: Selector | from: All | dns/parents/0 | Accepted True Accepted | [3, 3, 2]
        metadata.name: test | metadata.name: x | dns/parents/0 | Accepted False NotAllowedByListeners | [3, 3, 2]
        sectionName: tcp | sectionName: tcp, port: 54 | split/parents/0 | Accepted False NoMatchingParent | [1, 1]
        name: web, port: 80 | name: wbe, port: 80 | split/parents/0 | ResolvedRefs False BackendNotFound | [1]
        name: web, port: 80 | name: web, port: 81 | split/parents/0 | ResolvedRefs False BackendNotFound | [1]
        weight: 3 | kind: Pod | split/parents/0 | ResolvedRefs False InvalidKind | [1]
        10.96.0.2 | None | split/parents/0 | ResolvedRefs False InvalidKind | [1]
        TCPRoute, namespace: default | UDPRoute, namespace: default | split/parents/0 | ResolvedRefs False RefNotPermitted | [1, 1]
        TCPRoute, namespace: default | TCPRoute, namespace: x | split/parents/0 | ResolvedRefs False RefNotPermitted | [1, 1]
        Service, name: canary | Service, name: x | split/parents/0 | ResolvedRefs False RefNotPermitted | [1, 1]
        routes, namespace: test | routes | split/parents/0 | ResolvedRefs False RefNotPermitted | [1, 1]
    ";
    for [from, to, status_path, condition, expected] in parse_test_case_table(table) {
        let (loaded, status) = translate_with_status(&parse_edited_manifest(from, to), 0);
        let status = json!(status);
        let conditions = status
            .pointer(&format!("/{status_path}/conditions"))
            .expect(to);
        let summarize =
            |entry: &Value| format!("{} {} {}", entry["type"], entry["status"], entry["reason"]);
        assert!(
            json_array_items(conditions)
                .any(|entry| summarize(entry).replace('"', "") == condition),
            "{to}: {conditions:#}"
        );
        assert_eq!(tcp_listener_weights(&loaded), expected, "{to}");
        assert_eq!(
            loaded.rejected_manifest_object_warnings().count(),
            0,
            "{to}"
        );
        let mut warnings = loaded.warnings.iter();
        let is_reported = warnings.any(crate::ConfigWarning::concerns_unserved_gateway);
        assert_eq!(is_reported, expected == "not served", "{to}");
    }
}

#[test]
fn gateways_of_other_controllers_are_ignored() {
    let (loaded, status) = translate_with_status(
        &parse_edited_manifest("naru.dev/naru", "example.org/other"),
        0,
    );
    assert!(loaded.desired.address_requests.is_empty());
    assert_eq!((loaded.warnings, status), Default::default());
}

#[test]
fn an_unchanged_status_is_not_rewritten_and_entries_of_other_controllers_are_preserved() {
    let mut objects = parse_objects(VALID_MANIFEST);
    let (_, mut status) = translate_with_status(&objects, 0);
    assert_eq!(status["edge"]["listeners"][0]["attachedRoutes"], 2);
    let foreign_entry = json!({ "controllerName": "example.org/other" });
    let parents = json!({ "parents": [status["split"]["parents"][0], foreign_entry] });
    Arc::make_mut(&mut objects.tcp_routes[0]).object.status = parents;
    Arc::make_mut(&mut objects.gateways[0]).object.status = status.remove("edge").unwrap();
    let (_, status) = translate_with_status(&objects, 1);
    assert_eq!(
        Vec::from_iter(status.keys()),
        ["both", "dns", "naru", "standby"]
    );

    objects.gateways.clear();
    assert_eq!(
        translate_with_status(&objects, 2).1["split"],
        json!({ "parents": [foreign_entry] })
    );
}

#[test]
fn incremental_listener_updates_match_a_full_translation() {
    for beside_kube_proxy in [false, true] {
        let options = TranslateOptions {
            coexists_with_kube_proxy: beside_kube_proxy,
            ..TranslateOptions::default()
        };
        let (mut objects, mut cache) = (parse_objects(VALID_MANIFEST), TranslationCache::default());
        translate(&objects, &options, &mut cache).unwrap();
        let edited =
            parse_edited_manifest("[10.244.1.3]", "[10.244.1.3], conditions: {ready: false}");
        let changes = Changes {
            services: ChangedObjects {
                removed: Vec::new(),
                added: Vec::new(),
            },
            slices: ChangedObjects {
                removed: std::mem::replace(&mut objects.slices, edited.slices.clone()),
                added: edited.slices,
            },
            nodes: None,
            gateway_objects: None,
        };
        let incremental = cache
            .translate_changes(changes, &options)
            .expect("incremental translation");
        assert_eq!(tcp_listener_weights(&incremental), "[3, 1]");
        assert_eq!(
            Ok(incremental),
            translate(&objects, &options, &mut TranslationCache::default())
        );
        objects.slices = parse_edited_manifest("10.244.1.3", "127.0.0.1").slices;
        assert!(translate(&objects, &options, &mut cache).is_err());
    }
}

#[test]
fn a_route_follows_the_deletion_and_the_creation_of_its_service() {
    let (options, mut cache) = (TranslateOptions::default(), TranslationCache::default());
    let complete = parse_objects(VALID_MANIFEST);
    let mut without_services = complete.clone();
    without_services.services.clear();
    let mut store = ObjectStore::new(options.clone());
    for objects in [complete.clone(), without_services, complete] {
        store.replace_all(&objects, &|_| false);
        assert_eq!(
            store.translate(&mut cache),
            translate(&objects, &options, &mut TranslationCache::default())
        );
    }
}
