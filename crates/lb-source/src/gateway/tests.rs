//! From manifests to endpoints and status.

use k8s_openapi::{apimachinery::pkg::apis::meta::v1::Time, jiff::Timestamp};
use serde_json::{Value, json};

use super::{plan::items, *};
use crate::{
    Loaded,
    cases::cases,
    kubernetes::{Known, Objects, Terms, translate},
    manifest::read_text,
};

const VALID: &str = include_str!("../../../../lb-userspace/tests/golden/gateway/all.yaml");

fn objects(text: &str) -> Objects {
    let (mut objects, mut findings) = Default::default();
    read_text("all.yaml", text, &mut objects, &mut findings);
    assert_eq!(findings, Findings::default());
    objects
}

fn edited(from: &str, to: &str) -> Objects {
    assert!(VALID.contains(from), "{from}");
    objects(&VALID.replacen(from, to, 1))
}

/// What is served, and the status to write at this second, by the object's name.
fn run(objects: &Objects, second: i64) -> (Loaded, BTreeMap<String, Value>) {
    let mut known = Known::default();
    let loaded = translate(objects.clone(), &Terms::default(), &mut known).unwrap();
    let assigned = Assigned {
        addresses: [[192, 168, 56, 11].into()].into(),
        refusal: None,
    };
    let now = Time(Timestamp::from_second(second).unwrap());
    let patches = known
        .gateways
        .patches(&|_| assigned.clone(), &now)
        .into_iter();
    (
        loaded,
        patches
            .map(|it| (it.name, it.patch["status"].clone()))
            .collect(),
    )
}

/// The weights of the TCP listener's endpoints.
fn weights(loaded: &Loaded) -> String {
    let mut services = loaded.desired.services.iter();
    let found = services.find(|it| it.0.0 == "default/gateway/edge:tcp");
    found.map_or("not served".to_owned(), |(_, it)| {
        format!(
            "{:?}",
            Vec::from_iter(it.endpoints.values().map(|it| it.weight))
        )
    })
}

#[test]
fn an_edit_shows_in_the_status_and_in_the_endpoints() {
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
    for [from, to, place, condition, expected] in cases(table) {
        let (loaded, status) = run(&edited(from, to), 0);
        let status = json!(status);
        let all = status.pointer(&format!("/{place}/conditions")).expect(to);
        let shown = |it: &Value| format!("{} {} {}", it["type"], it["status"], it["reason"]);
        assert!(
            items(all).any(|it| shown(it).replace('"', "") == condition),
            "{to}: {all:#}"
        );
        assert_eq!(weights(&loaded), expected, "{to}");
        assert_eq!(loaded.problems().count(), 0, "{to}");
    }
}

#[test]
fn the_gateways_of_other_controllers_are_left_alone() {
    let (loaded, status) = run(&edited("naru.dev/naru", "example.org/other"), 0);
    assert!(loaded.desired.balancers.is_empty());
    assert_eq!((loaded.notes, status), Default::default());
}

#[test]
fn a_status_is_written_once_and_keeps_the_entries_of_others() {
    let mut objects = objects(VALID);
    let (_, mut status) = run(&objects, 0);
    assert_eq!(status["edge"]["listeners"][0]["attachedRoutes"], 2);
    let theirs = json!({ "controllerName": "example.org/other" });
    let parents = json!({ "parents": [status["split"]["parents"][0], theirs] });
    Arc::make_mut(&mut objects.tcp_routes[0]).object.status = parents;
    Arc::make_mut(&mut objects.gateways[0]).object.status = status.remove("edge").unwrap();
    let (_, status) = run(&objects, 1);
    assert_eq!(
        Vec::from_iter(status.keys()),
        ["both", "dns", "naru", "standby"]
    );

    objects.gateways.clear();
    assert_eq!(run(&objects, 2).1["split"], json!({ "parents": [theirs] }));
}

#[test]
fn changed_slices_give_the_same_as_a_fresh_start() {
    for beside_kube_proxy in [false, true] {
        let terms = Terms {
            beside_kube_proxy,
            ..Terms::default()
        };
        let (mut objects, mut known) = (objects(VALID), Known::default());
        translate(objects.clone(), &terms, &mut known).unwrap();
        objects.slices = edited("[10.244.1.3]", "[10.244.1.3], conditions: {ready: false}").slices;
        let again = known.again(&objects, &terms).expect("the short way");
        assert_eq!(weights(&again), "[3, 1]");
        assert_eq!(
            Ok(again),
            translate(objects.clone(), &terms, &mut Known::default())
        );
        objects.slices = edited("10.244.1.3", "127.0.0.1").slices;
        assert!(translate(objects, &terms, &mut known).is_err());
    }
}
