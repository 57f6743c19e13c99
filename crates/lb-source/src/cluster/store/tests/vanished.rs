//! Tests the objects that are deleted together with their definition.

use super::{
    pools::{pool_ranges, store_with_allocations},
    *,
};
use crate::object::ObjectKey;

const RANGE: &str = "192.0.2.11-192.0.2.19";

fn advertisement_json(name: &str) -> Value {
    json!({
        "apiVersion": "metallb.io/v1beta1",
        "kind": "L2Advertisement",
        "metadata": {"name": name, "namespace": "metallb-system"},
    })
}

fn build_store() -> ObjectStore {
    store_with_allocations(&[("web", "lan", "192.0.2.11")])
}

/// Returns a store whose pool `lan` and its advertisement have vanished. The watch has seen only the pool's deletion.
fn build_store_after_deletion() -> ObjectStore {
    let mut store = build_store();
    store
        .pools
        .apply_event(apply_event(pool_json("lan", RANGE)));
    (store.l2_advertisements).apply_event(apply_event(advertisement_json("lan")));
    let before = translate_store(&mut store).desired;
    assert!(store.pools.mark_vanished(ObjectKey {
        namespace: "metallb-system".to_owned(),
        name: "lan".to_owned(),
    }));
    assert!(!store.pools.apply_event(list_error(404)));
    assert!(store.l2_advertisements.apply_event(list_error(404)));
    assert_eq!(translate_store(&mut store).desired, before);
    store
}

/// Returns the definitions that the warnings with a remedy name.
fn list_reported_definitions(store: &mut ObjectStore) -> Vec<String> {
    let mut warnings = translate_store(store).warnings;
    warnings.retain(|warning| !warning.remedy.is_empty());
    assert!(
        warnings
            .iter()
            .all(ConfigWarning::concerns_deleted_definition),
        "{warnings:?}"
    );
    let names = warnings
        .iter()
        .filter_map(|warning| warning.object_name.split([' ', '.']).nth(1));
    names.map(str::to_owned).collect()
}

#[test]
fn vanished_objects_outlast_new_definitions_and_a_restart_until_they_are_created_again() {
    let state_dir = tempfile::tempdir().unwrap();
    let mut running = build_store_after_deletion();
    running.pools.apply_event(Ok(Event::Init));
    running.pools.apply_event(Ok(Event::InitDone));
    let desired = translate_store(&mut running).desired;
    SavedClusterObjects::new(state_dir.path()).save_from(&running);
    let mut restarted = build_store();
    SavedClusterObjects::new(state_dir.path()).restore_into(&mut restarted);
    assert_eq!(translate_store(&mut restarted).desired, desired);

    for store in [&mut running, &mut restarted] {
        assert_eq!(pool_ranges(store, "lan"), [RANGE]);
        assert_eq!(
            list_reported_definitions(store),
            ["ipaddresspools", "l2advertisements"]
        );
        assert!(store.list_needless_objects().is_empty());
        let pool = || apply_event(pool_json("lan", RANGE));
        store.pools.apply_event(pool());
        assert_eq!(list_reported_definitions(store), ["l2advertisements"]);
        assert!(store.list_needless_objects().is_empty());
        let mut elsewhere = advertisement_json("lan");
        elsewhere["metadata"]["namespace"] = json!("naru-system");
        store.l2_advertisements.apply_event(apply_event(elsewhere));
        assert!(list_reported_definitions(store).is_empty());
        store
            .pools
            .apply_event(with_event_type(pool(), Event::Delete));
        assert!(pool_ranges(store, "lan").is_empty());
    }
}

#[test]
fn only_a_pool_with_its_addresses_replaces_a_vanished_one_and_then_the_advertisement_is_needless() {
    let mut store = build_store_after_deletion();
    store
        .pools
        .apply_event(apply_event(pool_json("other", "192.0.2.40/30")));
    (store.l2_advertisements).apply_event(apply_event(advertisement_json("other")));
    assert_eq!(pool_ranges(&mut store, "lan"), [RANGE]);
    assert!(store.list_needless_objects().is_empty());

    store
        .pools
        .apply_event(apply_event(pool_json("naru", "192.0.2.8/29")));
    assert_eq!(pool_ranges(&mut store, "naru"), ["192.0.2.8-192.0.2.15"]);
    assert_eq!(list_reported_definitions(&mut store), ["l2advertisements"]);
    store.forget_vanished_objects(&store.list_needless_objects());
    assert!(list_reported_definitions(&mut store).is_empty());
}

#[test]
fn vanished_objects_are_needless_once_no_address_is_in_use() {
    let mut store = build_store_after_deletion();
    store.services.apply_event(Ok(Event::Init));
    store.services.apply_event(Ok(Event::InitDone));
    for expected in [&["l2advertisements"][..], &[]] {
        store.forget_vanished_objects(&store.list_needless_objects());
        assert_eq!(list_reported_definitions(&mut store), expected);
    }
}
