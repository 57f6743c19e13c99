//! Address allocation from pools, configured by MetalLB's ConfigMap or by its custom resources,
//! tested from the manifest to a pod's response.

use std::{
    fs::{self, File},
    net::Ipv4Addr,
};

use naru_lab::ServiceSpec;
use naru_tests::METALLB_CONFIG_MAP;
use serde_json::json;

use crate::support::{
    finding_queries::wait_for_own_finding,
    scene::{
        NODE, Scene, assert_contains_all, count_responses, find_row, json_rows, naru_command,
        wait_until,
    },
};

/// The pool of [`METALLB_CONFIG_MAP`] as custom resources, plus a pool that allocates only on
/// request (`autoAssign: false`).
const RESOURCES: &str = "\
apiVersion: metallb.io/v1beta1
kind: IPAddressPool
metadata: {name: nginx-ip-range, namespace: metallb-system}
spec: {addresses: [192.168.56.11-192.168.56.13]}
---
apiVersion: metallb.io/v1beta1
kind: IPAddressPool
metadata: {name: chosen, namespace: metallb-system}
spec: {addresses: [192.168.56.32/29], autoAssign: false}
---
apiVersion: metallb.io/v1beta1
kind: L2Advertisement
metadata: {name: lan, namespace: metallb-system}
";

/// Returns a Service that requests the address `192.168.56.<last_octet>`.
fn service_requesting_ip(name: &str, last_octet: u8) -> ServiceSpec {
    ServiceSpec::new(name, Ipv4Addr::new(192, 168, 56, last_octet), 80, 3000)
}

/// Returns a Service without a requested address, which is expected to be allocated
/// `192.168.56.<last_octet>`.
fn service_from_pool(name: &str, last_octet: u8) -> ServiceSpec {
    service_requesting_ip(name, last_octet).with_pool_address()
}

/// Returns the addresses that `naru pools` lists as allocated to the Service `name`.
fn allocated_addresses(scene: &Scene, name: &str) -> Vec<String> {
    let pools = scene.agent.run_cli_json(&["pools"]).unwrap_or_default();
    let pools = pools["pools"].as_array().into_iter().flatten();
    let allocations = pools.flat_map(|pool| pool["given"].as_object().unwrap());
    let matching = allocations.filter(|(_, holders)| json_rows(holders).contains(&name.into()));
    matching.map(|(ip, _)| ip.clone()).collect()
}

/// Waits until the Service is allocated its expected address, then asserts that exactly its three
/// pods respond there.
#[track_caller]
fn assert_allocated_and_served(scene: &Scene, service: &ServiceSpec) {
    let name = format!("default/{}", service.name);
    wait_until(&format!("{name} has {}", service.address), || {
        allocated_addresses(scene, &name) == [service.address.to_string()]
    });
    wait_until("the VIP is announced", || {
        scene.client().resolve_mac(service.address.into()).is_ok()
    });
    let by_pod = count_responses(&scene.lab, &service.url("/"), 9);
    let pods = scene.lab.topology().pods_of_app(&service.name);
    let expected = pods.map(|pod| (pod.name.clone(), 3)).collect();
    assert_eq!(by_pod, expected);
}

#[test]
fn custom_resource_pools_support_automatic_requested_and_shared_addresses() {
    let scene = Scene::with_apps(&["web", "api", "chooser"], 3, RESOURCES, &[]);
    let chosen = service_requesting_ip("chooser", 35);
    let (web, api) = (service_from_pool("web", 11), service_from_pool("api", 32));
    let api = api.with_annotation("metallb.io/address-pool", "chosen");
    for service in [&chosen, &web, &api] {
        scene.expose_service(service);
        assert_allocated_and_served(&scene, service);
    }
    // Requests are spread evenly, as `ab -n 1000` would show.
    let by_pod = count_responses(&scene.lab, &chosen.url("/"), 300);
    assert!(by_pod.values().all(|count| *count == 100), "{by_pod:?}");

    // Requesting a different address releases the old one.
    let moved = service_requesting_ip("chooser", 36);
    scene.expose_service(&moved);
    assert_allocated_and_served(&scene, &moved);
    wait_until("the old address is released", || {
        scene.client().resolve_mac(chosen.address.into()).is_err()
    });
    // A Service that requests the address of another keeps its own.
    scene.expose_service(&service_requesting_ip("chooser", 11));
    let reason = "192.168.56.11 is in use by default/web";
    let finding = wait_for_own_finding(
        &scene.agent,
        "request-not-met",
        "warning",
        "default/chooser",
    );
    assert_contains_all(&finding.to_string(), &[reason]);
    scene.client().get(&moved.url("/")).unwrap();
    assert_allocated_and_served(&scene, &web);
    // The request succeeds if both Services have the same sharing key and different ports.
    let share = |service: ServiceSpec| service.with_annotation("metallb.io/allow-shared-ip", "one");
    let sharing = ServiceSpec {
        port: 81,
        ..share(service_requesting_ip("chooser", 11))
    };
    scene.expose_service(&share(web.clone()));
    scene.expose_service(&sharing);
    assert_allocated_and_served(&scene, &sharing);
    assert_allocated_and_served(&scene, &web);

    let rows = [
        "nginx-ip-range  yes   lan        192.168.56.11-192.168.56.13     3       1     2",
        "chosen          no    lan        192.168.56.32-192.168.56.39     8       1     7",
        "192.168.56.11  nginx-ip-range  default/chooser, default/web",
    ];
    assert_contains_all(&scene.cli_text("pools"), &rows);
}

#[test]
fn converting_a_metallb_config_map_to_custom_resources_keeps_the_allocated_vips() {
    let scene = Scene::with_apps(&["web"], 3, METALLB_CONFIG_MAP, &[]);
    let web = service_from_pool("web", 11);
    scene.expose_service(&web);
    assert_allocated_and_served(&scene, &web);
    let file = scene.lab.dir().join("pools.yaml").display().to_string();
    let convert = |from: &str, text: &str| {
        fs::write(&file, text).unwrap();
        let mut command = naru_command(&scene.lab, NODE, &["convert", from]);
        let output = command.stdin(File::open(&file).unwrap()).output().unwrap();
        let text = |bytes| String::from_utf8(bytes).unwrap();
        (
            output.status.code(),
            text(output.stdout),
            text(output.stderr),
        )
    };
    let (code, yaml, stderr) = convert("-", METALLB_CONFIG_MAP);
    assert_eq!(code, Some(0), "{stderr}");
    assert_contains_all(&yaml, &["kind: IPAddressPool"]);
    scene.manifests.write_file("pools.yaml", &yaml).unwrap();
    wait_until("the pool uses the converted L2Advertisement", || {
        let pools = scene.cli_json("pools");
        let pool = find_row(&pools["pools"], "name", "nginx-ip-range");
        pool["advertisements"] == json!(["l2advertisement1"])
    });
    assert_allocated_and_served(&scene, &web);

    let (code, yaml, stderr) = convert(&file, &METALLB_CONFIG_MAP.replace("56.13", "56.1"));
    assert_eq!((code, &*yaml), (Some(1), ""));
    assert_contains_all(&stderr, &["pools.yaml:9: ", "ends before it begins"]);
}
