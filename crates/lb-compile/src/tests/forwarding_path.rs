//! Tests for the choice of a backend's forwarding path: local, NAT, or DSR through a peer.

use lb_common::BackendId;

use super::*;

/// Returns a desired state with one service, whose only pod has the node name `node`.
fn desired_with_pod_on(node: Option<&str>, remote_mode: ForwardingMode) -> DesiredState {
    let mut service = Service {
        remote_forwarding_mode: remote_mode,
        ..simple_service(1)
    };
    for endpoint in service.endpoints.values_mut() {
        endpoint.node = node.map(str::to_owned);
    }
    desired_from_numbered(&[(1, service)].into())
}

#[test]
fn backend_uses_local_dsr_or_nat_forwarding_depending_on_the_node_it_runs_on() {
    let mut node_facts = NodeFacts {
        node_name: "nuc01".into(),
        ..NodeFacts::default()
    };
    let mode = |desired: &DesiredState, node_facts: &NodeFacts| {
        let image = compile(desired, node_facts, &LiveMapState::default()).expect("fits");
        image.backends[&1].mode()
    };
    let without_node = desired_with_pod_on(None, ForwardingMode::Nat);
    assert_eq!(mode(&without_node, &node_facts), ForwardingMode::Nat);
    node_facts.host_addresses.insert([10, 0, 0, 1].into());
    assert_eq!(mode(&without_node, &node_facts), ForwardingMode::Local);
    for remote_mode in [ForwardingMode::Nat, ForwardingMode::Dsr] {
        let local = desired_with_pod_on(Some("nuc01"), remote_mode);
        assert_eq!(mode(&local, &node_facts), ForwardingMode::Local);
        let remote = desired_with_pod_on(Some("nuc02"), remote_mode);
        assert_eq!(
            mode(&remote, &node_facts),
            ForwardingMode::Nat,
            "not a peer"
        );
    }

    let desired = desired_with_pod_on(Some("nuc02"), ForwardingMode::Dsr);
    let addr = [192, 168, 56, 102].into();
    node_facts
        .on_link_peer_addresses
        .insert("nuc02".into(), addr);
    assert_eq!(mode(&desired, &node_facts), ForwardingMode::Dsr);
    let image = compile(&desired, &node_facts, &LiveMapState::default()).expect("fits");
    assert_eq!(image.backends[&1].dsr_node_addr.to_ip(), addr);
}

#[test]
fn a_nat_backend_keeps_its_id_when_its_route_gets_a_src_and_loses_it() {
    let desired = desired_with_pod_on(None, ForwardingMode::Nat);
    let source = IpAddr::from([10, 255, 0, 1]);
    let mut node_facts = NodeFacts {
        host_addresses: [source].into(),
        ..NodeFacts::default()
    };
    let first = compile(&desired, &node_facts, &LiveMapState::default()).expect("fits");
    node_facts.route_source_by_backend = [([10, 0, 0, 1].into(), source)].into();
    let second = compile(&desired, &node_facts, &LiveMapState::from_image(&first)).expect("fits");
    assert_eq!(
        second.backends[&1],
        first.backends[&1].with_own_snat_addr(source.into())
    );
    node_facts.route_source_by_backend.clear();
    let third = compile(&desired, &node_facts, &LiveMapState::from_image(&second)).expect("fits");
    assert_eq!(third.backends, first.backends);
    // Open connections still get their replies at the old source.
    for image in [second, third] {
        assert!(image.addresses[&Addr::from(source)].contains(AddressRoles::SNAT));
    }
}

#[test]
fn dsr_to_a_routed_peer_needs_a_tunnel_address_of_the_same_family() {
    let desired = desired_with_pod_on(Some("nuc04"), ForwardingMode::Dsr);
    let [peer_v4, local_v4]: [IpAddr; 2] = [[10, 20, 0, 104].into(), [192, 168, 56, 101].into()];
    let [peer_v6, local_v6] =
        ["fd00:20::104", "fd00::165"].map(|text| text.parse::<IpAddr>().expect("valid"));
    let compile_with_tunnels = |address_pairs: &[(IpAddr, IpAddr)]| {
        let address_pairs = address_pairs.iter().copied().collect();
        let node_facts = NodeFacts {
            tunnel_addresses_by_peer: [("nuc04".to_owned(), address_pairs)].into(),
            ..NodeFacts::default()
        };
        compile(&desired, &node_facts, &LiveMapState::default()).expect("fits")
    };
    let image = compile_with_tunnels(&[(peer_v6, local_v6), (peer_v4, local_v4)]);
    let backend = image.backends[&1];
    assert_eq!(
        (backend.mode(), backend.dsr_node_addr.to_ip()),
        (ForwardingMode::Dsr, peer_v4)
    );
    let peer_and_local = [peer_v4, local_v4].map(Addr::from);
    assert_eq!(
        image.local_address_by_tunnel_peer.get(&peer_and_local[0]),
        Some(&peer_and_local[1])
    );
    assert!(image.addresses[&peer_and_local[1]].contains(AddressRoles::TUNNEL));
    assert_eq!(
        compile_with_tunnels(&[(peer_v6, local_v6)]).backends[&1].mode(),
        ForwardingMode::Nat
    );
}

#[test]
fn existing_flows_keep_their_nat_backend_when_new_flows_switch_to_dsr() {
    let mut desired = desired_with_pod_on(Some("nuc02"), ForwardingMode::Dsr);
    let mut node_facts = NodeFacts::default();
    let without_peer = compile(&desired, &node_facts, &LiveMapState::default()).expect("fits");
    let backend_for_new_flows = |image: &MapImage| {
        let slots = image
            .lookup_slots_by_table_offset
            .values()
            .flat_map(|slots| slots.iter());
        let ids: BTreeSet<_> = slots.map(|slot| slot.current_backend()).collect();
        ids.into_iter().next().expect("one")
    };
    let old = backend_for_new_flows(&without_peer);
    let peer = [192, 168, 56, 102].into();
    node_facts
        .on_link_peer_addresses
        .insert("nuc02".into(), peer);
    let with_peer = compile(
        &desired,
        &node_facts,
        &LiveMapState::from_image(&without_peer),
    )
    .expect("fits");
    let mode = |id: BackendId| {
        let backend = with_peer.backends[&id.index()];
        (backend.mode(), backend.liveness, backend.accepts_new_flows)
    };
    assert_eq!(mode(old), (ForwardingMode::Nat, Backend::ALIVE, 0));
    assert_eq!(
        mode(backend_for_new_flows(&with_peer)),
        (ForwardingMode::Dsr, Backend::ALIVE, 1)
    );
    let recompiled =
        compile(&desired, &node_facts, &LiveMapState::from_image(&with_peer)).expect("fits");
    assert_eq!(recompiled, with_peer);
    let service = desired.services.get_mut(&service_name(1)).expect("there");
    service.endpoints.clear();
    let without_endpoints =
        compile(&desired, &node_facts, &LiveMapState::from_image(&with_peer)).expect("fits");
    assert!(without_endpoints.backends.is_empty());
}

#[test]
fn a_dsr_backend_keeps_its_id_when_its_node_gets_another_address() {
    let compile_with_node_at = |address: IpAddr, live_state: &LiveMapState| {
        let mut desired = desired_with_pod_on(Some("nuc02"), ForwardingMode::Dsr);
        desired.nodes.entry("nuc02".into()).or_default().addresses = [address].into();
        let node_facts = NodeFacts {
            on_link_peer_addresses: [("nuc02".to_owned(), address)].into(),
            ..NodeFacts::default()
        };
        compile(&desired, &node_facts, live_state).expect("fits")
    };
    let before = compile_with_node_at([192, 168, 56, 102].into(), &LiveMapState::default());
    let new_address: IpAddr = [192, 168, 56, 112].into();
    let after = compile_with_node_at(new_address, &LiveMapState::from_image(&before));
    let expected = before.backends[&1].with_dsr_node_addr(new_address.into());
    assert_eq!(after.backends.values().collect::<Vec<_>>(), [&expected]);
}

#[test]
fn dsr_traffic_from_peers_uses_a_separate_table_of_local_backends() {
    let service = Service {
        remote_forwarding_mode: ForwardingMode::Dsr,
        endpoints: (0..6)
            .map(|n| pod_endpoint(n, 1, EndpointCondition::Ready))
            .collect(),
        ..simple_service(1)
    };
    let desired = desired_from_numbered(&[(1, service)].into());
    let node_facts = test_node_facts();
    let image = compile(&desired, &node_facts, &LiveMapState::default()).expect("fits");
    let lens = |image: &MapImage| -> Vec<_> {
        let tables = image.lookup_table_by_service.iter();
        tables.map(|(&index, table)| (index, table.len())).collect()
    };
    assert_eq!(lens(&image), [(0, 6), (65_536, 4)], "pods 0 to 3 are local");
    let recompiled =
        compile(&desired, &node_facts, &LiveMapState::from_image(&image)).expect("fits");
    assert_eq!(recompiled, image, "nothing moves");
    let no_local_pods = NodeFacts::default();
    let image = compile(&desired, &no_local_pods, &LiveMapState::from_image(&image)).expect("fits");
    assert_eq!(lens(&image), [(0, 6)]);
}
