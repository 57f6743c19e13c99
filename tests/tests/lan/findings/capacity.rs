//! Findings about maps that have no room for the configuration.

use std::net::Ipv4Addr;

use aya::maps::{HashMap, Map, MapData};
use lb_common::{
    Frontend, FrontendMapValue, Port, affinity_link::MAX_LINKED_PORTS, config::MAX_AFFINITY_LINKS,
};
use lb_datapath::maps_dir;
use naru_lab::ServiceSpec;
use serde_json::{Value, json};

use super::is_served;
use crate::support::{
    finding_queries::{wait_for_finding, wait_for_own_finding, wait_until_cleared},
    scene::{self, Scene, VIP, assert_contains_all, string_field, wait_until},
};

#[test]
fn a_failed_write_of_the_maps_is_named_and_repeated_until_it_succeeds() {
    let scene = Scene::with_topology(scene::topology_with_pods(1), &[]);
    let pin = MapData::from_pin(maps_dir(scene.agent.pin_dir()).join("FRONTENDS"));
    let mut frontends: HashMap<_, Frontend, FrontendMapValue> =
        Map::HashMap(pin.unwrap()).try_into().unwrap();
    // The agent does not know of these entries, so it does not grow the map.
    let fillers = (0..=u16::MAX)
        .map(|port| Frontend::new(Ipv4Addr::new(198, 18, 0, 1).into(), Port::new(port), 6));
    let try_insert = |filler: &Frontend| {
        let value = FrontendMapValue::new(0, false);
        frontends.insert(filler, &value, 0).is_ok()
    };
    let fillers: Vec<_> = fillers.take_while(try_insert).collect();

    let added = ServiceSpec::new("added", Ipv4Addr::new(192, 168, 56, 12), 80, 3000);
    scene
        .manifests
        .write_endpoints(&added, scene.pods())
        .unwrap();
    scene.manifests.write_service(&added).unwrap();
    let finding = wait_for_own_finding(&scene.agent, "reconcile-failed", "warning", "maps");
    assert_contains_all(string_field(&finding, "cause"), &["FRONTENDS"]);
    wait_until("the older Service is served", || is_served(&scene.lab, VIP));

    for filler in fillers {
        frontends.remove(&filler).unwrap();
    }
    wait_until_cleared(&scene.agent, "reconcile-failed");
    wait_until("the added Service is served", || {
        is_served(&scene.lab, added.address)
    });
}

/// Writes a Service whose session affinity spans its ports, so that each of its `pod_count` pods needs
/// [`MAX_LINKED_PORTS`] entries in `AFFINITY_LINKS`.
fn write_sticky_service(scene: &Scene, pod_count: usize) {
    let ports =
        (1..=MAX_LINKED_PORTS).map(|port| json!({"name": format!("p{port}"), "port": port}));
    let ports: Value = ports.collect();
    let service = json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"name": "sticky", "annotations": {"naru.dev/affinity-scope": "service"}},
        "spec": {"ports": ports, "externalIPs": ["203.0.113.7"], "sessionAffinity": "ClientIP"},
    });
    let endpoints = (0..pod_count).map(
        |number| json!({"addresses": [format!("10.245.{}.{}", number / 200, number % 200 + 1)]}),
    );
    let slice = json!({
        "apiVersion": "discovery.k8s.io/v1",
        "kind": "EndpointSlice",
        "metadata": {"name": "sticky", "labels": {"kubernetes.io/service-name": "sticky"}},
        "addressType": "IPv4",
        "ports": ports,
        "endpoints": endpoints.collect::<Value>(),
    });
    let objects = format!("{service}\n---\n{slice}\n");
    scene.manifests.write_file("sticky.yaml", &objects).unwrap();
}

#[test]
fn a_service_that_overfills_a_map_is_named_until_it_has_fewer_pods() {
    let scene = Scene::with_apps(&[], 0, "", &[]);
    let route = "route add 10.245.0.0/16 via 192.168.56.102";
    scene.node().run_ip_batch(route).unwrap();
    write_sticky_service(&scene, MAX_AFFINITY_LINKS / MAX_LINKED_PORTS + 1);
    // A debug build compiles this Service for longer than `naru status` waits.
    wait_until("the agent has compiled the Service", || {
        scene.agent.read_log().contains("[maps-full]")
    });
    let finding = wait_for_finding(&scene.agent, "maps-full", "trouble");
    assert_contains_all(string_field(&finding, "subject"), &["default/sticky:"]);
    write_sticky_service(&scene, 1);
    wait_until_cleared(&scene.agent, "maps-full");
}
