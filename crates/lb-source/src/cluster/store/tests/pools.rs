//! Tests conflicts between address pools, both at run time and after a restart.

use super::*;

/// Returns a store with one LoadBalancer Service for each `(name, pool, allocated IP)`.
pub(super) fn store_with_allocations(services: &[(&str, &str, &str)]) -> ObjectStore {
    let mut store = synced_store(TranslateOptions {
        allocate_only_from_pools: true,
        ..TranslateOptions::default()
    });
    for (name, pool, ip) in services {
        store.services.apply_event(apply_event(json!({
            "metadata": {
                "name": name,
                "namespace": "default",
                "annotations": {"metallb.io/ip-allocated-from-pool": pool},
            },
            "spec": {"type": "LoadBalancer", "clusterIP": "10.96.0.10", "ports": [{"port": 80}]},
            "status": {"loadBalancer": {"ingress": [{"ip": ip}]}},
        })));
    }
    store
}

/// Returns the address ranges of the named pool in the desired state.
pub(super) fn pool_ranges(store: &mut ObjectStore, name: &str) -> Vec<String> {
    let pools = translate_store(store).desired.pools;
    let pool = pools.get(name).into_iter();
    pool.flat_map(|pool| pool.ranges.iter().map(ToString::to_string))
        .collect()
}

#[test]
fn a_pool_edit_that_causes_an_overlap_is_still_rejected_after_a_restart() {
    let a = |range, edited| apply_event(with_timestamps(pool_json("a", range), 2024, edited));
    let b = || {
        apply_event(with_timestamps(
            pool_json("b", "192.0.2.14-192.0.2.16"),
            2025,
            2025,
        ))
    };
    let services = [("one", "a", "192.0.2.11"), ("web", "b", "192.0.2.16")];
    let mut running = store_with_allocations(&services);
    running.pools.apply_event(a("192.0.2.11-192.0.2.12", 2024));
    running.pools.apply_event(b());
    translate_store(&mut running);
    running.pools.apply_event(a("192.0.2.11-192.0.2.14", 2026));
    assert_eq!(pool_ranges(&mut running, "a"), ["192.0.2.11-192.0.2.12"]);

    let mut restarted = store_with_allocations(&services);
    restarted
        .pools
        .apply_event(a("192.0.2.11-192.0.2.14", 2026));
    restarted.pools.apply_event(b());
    for store in [&mut running, &mut restarted] {
        assert_eq!(pool_ranges(store, "b"), ["192.0.2.14-192.0.2.16"]);
        let warnings = translate_store(store).warnings;
        let rejection = warnings
            .iter()
            .find(|warning| warning.object_rejected)
            .expect("a warning");
        assert!(rejection.object_name.ends_with("/a"), "{rejection}");
        assert!(rejection.message.contains("/b"), "{rejection}");
    }
    // After a restart the last valid version is unknown, so the pool shrinks to its allocated
    // addresses.
    assert_eq!(pool_ranges(&mut restarted, "a"), ["192.0.2.11-192.0.2.11"]);
}

#[test]
fn the_newer_object_loses_a_conflict_between_a_pool_and_the_metallb_config_map() {
    let web = [("web", "lan", "192.0.2.12")];
    let map = || {
        config_map_event(with_timestamps(
            config_map("192.0.2.11-192.0.2.13"),
            2024,
            2024,
        ))
    };
    let pool_event = |name, year| {
        apply_event(with_timestamps(
            pool_json(name, "192.0.2.13-192.0.2.19"),
            year,
            year,
        ))
    };
    // The pool has the same name as the ConfigMap's pool, or overlaps its addresses.
    for name in ["lan", "over"] {
        let mut running = store_with_allocations(&web);
        running.legacy_metallb_configs.apply_event(map());
        translate_store(&mut running);
        running.pools.apply_event(pool_event(name, 2025));
        let mut restarted = store_with_allocations(&web);
        restarted.pools.apply_event(pool_event(name, 2025));
        restarted.legacy_metallb_configs.apply_event(map());
        for store in [&mut running, &mut restarted] {
            assert_eq!(
                pool_ranges(store, "lan"),
                ["192.0.2.11-192.0.2.13"],
                "{name}"
            );
        }
        // The pool takes effect once the ConfigMap is deleted, as after a migration to CRDs.
        running
            .legacy_metallb_configs
            .apply_event(with_event_type(map(), Event::Delete));
        assert_eq!(pool_ranges(&mut running, name), ["192.0.2.13-192.0.2.19"]);
    }
    // The ConfigMap loses if it was modified more recently than the pool.
    let mut restarted = store_with_allocations(&web);
    restarted.pools.apply_event(pool_event("over", 2020));
    restarted.legacy_metallb_configs.apply_event(map());
    assert_eq!(
        pool_ranges(&mut restarted, "over"),
        ["192.0.2.13-192.0.2.19"]
    );
    assert_eq!(
        pool_ranges(&mut restarted, "lan"),
        ["192.0.2.12-192.0.2.12"]
    );
}

#[test]
fn a_rejected_pool_keeps_the_addresses_of_gateways_unless_another_pool_has_them() {
    let in_use = json!({ "assignedIPv4": 2 });
    for (range, status, expected) in [
        (
            "192.0.2.11-192.0.2.30",
            &Value::Null,
            &["192.0.2.12-192.0.2.12"][..],
        ),
        ("192.0.2.11-192.0.2.3O", &in_use, &["192.0.2.12-192.0.2.12"]),
        // A new pool has given no Gateway its address.
        ("192.0.2.29-192.0.2.30", &Value::Null, &[]),
    ] {
        let mut store = store_with_allocations(&[]);
        for (name, controller, ip) in [
            ("edge", "naru.dev/naru", "192.0.2.12"),
            ("of-b", "naru.dev/naru", "192.0.2.30"),
            ("foreign", "other", "192.0.2.13"),
        ] {
            let class =
                json!({ "metadata": { "name": name }, "spec": { "controllerName": controller } });
            store.gateway_classes.apply_event(apply_event(class));
            store.gateways.apply_event(apply_event(json!({
                "metadata": { "namespace": "default", "name": name },
                "spec": { "gatewayClassName": name, "listeners": [] },
                "status": { "addresses": [{ "value": ip }] },
            })));
        }
        let mut edited = with_timestamps(pool_json("a", range), 2024, 2026);
        edited["status"] = status.clone();
        store.pools.apply_event(apply_event(edited));
        let other = with_timestamps(pool_json("b", "192.0.2.30/31"), 2025, 2025);
        store.pools.apply_event(apply_event(other));
        assert_eq!(pool_ranges(&mut store, "a"), expected, "{range}");
        assert_eq!(pool_ranges(&mut store, "b"), ["192.0.2.30-192.0.2.31"]);
    }
}
