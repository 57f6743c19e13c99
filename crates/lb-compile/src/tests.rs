//! Property and example tests of `compile`.

use std::{
    collections::{BTreeSet, HashSet},
    net::{IpAddr, SocketAddr},
};

use lb_common::{Algorithm, Backend, BackendId, Protocol, maglev};
use lb_model::{Endpoint, EndpointCondition, Service, TrafficPolicy};
use proptest::prelude::*;

use super::*;

mod forwarding_path;
mod shortages;

/// The /24 networks of the test's load balancer addresses, cluster IPs and pods.
const VIP_NET: [u8; 3] = [192, 0, 2];
const CLUSTER_IP_NET: [u8; 3] = [10, 96, 0];
const POD_NET: [u8; 3] = [10, 0, 0];

fn addr_in_network([a, b, c]: [u8; 3], ip: u8, port: u16) -> SocketAddr {
    SocketAddr::from(([a, b, c, ip], port))
}

fn pod_endpoint(ip: u8, weight: u32, condition: EndpointCondition) -> (SocketAddr, Endpoint) {
    let endpoint = Endpoint {
        weight,
        condition,
        ..Endpoint::default()
    };
    (addr_in_network(POD_NET, ip, 8080), endpoint)
}

/// Gives `service` a load balancer address and a cluster IP for each last address byte in `ips`.
fn with_frontends(ips: &BTreeSet<u8>, protocol: Protocol, service: Service) -> Service {
    let frontends = |net| {
        let frontend =
            move |&ip: &u8| lb_model::Frontend::new(addr_in_network(net, ip, 80), protocol);
        ips.iter().map(frontend).collect()
    };
    Service {
        frontends: frontends(VIP_NET),
        cluster_ip_frontends: frontends(CLUSTER_IP_NET),
        ..service
    }
}

fn arbitrary_service() -> impl Strategy<Value = Service> {
    let policy = || prop_oneof![Just(TrafficPolicy::Cluster), Just(TrafficPolicy::Local)];
    let condition =
        prop_oneof![4 => Just(EndpointCondition::Ready), 1 => Just(EndpointCondition::Draining)];
    (
        prop::collection::btree_set(any::<u8>(), 1..3),
        prop_oneof![Just(Protocol::Tcp), Just(Protocol::Udp)],
        prop_oneof![7 => Just(Algorithm::RoundRobin), 3 => Just(Algorithm::Maglev)],
        (policy(), policy()),
        prop::collection::btree_map(0_u8..12, (0_u32..5, condition), 0..6),
    )
        .prop_map(|(ips, protocol, algorithm, policies, pods)| {
            let pods = pods.into_iter();
            let service = Service {
                algorithm,
                maglev_slots: maglev::TABLE_SIZES[0],
                external_policy: policies.0,
                internal_policy: policies.1,
                endpoints: pods
                    .map(|(ip, (weight, condition))| pod_endpoint(ip, weight, condition))
                    .collect(),
                ..Service::default()
            };
            with_frontends(&ips, protocol, service)
        })
}

fn service_name(n: u8) -> ServiceName {
    ServiceName(format!("default/s{n:02}:80"))
}

/// Parses an address such as `192.0.2.1:80` into a TCP frontend.
pub(super) fn tcp_frontend(addr: &str) -> lb_model::Frontend {
    lb_model::Frontend::new(addr.parse().expect("address"), Protocol::Tcp)
}

/// Builds a desired state in which each service is named after its position in the slice.
pub(super) fn desired_from_list(services: &[Service]) -> DesiredState {
    let services = (0..).zip(services);
    DesiredState {
        services: services
            .map(|(n, service)| (service_name(n), service.clone()))
            .collect(),
        ..DesiredState::default()
    }
}

/// Builds a desired state from numbered services, omitting any frontend that an earlier service
/// already has.
fn desired_from_numbered(services: &BTreeMap<u8, Service>) -> DesiredState {
    let mut used = HashSet::new();
    let services = services.iter().map(|(&n, service)| {
        let mut service = service.clone();
        service.frontends.retain(|frontend| used.insert(*frontend));
        service
            .cluster_ip_frontends
            .retain(|frontend| used.insert(*frontend));
        (service_name(n), service)
    });
    DesiredState {
        services: services.collect(),
        ..DesiredState::default()
    }
}

fn test_node_facts() -> NodeFacts {
    NodeFacts {
        local_endpoint_ips: (0..4).map(|n| [10, 0, 0, n].into()).collect(),
        socket_lb_enabled: true,
        ..NodeFacts::default()
    }
}

/// Returns the index of every slot that the tables occupy. Overlapping tables yield duplicates.
fn occupied_slots(tables: &OrdMap<u32, SlotTable>) -> Vec<u32> {
    tables
        .values()
        .flat_map(|t| t.first_slot_index()..t.first_slot_index() + t.len())
        .collect()
}

fn backend_identity(backend: &Backend) -> (Addr, u16, u8, u8) {
    (
        backend.addr,
        backend.port.get(),
        backend.protocol,
        backend.mode,
    )
}

/// Returns the live state after applying `image` on top of `before`. Freed identifiers are not
/// quarantined.
pub(super) fn simulate_apply(before: &LiveMapState, image: &MapImage) -> LiveMapState {
    let mut after = LiveMapState::from_image(image);
    for backend in before.backends.iter() {
        if after.backends.get(backend.id.index()).is_none() {
            let mut dead = *backend;
            dead.liveness = 0;
            after.backends.insert(dead);
        }
    }
    // The reverse-NAT entries of removed backends stay for a few seconds.
    for (&addr, &entry) in &before.local_backends {
        after.local_backends.entry(addr).or_insert(entry);
    }
    after
}

fn arbitrary_history() -> impl Strategy<Value = Vec<BTreeMap<u8, Service>>> {
    let states = prop::collection::btree_map(0_u8..8, arbitrary_service(), 0..6);
    prop::collection::vec(states, 1..5)
}

proptest! {
    #[test]
    fn existing_services_and_backends_keep_their_ids_and_new_ones_get_unused_ids(states in arbitrary_history()) {
        let mut live_state = LiveMapState::default();
        for services in states {
            let desired = desired_from_numbered(&services);
            let image = compile(&desired, &test_node_facts(), &live_state).expect("fits");
            let live = || live_state.backends.iter().filter(|backend| backend.liveness != 0);
            for backend in image.backends.values() {
                prop_assert!(backend.id.index() > 0 && backend.liveness == Backend::ALIVE);
                let before = live().find(|old| backend_identity(old) == backend_identity(backend));
                match before {
                    Some(old) => prop_assert_eq!(old.id, backend.id),
                    None => {
                        // A new backend never gets an ID that a flow entry may still refer to.
                        let has_same_index = |old: &&Backend| old.id.index() == backend.id.index();
                        let predecessor = live_state.backends.iter().find(has_same_index);
                        prop_assert!(predecessor.is_none_or(|old| old.liveness == 0));
                        let generation = predecessor.map_or(0, |old| old.id.index_reuse_count() + 1);
                        prop_assert_eq!(backend.id.index_reuse_count(), generation);
                    }
                }
            }
            // Tables do not overlap. A new or moved table uses no live slot, not even one of a
            // service that is being removed.
            let slots = occupied_slots(&image.lookup_table_by_service);
            let distinct: HashSet<_> = slots.iter().collect();
            prop_assert_eq!(slots.len(), distinct.len());
            let occupied: HashSet<_> = occupied_slots(&live_state.lookup_table_by_service).into_iter().collect();
            for (index, table) in &image.lookup_table_by_service {
                if live_state.lookup_table_by_service.get(index) == Some(table) {
                    continue;
                }
                let same_shape = live_state
                    .lookup_table_by_service
                    .get(index)
                    .is_some_and(|old| old.len() == table.len() && old.algorithm() == table.algorithm());
                // An empty table may change, because it encodes the reason why it is empty.
                prop_assert!(!same_shape || table.is_empty(), "moved without need");
                let range = table.first_slot_index()..table.first_slot_index() + table.len();
                prop_assert!(range.into_iter().all(|slot| !occupied.contains(&slot)));
            }
            for (frontend, entry) in &image.frontends {
                prop_assert!(image.lookup_table_by_service.contains_key(&entry.service_index()));
                prop_assert!(image.addresses[&frontend.addr].contains(AddressRoles::VIP));
                prop_assert!(image.socket_lb_frontends.contains_key(frontend));
            }
            for (frontend, index) in &image.socket_lb_frontends {
                prop_assert!(image.lookup_table_by_service.contains_key(index));
                let cluster = !image.frontends.contains_key(frontend);
                prop_assert!(!cluster || !image.addresses.contains_key(&frontend.addr));
            }
            live_state = simulate_apply(&live_state, &image);
            let recompiled = compile(&desired, &test_node_facts(), &live_state).expect("fits");
            prop_assert_eq!(image, recompiled, "recompiling the applied state changed the image");
        }
    }

    #[test]
    fn adding_and_removing_a_service_leaves_other_services_unchanged(
        services in prop::collection::btree_map(0_u8..8, arbitrary_service(), 2..6),
        removed in any::<prop::sample::Index>(),
        new in arbitrary_service(),
    ) {
        // Give each service its own frontends, so that changing one service cannot affect another.
        let with_own_frontends = |(n, service): (u8, Service)| (n, with_frontends(&[n].into(), Protocol::Tcp, service));
        let mut services: BTreeMap<u8, Service> = services.into_iter().map(with_own_frontends).collect();
        let first = compile(&desired_from_numbered(&services), &test_node_facts(), &LiveMapState::default()).expect("fits");
        let live_state = LiveMapState::from_image(&first);
        let removed = *services.keys().nth(removed.index(services.len())).expect("one");
        services.remove(&removed);
        services.extend([with_own_frontends((100, new))]);
        let second = compile(&desired_from_numbered(&services), &test_node_facts(), &live_state).expect("fits");
        for (index, known_name) in &first.service_names {
            if *known_name == service_name(removed) {
                prop_assert!(!second.lookup_table_by_service.contains_key(index));
                continue;
            }
            prop_assert_eq!(second.service_names.get(index), Some(known_name));
            prop_assert_eq!(second.lookup_table_by_service[index], first.lookup_table_by_service[index]);
            let offset = first.lookup_table_by_service[index].first_slot_index();
            if !first.lookup_table_by_service[index].is_empty() {
                prop_assert_eq!(&second.lookup_slots_by_table_offset[&offset], &first.lookup_slots_by_table_offset[&offset]);
            }
        }
    }

    #[test]
    fn only_endpoints_that_may_take_new_flows_are_in_the_lookup_table(service in arbitrary_service()) {
        let service = Service {
            external_policy: TrafficPolicy::Cluster,
            internal_policy: TrafficPolicy::Cluster,
            ..service
        };
        let desired = desired_from_numbered(&[(0, service.clone())].into());
        let image = compile(&desired, &test_node_facts(), &LiveMapState::default()).expect("fits");
        let slots = image.lookup_slots_by_table_offset.values().flat_map(|slots| slots.iter());
        let backend_ips = slots.map(|slot| image.backends[&slot.current_backend().index()].addr.to_ip());
        let backend_ips: BTreeSet<IpAddr> = backend_ips.collect();
        let ips_with_condition = |condition| -> BTreeSet<IpAddr> {
            let endpoints = service.endpoints.iter();
            let matching = endpoints.filter(|(_, endpoint)| endpoint.weight > 0 && endpoint.condition == condition);
            matching.map(|(addr, _)| addr.ip()).collect()
        };
        let ready = ips_with_condition(EndpointCondition::Ready);
        prop_assert_eq!(backend_ips, if ready.is_empty() { ips_with_condition(EndpointCondition::Draining) } else { ready });
        prop_assert_eq!(image.backends.len(), service.endpoints.len());
    }
}

fn single_service(n: u8) -> BTreeMap<u8, Service> {
    BTreeMap::from([(n, simple_service(n))])
}

/// Returns a service with one load balancer address and one pod.
fn simple_service(n: u8) -> Service {
    let service = Service {
        endpoints: [pod_endpoint(n, 1, EndpointCondition::Ready)].into(),
        ..Service::default()
    };
    with_frontends(&[n].into(), Protocol::Tcp, service)
}

#[test]
fn recently_freed_service_indices_backend_indices_and_table_ranges_are_not_reused() {
    let live_state = LiveMapState {
        recently_freed_service_indices: BTreeSet::from([0, 1]),
        recently_freed_backend_indices: BTreeSet::from([1, 3]),
        recently_freed_slot_ranges: BTreeMap::from([(0, 5), (6, 10)]),
        ..LiveMapState::default()
    };
    let image = compile(
        &desired_from_numbered(&single_service(1)),
        &test_node_facts(),
        &live_state,
    )
    .expect("fits");
    assert_eq!(
        image.lookup_table_by_service.keys().collect::<Vec<_>>(),
        [&2]
    );
    assert_eq!(image.backends.keys().collect::<Vec<_>>(), [&2]);
    assert_eq!(
        image.lookup_table_by_service[&2].first_slot_index(),
        5,
        "the gap of one slot"
    );
}

#[test]
fn index_of_a_removed_backend_is_reused_last_if_its_connections_are_kept() {
    let first = compile(
        &desired_from_numbered(&single_service(1)),
        &test_node_facts(),
        &LiveMapState::default(),
    )
    .expect("fits");
    let removed = simulate_apply(&LiveMapState::from_image(&first), &MapImage::default());
    let index = |live_state: &LiveMapState| {
        let image = compile(
            &desired_from_numbered(&single_service(2)),
            &test_node_facts(),
            live_state,
        )
        .expect("fits");
        let id = image.backends.values().next().expect("one").id;
        let addresses = image.addresses.iter();
        let local = addresses.filter(|(_, usage)| usage.contains(AddressRoles::LOCAL_BACKEND));
        (id.to_string(), local.count())
    };
    assert_eq!(index(&removed), ("1.1".into(), 1));
    let mut removed = LiveMapState {
        keeps_removed_backend_flows: true,
        ..removed
    };
    assert_eq!(
        index(&removed),
        ("2.0".into(), 2),
        "replies still come from it"
    );
    for index in 2..MAX_BACKENDS as u32 {
        let mut dead = *removed.backends.get(1).expect("there");
        dead.id = BackendId::new(index, 1);
        removed.backends.insert(dead);
    }
    assert_eq!(
        index(&removed).0,
        "1.1",
        "reused when no other index is free"
    );
}

#[test]
fn frontends_split_from_one_service_into_two_get_distinct_service_indices() {
    let joined = with_frontends(&[1, 2].into(), Protocol::Tcp, simple_service(1));
    let joined = desired_from_numbered(&[(1, joined)].into());
    let first = compile(&joined, &test_node_facts(), &LiveMapState::default()).expect("fits");
    let live_state = LiveMapState::from_image(&first);
    let split = BTreeMap::from([(1, simple_service(1)), (2, simple_service(2))]);
    let image = compile(
        &desired_from_numbered(&split),
        &test_node_facts(),
        &live_state,
    )
    .expect("fits");
    let indices: BTreeSet<_> = image
        .frontends
        .values()
        .map(|value| value.service_index())
        .collect();
    assert_eq!(indices, BTreeSet::from([0, 1]));
}

#[test]
fn compile_errors_name_the_service_and_the_remedy() {
    let mut twice = desired_from_numbered(&single_service(1));
    let service = twice.services[&service_name(1)].clone();
    twice.services.insert(service_name(0), service);
    let error = compile(&twice, &test_node_facts(), &LiveMapState::default()).expect_err("twice");
    assert_eq!(
        error.to_string(),
        "192.0.2.1:80/tcp is a frontend of both default/s00:80 and default/s01:80; \
         remove it from one of them"
    );
}

#[test]
fn unhealthy_endpoints_stay_in_the_backend_map_but_get_no_new_flows_even_if_all_are_unhealthy() {
    let mut service = simple_service(1);
    service.endpoints.extend([
        pod_endpoint(2, 1, EndpointCondition::Ready),
        pod_endpoint(3, 1, EndpointCondition::Draining),
    ]);
    let mut desired = desired_from_numbered(&[(1, service)].into());
    let slots = |desired: &DesiredState| {
        let image = compile(desired, &test_node_facts(), &LiveMapState::default()).expect("fits");
        assert_eq!(
            image.backends.len(),
            3,
            "existing flows keep their backends"
        );
        let endpoints = desired
            .services
            .values()
            .flat_map(|service| &service.endpoints);
        let failed =
            endpoints.filter(|(_, endpoint)| endpoint.condition == EndpointCondition::Unhealthy);
        let marked = image.backends.values();
        let marked = marked.filter(|backend| backend.liveness == Backend::FAILED);
        assert_eq!(failed.count(), marked.count());
        let slots = image
            .lookup_slots_by_table_offset
            .values()
            .flat_map(|slots| slots.iter());
        slots
            .map(|slot| {
                image.backends[&slot.current_backend().index()]
                    .addr
                    .to_string()
            })
            .collect::<Vec<_>>()
    };
    let mut mark_unhealthy = |ip: u8| {
        let service = desired.services.get_mut(&service_name(1)).expect("there");
        let endpoint = service
            .endpoints
            .get_mut(&addr_in_network(POD_NET, ip, 8080));
        let endpoint = endpoint.expect("there");
        endpoint.condition = EndpointCondition::Unhealthy;
        slots(&desired)
    };
    assert_eq!(mark_unhealthy(1), ["10.0.0.2"]);
    // A terminating endpoint that still serves is better than no endpoint.
    assert_eq!(mark_unhealthy(2), ["10.0.0.3"]);
    assert_eq!(mark_unhealthy(3), [""; 0]);
}

#[test]
fn dual_stack_service_has_a_separate_lookup_table_and_endpoints_per_ip_family() {
    let mut desired = desired_from_numbered(&single_service(1));
    let service = desired.services.get_mut(&service_name(1)).expect("there");
    service.frontends.insert(tcp_frontend("[fd00::1]:80"));
    let before = compile(
        &desired_from_numbered(&single_service(1)),
        &test_node_facts(),
        &LiveMapState::default(),
    )
    .expect("fits");
    let image = compile(
        &desired,
        &test_node_facts(),
        &LiveMapState::from_image(&before),
    )
    .expect("fits");
    let lens: Vec<_> = image
        .lookup_table_by_service
        .values()
        .map(|table| table.len())
        .collect();
    assert_eq!(lens, [1, 0], "IPv4 as before, IPv6 has no endpoint");
    let names: BTreeSet<_> = image.service_names.values().collect();
    assert_eq!(names.len(), 1);
    assert_eq!(image.frontends.len(), 2);
}

#[test]
fn vip_wins_over_a_node_port_on_the_same_address_and_duplicate_node_ports_are_rejected() {
    let node_port = Some(lb_model::NodePort {
        port: 80,
        protocol: Protocol::Tcp,
        families: BTreeSet::from([Family::V4]),
        left_to_kube_proxy: false,
        is_wildcard: false,
    });
    let mut desired = desired_from_numbered(&BTreeMap::from([
        (1, simple_service(1)),
        (2, simple_service(2)),
    ]));
    let ip: IpAddr = [192, 0, 2, 1].into();
    let node_facts = NodeFacts {
        node_port_addresses: BTreeSet::from([
            ip,
            [192, 0, 2, 9].into(),
            "fd00::9".parse().expect("ip"),
        ]),
        host_addresses: BTreeSet::from([ip]),
        ..test_node_facts()
    };
    desired
        .services
        .get_mut(&service_name(2))
        .expect("two")
        .node_port = node_port.clone();
    let image = compile(&desired, &node_facts, &LiveMapState::default()).expect("fits");
    let owner_of = |text: &str| {
        let entry = image.frontends.get(&frontend_key(&tcp_frontend(text)))?;
        image.service_names.get(&entry.service_index())
    };
    assert_eq!(owner_of("192.0.2.1:80"), Some(&service_name(1)));
    assert_eq!(owner_of("192.0.2.9:80"), Some(&service_name(2)));
    assert_eq!(owner_of("[fd00::9]:80"), None);

    desired
        .services
        .get_mut(&service_name(1))
        .expect("one")
        .node_port = node_port;
    let error = compile(&desired, &node_facts, &LiveMapState::default()).expect_err("twice");
    assert!(error.to_string().contains("192.0.2.9:80/tcp"), "{error}");
}

#[test]
fn a_session_affinity_spans_both_traffic_policies_for_the_local_endpoints() {
    let [local, remote] = [1, 9].map(|ip| pod_endpoint(ip, 1, EndpointCondition::Ready));
    let service = Service {
        endpoints: [local.clone(), remote].into_iter().collect(),
        affinity_timeout: Some(std::time::Duration::from_secs(600)),
        internal_policy: TrafficPolicy::Local,
        ..simple_service(1)
    };
    let desired = desired_from_list(&[service]);
    let image = compile(&desired, &test_node_facts(), &LiveMapState::default()).expect("fits");
    assert_eq!(image.next_backend_sharing_affinity.len(), 2);
    for (member, next) in &image.next_backend_sharing_affinity {
        assert_ne!(member.service_index, next.service_index);
        assert_eq!(
            image.backends[&next.backend.index()].addr.to_ip(),
            local.0.ip()
        );
    }
}
