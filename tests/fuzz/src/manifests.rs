//! Checks manifest parsing, address allocation and compilation into map contents on arbitrary text.

use std::collections::BTreeMap;

use lb_common::config::DEFAULT_SNAT_PORTS;
use lb_compile::{
    compile,
    image::{LiveMapState, MapImage},
    render::MapImageDisplay,
};
use lb_ipam::{AllocationLedger, AllocatorIdentity};
use lb_model::{DesiredState, DeviceFacts, NodeFacts, Snat};
use lb_source::manifest;

/// Parses `bytes` as a manifest, allocates addresses and compiles the result. Ignores input that is
/// not UTF-8.
pub fn check_manifest(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else {
        return;
    };
    match manifest::parse("fuzz.yaml", text) {
        Ok(loaded) => check_compile(&allocate_and_check_stable(&loaded.desired)),
        Err(rejected) => assert!(!rejected.problems.is_empty()),
    }
}

/// Allocates addresses, and asserts that a second allocation with the resulting ledger changes
/// nothing.
fn allocate_and_check_stable(desired: &DesiredState) -> DesiredState {
    let first = lb_ipam::assign_pool_addresses(
        desired,
        &AllocationLedger::default(),
        AllocatorIdentity::Standalone,
    );
    let second =
        lb_ipam::assign_pool_addresses(desired, &first.ledger, AllocatorIdentity::Standalone);
    assert_eq!(first.addresses, second.addresses);
    assert_eq!(first.ledger, second.ledger);
    first.desired_state_with_addresses
}

/// Asserts that `compile` is deterministic, and that recompiling keeps all indices that are in use.
pub(crate) fn check_compile(desired: &DesiredState) {
    let node = test_node_facts();
    let image = compile(desired, &node, &LiveMapState::default());
    assert_eq!(image, compile(desired, &node, &LiveMapState::default()));
    let Ok(image) = image else { return };
    assert_eq!(
        compile(desired, &node, &LiveMapState::from_image(&image)),
        Ok(image.clone())
    );
    assert_no_dangling_references(&image);
    // Rendering the image must not panic.
    let _ = MapImageDisplay(&image).to_string();
}

/// Asserts that every slot table belongs to a service, and that every backend and service
/// referenced in the map image exists.
fn assert_no_dangling_references(image: &MapImage) {
    for (offset, slots) in &image.lookup_slots_by_table_offset {
        assert!(
            image
                .lookup_table_by_service
                .values()
                .any(|table| table.first_slot_index() == *offset)
        );
        for slot in slots.iter() {
            let id = slot.current_backend();
            let backend = image.backends.get(&id.index());
            assert!(
                backend.is_some_and(|backend| backend.exists_with_id(id)),
                "{id:?}"
            );
        }
    }
    for entry in image.frontends.values() {
        assert!(
            image
                .lookup_table_by_service
                .contains_key(&entry.service_index())
        );
    }
}

fn test_node_facts() -> NodeFacts {
    let shared_snat = |addr| Snat::on_host_address(addr, DEFAULT_SNAT_PORTS);
    let uplink = DeviceFacts {
        name: "eth0".into(),
        mac: [0x02, 0, 0, 0, 0, 0x65],
        snat_v4: Some(shared_snat([192, 168, 56, 10].into())),
        snat_v6: Some(shared_snat([0xfd00, 0x56, 0, 0, 0, 0, 0, 0x10].into())),
        has_native_xdp: true,
        ..DeviceFacts::default()
    };
    NodeFacts {
        node_name: "nuc01".into(),
        host_addresses: [[192, 168, 56, 10].into(), [10, 244, 1, 1].into()].into(),
        node_port_addresses: [[192, 168, 56, 10].into()].into(),
        devices: BTreeMap::from([(2, uplink)]),
        ..NodeFacts::default()
    }
}
