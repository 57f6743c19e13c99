//! Tests of nodes that lack entries for admitted services.

use lb_common::config::{MAX_SERVICES, MAX_SLOTS};
use lb_model::NodePort;

use super::{super::shortage::max_local_backends, *};
use crate::image::MapLimits;

fn compile_services(services: &[Service], node_facts: &NodeFacts, live: &LiveMapState) -> MapImage {
    compile(&desired_from_list(services), node_facts, live).expect("a shortage is not an error")
}

fn table_lens(image: &MapImage) -> Vec<u32> {
    image
        .lookup_table_by_service
        .values()
        .map(|table| table.len())
        .collect()
}

fn shortage_of(shortage: MapEntryShortage, service: u8) -> image::MapEntryShortages {
    [(shortage, service_name(service))].into()
}

fn with_pods(count: u32, node: Option<&str>, service: Service) -> Service {
    let endpoint = Endpoint {
        node: node.map(str::to_owned),
        ..Endpoint::default()
    };
    let addr = |n: u32| SocketAddr::from(((0x0b00_0000 + n).to_be_bytes(), 80));
    let endpoints = (0..count).map(|n| (addr(n), endpoint.clone())).collect();
    Service {
        endpoints,
        ..service
    }
}

#[test]
fn a_table_keeps_its_range_or_shrinks_until_slots_become_free() {
    let node_facts = NodeFacts::default();
    let maglev = |maglev_slots| Service {
        algorithm: Algorithm::Maglev,
        maglev_slots,
        ..simple_service(1)
    };
    let before = [maglev(1_021), with_pods(2, None, simple_service(2))];
    let image = compile_services(&before, &node_facts, &LiveMapState::default());
    let mut live = LiveMapState::from_image(&image);
    live.recently_freed_slot_ranges
        .insert(1_023, MAX_SLOTS as u32 - 1_023);

    let grown = [
        maglev(4_093),
        with_pods(3, None, simple_service(2)),
        simple_service(3),
    ];
    let image = compile_services(&grown, &node_facts, &live);
    assert_eq!(table_lens(&image), [1_021, 2, 0]);
    let kinds: Vec<_> = image
        .map_entry_shortages
        .iter()
        .map(|(shortage, _)| *shortage)
        .collect();
    assert_eq!(
        kinds,
        [
            MapEntryShortage::TableSize,
            MapEntryShortage::TableSize,
            MapEntryShortage::Slots
        ]
    );

    let mut live = LiveMapState::default();
    live.recently_freed_slot_ranges
        .insert(300, MAX_SLOTS as u32 - 300);
    let image = compile_services(&grown, &node_facts, &live);
    assert_eq!(table_lens(&image), [251, 3, 1]);

    let image = compile_services(&grown, &node_facts, &LiveMapState::from_image(&image));
    assert_eq!(
        (table_lens(&image), image.map_entry_shortages.len()),
        (vec![4_093, 3, 1], 0)
    );
}

#[test]
fn small_services_get_the_last_backend_indices() {
    let live = LiveMapState {
        recently_freed_backend_indices: (11..MAX_BACKENDS as u32).collect(),
        ..LiveMapState::default()
    };
    let services = [with_pods(100, None, simple_service(1)), simple_service(2)];
    let image = compile_services(&services, &NodeFacts::default(), &live);
    assert_eq!(table_lens(&image), [9, 1]);
    assert_eq!(
        image.map_entry_shortages,
        shortage_of(MapEntryShortage::Backends, 0)
    );
}

#[test]
fn a_service_without_a_free_index_is_left_out() {
    let live = LiveMapState {
        recently_freed_service_indices: (1..MAX_SERVICES as u32).collect(),
        ..LiveMapState::default()
    };
    let image = compile_services(
        &[simple_service(1), simple_service(2)],
        &test_node_facts(),
        &live,
    );
    assert_eq!(image.frontends.len(), 1);
    assert_eq!(
        image.map_entry_shortages,
        shortage_of(MapEntryShortage::ServiceIndices, 1)
    );
}

#[test]
fn the_newest_service_loses_the_local_backends_that_do_not_fit() {
    let node_facts = test_node_facts();
    let services = [
        with_pods(
            max_local_backends(&MapLimits::default()) as u32,
            Some(&node_facts.node_name),
            simple_service(1),
        ),
        Service {
            created_at: Some(1),
            ..simple_service(2)
        },
    ];
    let image = compile_services(&services, &node_facts, &LiveMapState::default());
    assert_eq!(
        table_lens(&image),
        [max_local_backends(&MapLimits::default()) as u32 - 1, 1]
    );
    assert_eq!(
        image.map_entry_shortages,
        shortage_of(MapEntryShortage::LocalBackends, 0)
    );
}

fn node_port_service(port: u16, created_at: i64) -> Service {
    let node_port = NodePort {
        port,
        protocol: Protocol::Tcp,
        families: [Family::V4].into(),
        left_to_kube_proxy: false,
        is_wildcard: false,
    };
    Service {
        node_port: Some(node_port),
        created_at: Some(created_at),
        ..Service::default()
    }
}

#[test]
fn the_newest_service_loses_the_node_ports_that_do_not_fit() {
    let addresses = (0..=MAX_FRONTENDS as u32 / 2).map(|n| (0x0c00_0000 + n).to_be_bytes().into());
    let node_facts = NodeFacts {
        node_port_addresses: addresses.collect(),
        ..NodeFacts::default()
    };
    let services = [node_port_service(30_000, 2), node_port_service(30_001, 1)];
    let image = compile_services(&services, &node_facts, &LiveMapState::default());
    assert_eq!(
        image.map_entry_shortages,
        shortage_of(MapEntryShortage::NodePorts, 0)
    );
}

#[test]
fn a_node_port_wins_against_an_external_ip_on_the_nodes_address() {
    let frontend = tcp_frontend("192.0.2.9:30000");
    let node_facts = NodeFacts {
        node_port_addresses: [frontend.addr.ip()].into(),
        ..NodeFacts::default()
    };
    let external = Service {
        external_ip_frontends: [frontend].into(),
        ..Service::default()
    };
    let image = compile_services(
        &[external, node_port_service(30_000, 1)],
        &node_facts,
        &LiveMapState::default(),
    );
    let index = image.frontends[&frontend_key(&frontend)].service_index();
    assert_eq!(image.service_names[&index], service_name(1));
}

/// Compiles `services` for maps that hold `image` and cannot grow beyond `limits`.
fn compile_within(limits: MapLimits, image: &MapImage, services: &[Service]) -> MapImage {
    let live = LiveMapState {
        limits,
        ..LiveMapState::from_image(image)
    };
    compile_services(services, &NodeFacts::default(), &live)
}

#[test]
fn slots_that_cannot_grow_go_to_whole_tables_and_stay_with_a_service_that_is_down() {
    let limits = MapLimits {
        slots: 2_500,
        ..MapLimits::default()
    };
    let maglev = |number| Service {
        algorithm: Algorithm::Maglev,
        maglev_slots: 1_021,
        ..simple_service(number)
    };
    // The services that were there first have the last names.
    let mut services = vec![Service::default(), maglev(2), maglev(3)];
    let image = compile_within(limits, &MapImage::default(), &services);
    services[0] = maglev(1);
    let image = compile_within(limits, &image, &services);
    assert_eq!(table_lens(&image), [1_021; 2]);
    assert_eq!(image.frontends.len(), 2);
    assert_eq!(
        image.map_entry_shortages,
        shortage_of(MapEntryShortage::Growth, 0)
    );

    services[1].endpoints = Default::default();
    let image = compile_within(limits, &image, &services);
    services.push(simple_service(4));
    let image = compile_within(limits, &image, &services);
    services[1] = maglev(2);
    let image = compile_within(limits, &image, &services);
    assert_eq!(table_lens(&image), [1_021, 1_021, 1]);
    assert_eq!(
        image.map_entry_shortages,
        shortage_of(MapEntryShortage::Growth, 0)
    );

    let image = compile_within(MapLimits::default(), &image, &services);
    assert_eq!(table_lens(&image), [1_021, 1_021, 1, 1_021]);
}

#[test]
fn maps_of_services_that_cannot_grow_leave_room_for_the_changes_of_served_ones() {
    let limits = MapLimits {
        frontends: 2,
        backends: 16,
        ..MapLimits::default()
    };
    let mut services = vec![with_pods(4, None, simple_service(1))];
    let image = compile_within(limits, &MapImage::default(), &services);
    services.extend([
        with_pods(15, None, simple_service(2)),
        simple_service(3),
        simple_service(4),
    ]);
    let image = compile_within(limits, &image, &services);
    let unserved = [1, 3].map(|position| (MapEntryShortage::Growth, service_name(position)));
    assert_eq!(image.map_entry_shortages, unserved.into());
    services[0] = with_pods(40, None, simple_service(1));
    let image = compile_within(limits, &image, &services);
    assert_eq!(image.frontends.len(), 2);
    assert_eq!(image.backends.keys().max(), Some(&15));
}
