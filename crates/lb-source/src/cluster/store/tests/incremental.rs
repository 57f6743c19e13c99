//! Compares the translation of single watch events with that of all objects.

use proptest::{prelude::*, test_runner::RngSeed};

use super::*;

#[derive(Clone, Copy, Debug)]
enum Change {
    /// Applies the Service `name`. Services with the same `address` conflict, and `form` selects its kind
    /// or its mistake.
    PutService {
        name: u8,
        address: u8,
        form: u8,
    },
    DeleteService(u8),
    PutSlice {
        service: u8,
        pod: u8,
    },
    DeleteSlice(u8),
    /// The Node gets an address that may be an external IP, or none for 0.
    PutNode(u8),
    /// The route of a Gateway leads to this Service.
    PutRoute(u8),
    DeleteRoute,
}

const LOAD_BALANCER: u8 = 0;
const MISTYPED: u8 = 1;
const WITH_EXTERNAL_IP: u8 = 8;

fn build_service(name: u8, address: u8, form: u8) -> WatchResult<Service> {
    let mut service = json!({
        "metadata": {"name": format!("web{name}"), "namespace": "default"},
        "spec": {
            "type": "LoadBalancer",
            "clusterIP": format!("10.96.0.{address}"),
            "ports": [{"port": 80, "nodePort": 30_000 + u16::from(address)}],
        },
    });
    match form {
        MISTYPED => service["metadata"]["annotations"] = json!({"naru.dev/algorithm": "maglef"}),
        2 => service["metadata"]["annotations"] = json!({"naru.dev/maglev-slots": "251"}),
        3 => service["metadata"]["annotations"] = json!({"naru.dev/weights": "10.244.1.1=2"}),
        4 => service["spec"]["externalIPs"] = json!(["10.96.0.1"]),
        5 => service["spec"]["loadBalancerClass"] = json!("other"),
        WITH_EXTERNAL_IP => {
            service["spec"]["externalIPs"] = json!([format!("198.51.100.{}", address % 3)]);
        }
        9 => {
            service["spec"]["externalIPs"] = json!(["198.51.100.1"]);
            service["spec"]["ports"][0]["port"] = json!(30_001);
        }
        6 | 7 => service["spec"]["type"] = json!("NodePort"),
        _ => {}
    }
    service["status"] =
        json!({"loadBalancer": {"ingress": [{"ip": format!("192.0.2.{address}")}]}});
    apply_event(service)
}

fn build_node(address: u8) -> WatchResult<Node> {
    let entry = json!({"type": "InternalIP", "address": format!("198.51.100.{address}")});
    let addresses = Vec::from_iter((address != 0).then_some(entry));
    apply_event(json!({"metadata": {"name": "nuc01"}, "status": {"addresses": addresses}}))
}

fn build_route(service: u8) -> WatchResult<TcpRoute> {
    let backend = json!({"name": format!("web{service}"), "port": 80});
    apply_event(json!({
        "metadata": {"name": "web", "namespace": "default"},
        "spec": {"parentRefs": [{"name": "edge"}], "rules": [{"backendRefs": [backend]}]},
    }))
}

fn apply_change(store: &mut ObjectStore, change: Change) {
    let build_slice =
        |service, pod| slice_event(&format!("web{service}"), &format!("10.244.1.{pod}"));
    let (services, slices) = (&mut store.services, &mut store.endpoint_slices);
    match change {
        Change::PutService {
            name,
            address,
            form,
        } => services.apply_event(build_service(name, address, form)),
        Change::DeleteService(name) => services.apply_event(with_event_type(
            build_service(name, 1, LOAD_BALANCER),
            Event::Delete,
        )),
        Change::PutSlice { service, pod } => slices.apply_event(build_slice(service, pod)),
        Change::PutNode(address) => store.nodes.apply_event(build_node(address)),
        Change::PutRoute(service) => store.tcp_routes.apply_event(build_route(service)),
        Change::DeleteRoute => {
            (store.tcp_routes).apply_event(with_event_type(build_route(0), Event::Delete))
        }
        Change::DeleteSlice(service) => {
            slices.apply_event(with_event_type(build_slice(service, 1), Event::Delete))
        }
    };
}

fn create_store_with_pool() -> (ObjectStore, TranslationCache) {
    let (mut store, mut cache) = (empty_store(), TranslationCache::default());
    store
        .pools
        .apply_event(apply_event(pool_json("lan", "192.0.2.0/24")));
    store.gateway_classes.apply_event(apply_event(
        json!({"metadata": {"name": "naru"}, "spec": {"controllerName": "naru.dev/naru"}}),
    ));
    store.gateways.apply_event(apply_event(json!({
        "metadata": {"name": "edge", "namespace": "default"},
        "spec": {"gatewayClassName": "naru", "listeners": [{"name": "web", "protocol": "TCP", "port": 80}]},
    })));
    store.translate(&mut cache).unwrap();
    (store, cache)
}

fn arbitrary_bursts() -> impl Strategy<Value = Vec<Vec<Change>>> {
    let change = prop_oneof![
        4 => (0_u8..4, 1_u8..8, 0_u8..12).prop_map(|(name, address, form)| Change::PutService { name, address, form }),
        2 => (0_u8..4).prop_map(Change::DeleteService),
        3 => (0_u8..4, 1_u8..3).prop_map(|(service, pod)| Change::PutSlice { service, pod }),
        1 => (0_u8..4).prop_map(Change::DeleteSlice),
        1 => (0_u8..3).prop_map(Change::PutNode),
        1 => (0_u8..4).prop_map(Change::PutRoute),
        1 => Just(Change::DeleteRoute),
    ];
    prop::collection::vec(prop::collection::vec(change, 1..4), 1..12)
}

/// Removes the text of conflicts. If three Services want one frontend, even two full translations in a row
/// can name different rivals.
fn omit_rivals(mut loaded: LoadedSource) -> LoadedSource {
    for warning in &mut loaded.warnings {
        if warning.message.contains("already taken by") {
            warning.message.clear();
        }
    }
    loaded.warnings.sort();
    loaded.warnings.dedup();
    loaded
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]
    #[test]
    fn single_events_give_the_same_result_as_a_new_list(bursts in arbitrary_bursts()) {
        let (mut store, mut cache) = create_store_with_pool();
        let (mut reference, mut reference_cache) = create_store_with_pool();
        for burst in bursts {
            for change in burst {
                apply_change(&mut store, change);
                apply_change(&mut reference, change);
            }
            // A new version of the pool requires a full translation.
            reference.pools.apply_event(apply_event(pool_json("lan", "192.0.2.0/24")));
            let (loaded, expected) = (store.translate(&mut cache), reference.translate(&mut reference_cache));
            prop_assert_eq!(loaded.map(omit_rivals), expected.map(omit_rivals));
        }
    }
}

#[test]
fn no_step_in_the_life_of_a_service_needs_a_full_translation_even_beside_a_mistyped_one() {
    let put_service = |name, address, form| Change::PutService {
        name,
        address,
        form,
    };
    let (mut store, mut cache) = create_store_with_pool();
    apply_change(&mut store, put_service(0, 1, MISTYPED));
    store.translate(&mut cache).unwrap();
    for change in [
        put_service(1, 2, LOAD_BALANCER),
        Change::PutSlice { service: 1, pod: 1 },
        Change::PutRoute(1),
        put_service(1, 3, WITH_EXTERNAL_IP),
        Change::PutNode(2),
        Change::DeleteService(1),
        Change::DeleteSlice(1),
        Change::DeleteRoute,
    ] {
        apply_change(&mut store, change);
        let (loaded, validation) = store
            .translate_incrementally(&mut cache)
            .unwrap_or_else(|| panic!("{change:?}"));
        store.record_validation(loaded, validation).unwrap();
    }
}
