//! How backends are reached: here, by `nat`, by a peer.

use lb_common::BackendId;

use super::*;

/// A service whose one pod is on this node, if on any that is named.
fn placed(node: Option<&str>, elsewhere: Mode) -> Desired {
    let mut service = Service {
        elsewhere,
        ..plain(1)
    };
    for endpoint in service.endpoints.values_mut() {
        endpoint.node = node.map(str::to_owned);
    }
    state(&[(1, service)].into())
}

#[test]
fn where_a_backend_is_decides_its_mode() {
    let mut surroundings = Surroundings {
        node: "nuc01".into(),
        ..Surroundings::default()
    };
    let mode = |desired: &Desired, surroundings: &Surroundings| {
        let image = compile(desired, surroundings, &InUse::default()).expect("fits");
        image.backends[&1].mode()
    };
    let unplaced = placed(None, Mode::Nat);
    assert_eq!(mode(&unplaced, &surroundings), Mode::Nat);
    surroundings.host_addresses.insert([10, 0, 0, 1].into());
    assert_eq!(mode(&unplaced, &surroundings), Mode::Local);
    for elsewhere in [Mode::Nat, Mode::Dsr] {
        let here = placed(Some("nuc01"), elsewhere);
        assert_eq!(mode(&here, &surroundings), Mode::Local);
        let there = placed(Some("nuc02"), elsewhere);
        assert_eq!(mode(&there, &surroundings), Mode::Nat, "not a peer");
    }

    let desired = placed(Some("nuc02"), Mode::Dsr);
    let addr = [192, 168, 56, 102].into();
    surroundings.peers.insert("nuc02".into(), addr);
    assert_eq!(mode(&desired, &surroundings), Mode::Dsr);
    let image = compile(&desired, &surroundings, &InUse::default()).expect("fits");
    assert_eq!(image.backends[&1].via.to_ip(), addr);
}

#[test]
fn a_peer_without_bgp_dsr_gets_frames_only_if_the_author_chose_dsr() {
    let surroundings = Surroundings {
        peers: [("nuc02".to_owned(), [192, 168, 56, 102].into())].into(),
        without_bgp_dsr: ["nuc02".to_owned()].into(),
        ..Surroundings::default()
    };
    for (chosen, expected) in [(false, Mode::Nat), (true, Mode::Dsr)] {
        let mut desired = placed(Some("nuc02"), Mode::Dsr);
        let services = &mut desired.services;
        services.change(|_, _| true, |_, service| service.chosen.mode = chosen);
        let image = compile(&desired, &surroundings, &InUse::default()).expect("fits");
        assert_eq!(image.backends[&1].mode(), expected);
    }
}

#[test]
fn a_node_behind_routers_is_a_peer_by_an_address_of_the_packets_family() {
    let desired = placed(Some("nuc04"), Mode::Dsr);
    let [v4, own]: [IpAddr; 2] = [[10, 20, 0, 104].into(), [192, 168, 56, 101].into()];
    let [v6, own6] = ["fd00:20::104", "fd00::165"].map(|it| it.parse::<IpAddr>().expect("valid"));
    let by = |ways: &[(IpAddr, IpAddr)]| {
        let ways = ways.iter().copied().collect();
        let around = Surroundings {
            tunnels: [("nuc04".to_owned(), ways)].into(),
            ..Surroundings::default()
        };
        compile(&desired, &around, &InUse::default()).expect("fits")
    };
    let image = by(&[(v6, own6), (v4, own)]);
    let backend = image.backends[&1];
    assert_eq!((backend.mode(), backend.via.to_ip()), (Mode::Dsr, v4));
    let known = [v4, own].map(Addr::from);
    assert_eq!(image.peers.get(&known[0]), Some(&known[1]));
    assert!(image.addresses[&known[1]].contains(AddressUse::TUNNEL));
    assert_eq!(by(&[(v6, own6)]).backends[&1].mode(), Mode::Nat);
}

#[test]
fn old_flows_go_on_the_way_they_began_by_where_new_ones_take_another() {
    let mut desired = placed(Some("nuc02"), Mode::Dsr);
    let mut around = Surroundings::default();
    let alone = compile(&desired, &around, &InUse::default()).expect("fits");
    let new = |image: &MapImage| {
        let slots = image.tables.values().flat_map(|slots| slots.iter());
        let ids: BTreeSet<_> = slots.map(|slot| slot.current()).collect();
        ids.into_iter().next().expect("one")
    };
    let old = new(&alone);
    let peer = [192, 168, 56, 102].into();
    around.peers.insert("nuc02".into(), peer);
    let met = compile(&desired, &around, &InUse::of(&alone)).expect("fits");
    let mode = |id: BackendId| {
        let backend = met.backends[&id.index()];
        (backend.mode(), backend.alive, backend.open)
    };
    assert_eq!(mode(old), (Mode::Nat, Backend::ALIVE, 0));
    assert_eq!(mode(new(&met)), (Mode::Dsr, Backend::ALIVE, 1));
    let again = compile(&desired, &around, &InUse::of(&met)).expect("fits");
    assert_eq!(again, met);
    let service = desired.services.get_mut(&name(1)).expect("there");
    service.endpoints.clear();
    let gone = compile(&desired, &around, &InUse::of(&met)).expect("fits");
    assert!(gone.backends.is_empty());
}

#[test]
fn what_peers_hand_over_has_a_table_of_its_own() {
    let service = Service {
        elsewhere: Mode::Dsr,
        endpoints: (0..6).map(|n| pod(n, 1, Condition::Ready)).collect(),
        ..plain(1)
    };
    let desired = state(&[(1, service)].into());
    let around = surroundings();
    let image = compile(&desired, &around, &InUse::default()).expect("fits");
    let lens = |image: &MapImage| -> Vec<_> {
        let tables = image.services.iter();
        tables.map(|(&index, it)| (index, it.len())).collect()
    };
    assert_eq!(lens(&image), [(0, 6), (65_536, 4)], "0 to 3 are here");
    let again = compile(&desired, &around, &InUse::of(&image)).expect("fits");
    assert_eq!(again, image, "nothing moves");
    let elsewhere = Surroundings::default();
    let image = compile(&desired, &elsewhere, &InUse::of(&image)).expect("fits");
    assert_eq!(lens(&image), [(0, 6)]);
}
