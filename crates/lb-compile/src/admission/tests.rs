//! Tests of admission. The end-to-end property is in `lb-userspace/tests/isolation`.

use std::net::SocketAddr;

use lb_common::{Algorithm, ForwardingMode, Protocol, maglev};
use lb_model::{Endpoint, MAX_BACKENDS_PER_SERVICE, NodeFacts, TrafficPolicy};

use super::*;
use crate::{compile, image::LiveMapState};

fn tcp_frontend(ip: impl Into<std::net::IpAddr>, port: u16) -> Frontend {
    Frontend::new(SocketAddr::new(ip.into(), port), Protocol::Tcp)
}

/// Names Service number `age` so that older Services sort last.
fn format_owner(age: u16) -> String {
    format!("default/s{:05}", u16::MAX - age)
}

/// Adds or replaces Service number `age`, with `pods` endpoints that no other Service has.
fn add_service(state: &mut DesiredState, age: u16, (ports, pods): (u16, u16), template: &Service) {
    let [high, low] = age.to_be_bytes();
    for port in 1..=ports {
        let mut service = template.clone();
        service.created_at = Some(age.into());
        service
            .frontends
            .insert(tcp_frontend([192, 0, high, low], port));
        let addrs = (1..=pods).map(|pod| SocketAddr::from(([10, high, low, port as u8], pod)));
        service.endpoints = addrs.map(|addr| (addr, Endpoint::default())).collect();
        state.services.insert(
            ServiceName(format!("{}:{port}", format_owner(age))),
            service,
        );
    }
}

fn build_maglev_service() -> Service {
    Service {
        algorithm: Algorithm::Maglev,
        ..Service::default()
    }
}

fn first_port(admission: &Admission, age: u16) -> Option<&Service> {
    admission
        .admitted
        .services
        .get(&ServiceName(format!("{}:1", format_owner(age))))
}

fn list_refused_names(admission: &Admission) -> Vec<String> {
    admission
        .list_refusals()
        .map(|(name, _)| name.0.clone())
        .collect()
}

#[test]
fn a_thousand_maglev_ports_fit_and_later_ones_never_resize_earlier_ones() {
    let mut state = DesiredState::default();
    let mut sizes = Vec::new();
    for age in 0..1_000 {
        add_service(&mut state, age, (1, 3), &build_maglev_service());
        if [7, 31, 200, 999].contains(&age) {
            let admission = Admission::new(&state, &[]);
            let ports = (0..=age).map(|age| first_port(&admission, age).unwrap());
            let now: Vec<u32> = ports.map(|port| port.maglev_slots).collect();
            assert!(now.starts_with(&sizes) && admission.warnings.is_empty());
            sizes = now;
        }
    }
    let steps = sizes.chunk_by(|left, right| left == right);
    let steps: Vec<_> = steps.map(|step| (step[0], step.len())).collect();
    assert_eq!(
        steps,
        [
            (65_537, 8),
            (16_381, 8),
            (4_093, 32),
            (1_021, 256),
            (251, 696)
        ]
    );
}

#[test]
fn a_thousand_dual_stack_dsr_ports_keep_maglev_and_compile_without_a_shortage() {
    let mut state = DesiredState::default();
    let node_facts = NodeFacts {
        socket_lb_enabled: true,
        ..NodeFacts::default()
    };
    let local = Endpoint {
        node: Some(node_facts.node_name.clone()),
        ..Endpoint::default()
    };
    for age in 0..1_000 {
        let template = Service {
            frontends: [tcp_frontend([0xfd00, 0, 0, 0, 0, 0, 1, age], 1)].into(),
            remote_forwarding_mode: ForwardingMode::Dsr,
            ..build_maglev_service()
        };
        add_service(&mut state, age, (1, 0), &template);
    }
    state.services.update_where(
        |_, _| true,
        |_, port| {
            let addrs = ["10.0.0.1:80", "[fd00::1]:80"].map(|addr| addr.parse().unwrap());
            port.endpoints = addrs.map(|addr| (addr, local.clone())).into();
        },
    );
    let admitted = Admission::new(&state, &[]).admitted;
    let image = compile(&admitted, &node_facts, &LiveMapState::default()).unwrap();
    let tables = &image.lookup_table_by_service;
    assert!(
        tables
            .values()
            .all(|table| table.is_hash_based() && !table.is_empty())
    );
    assert_eq!((tables.len(), image.map_entry_shortages.len()), (4_000, 0));
}

#[test]
fn tables_shrink_before_a_service_is_refused() {
    let mut state = DesiredState::default();
    add_service(&mut state, 0, (1_000, 1), &build_maglev_service());
    let two_policies = Service {
        external_policy: TrafficPolicy::Local,
        ..build_maglev_service()
    };
    add_service(&mut state, 1, (8_000, 1), &two_policies);
    add_service(&mut state, 2, (1_000, 2), &Service::default());
    state.services.update_where(
        |name, _| name.service_or_gateway_name() == format_owner(2),
        |_, port| port.endpoints.values_mut().next().unwrap().weight = 1_000,
    );
    let admission = Admission::new(&state, &[]);
    assert!(list_refused_names(&admission).is_empty());
    assert_eq!(first_port(&admission, 0).unwrap().maglev_slots, 251);
    let effects = admission
        .warnings
        .iter()
        .map(|(_, warning)| warning.split(',').next().unwrap());
    assert_eq!(
        effects.collect::<Vec<_>>(),
        [
            format_owner(2) + " has rounded weights",
            format_owner(1) + " uses round robin instead of Maglev"
        ]
    );
    let image = compile(
        &admission.admitted,
        &NodeFacts::default(),
        &LiveMapState::default(),
    );
    assert_eq!(image.unwrap().map_entry_shortages.len(), 0);
}

#[test]
fn a_reduced_maglev_table_grows_with_its_endpoints_without_resizing_others() {
    let mut state = DesiredState::default();
    for age in 0..400 {
        add_service(&mut state, age, (1, 1), &build_maglev_service());
    }
    let mut admission = Admission::new(&state, &[]);
    let before = admission.admitted.clone();
    add_service(&mut state, 350, (1, 300), &build_maglev_service());
    admission.update_desired_state(&state);
    assert_eq!(first_port(&admission, 350).unwrap().maglev_slots, 4_093);
    assert_eq!(
        admission
            .admitted
            .services
            .diff_values(&before.services)
            .count(),
        1
    );
    assert_eq!(
        first_port(&admission, 0).unwrap().maglev_slots,
        maglev::DEFAULT_SLOTS
    );
}

#[test]
fn full_maps_refuse_the_newest_large_service_and_leave_room_for_small_and_older_ones() {
    let (mut state, template) = (DesiredState::default(), Service::default());
    add_service(&mut state, 0, (1, 1), &template);
    for age in 1..=4 {
        add_service(&mut state, age, (1, 30_000), &template);
    }
    add_service(&mut state, 5, (1, 500), &template);
    let mut admission = Admission::new(&state, &[]);
    assert_eq!(list_refused_names(&admission), [format_owner(4)]);
    assert!(
        admission
            .list_refusals()
            .all(|(_, message)| message.contains("no room for its backends"))
    );

    add_service(&mut state, 0, (1, 30_000), &template);
    admission.update_desired_state(&state);
    assert_eq!(
        list_refused_names(&admission),
        [format_owner(4), format_owner(3)]
    );
    assert!(first_port(&admission, 0).is_some() && first_port(&admission, 5).is_some());
}

#[test]
fn routed_cluster_ips_count_as_frontends_for_packets() {
    let mut state = DesiredState::default();
    for age in 0..8 {
        add_service(&mut state, age, (4_000, 0), &Service::default());
    }
    state.services.update_where(
        |_, _| true,
        |_, port| {
            let ip = [10, 96, 0, port.creation_time_sort_key() as u8];
            let frontends = port.frontends.iter();
            port.cluster_ip_frontends = frontends
                .map(|frontend| tcp_frontend(ip, frontend.addr.port()))
                .collect();
        },
    );
    assert!(list_refused_names(&Admission::new(&state, &[])).is_empty());
    state.serve_cluster_ips_externally();
    assert_eq!(
        list_refused_names(&Admission::new(&state, &[])),
        [format_owner(7)]
    );
}

#[test]
fn backends_that_services_share_are_counted_once() {
    let mut state = DesiredState::default();
    add_service(&mut state, 0, (1, 30_000), &Service::default());
    let endpoints = state.services.values().next().unwrap().endpoints.clone();
    for age in 1..5 {
        add_service(&mut state, age, (1, 0), &Service::default());
    }
    state
        .services
        .update_where(|_, _| true, |_, port| port.endpoints = endpoints.clone());
    assert!(list_refused_names(&Admission::new(&state, &[])).is_empty());
}

#[test]
fn an_update_of_endpoints_gives_the_same_result_as_a_fresh_admission() {
    let (mut state, template) = (DesiredState::default(), Service::default());
    let half = MAX_BACKENDS_PER_SERVICE as u16 / 2;
    add_service(&mut state, 0, (2, 1), &template);
    add_service(&mut state, 1, (1, 1), &template);
    let mut admission = Admission::new(&state, &[]);
    for (pods, is_incremental, refusals) in [
        (half, true, 0),
        (half + 1, false, 1),
        (3, false, 0),
        (0, true, 0),
    ] {
        add_service(&mut state, 0, (2, pods), &template);
        assert_eq!(
            admission.clone().try_update_incrementally(&state).is_some(),
            is_incremental,
            "{pods}"
        );
        admission.update_desired_state(&state);
        let fresh = Admission::new(&state, &[]);
        assert!(admission.admitted == fresh.admitted, "{pods}");
        assert_eq!(
            admission.used_map_entries_if_all_services_fit,
            fresh.used_map_entries_if_all_services_fit
        );
        assert_eq!(list_refused_names(&admission).len(), refusals);
    }
}

#[test]
fn the_newer_of_two_services_with_the_same_frontend_is_refused() {
    let mut state = DesiredState::default();
    let template = Service {
        frontends: [tcp_frontend([192, 0, 2, 9], 9)].into(),
        ..Service::default()
    };
    add_service(&mut state, 0, (1, 1), &template);
    add_service(&mut state, 1, (1, 1), &template);
    assert_eq!(
        list_refused_names(&Admission::new(&state, &[])),
        [format_owner(1)]
    );
}

#[test]
fn new_and_deleted_services_give_the_same_result_as_a_fresh_admission() {
    let (plain, maglev) = (Service::default(), build_maglev_service());
    let contested = Service {
        frontends: [tcp_frontend([198, 51, 100, 9], 9)].into(),
        ..Service::default()
    };
    let mut state = DesiredState::default();
    for age in 10..18 {
        add_service(&mut state, age, (1, 1), &maglev);
    }
    let mut admission = Admission::new(&state, &[]);
    for (step, (age, template, is_incremental)) in [
        (1, Some(&plain), true),
        (2, Some(&contested), true),
        (1, Some(&contested), false),
        (1, None, false),
        (2, None, true),
        (3, Some(&contested), true),
        (4, Some(&maglev), false),
        (4, None, false),
    ]
    .into_iter()
    .enumerate()
    {
        match template {
            Some(template) => add_service(&mut state, age, (1, 2), template),
            None => state
                .services
                .retain(|_, port| port.created_at != Some(age.into())),
        }
        state
            .host_addresses
            .insert([203, 0, 113, step as u8].into());
        let updated = admission.clone().try_update_incrementally(&state);
        assert_eq!(updated.is_some(), is_incremental, "step {step}");
        admission.update_desired_state(&state);
        let fresh = Admission::new(&state, &[]);
        assert_eq!(admission.admitted, fresh.admitted, "step {step}");
        assert_eq!(admission.taken_frontends, fresh.taken_frontends);
        assert_eq!(
            admission.used_map_entries_if_all_services_fit,
            fresh.used_map_entries_if_all_services_fit
        );
    }
}
