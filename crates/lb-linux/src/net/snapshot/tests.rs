use super::*;

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn address(interface: u32, addr: &str) -> Address {
    Address {
        interface,
        addr: ip(addr),
        prefix_len: 24,
        global: true,
        secondary: false,
        is_usable_as_source: true,
        created_at_uptime_centisecs: 0,
        is_abandoned_by_router: false,
    }
}

fn link(index: u32, name: &str) -> (u32, Link) {
    let link = Link {
        index,
        name: name.to_owned(),
        ..Link::default()
    };
    (index, link)
}

#[test]
fn preferred_source_is_the_first_usable_primary_global_address() {
    let mut addresses = [
        address(2, "169.254.1.1"),
        address(2, "10.0.0.1"),
        address(2, "10.0.0.2"),
        address(3, "10.0.0.3"),
        address(2, "10.0.0.4"),
        address(2, "10.0.0.5"),
        address(2, "fd00::4"),
    ];
    addresses[0].global = false;
    addresses[1].is_usable_as_source = false;
    addresses[2].secondary = true;
    let snapshot = NetworkSnapshot {
        links: BTreeMap::new(),
        addresses: addresses.into(),
    };
    assert_eq!(
        snapshot.preferred_source_address(2, false),
        Some(ip("10.0.0.4"))
    );
    assert_eq!(
        snapshot.preferred_source_address(2, true),
        Some(ip("fd00::4"))
    );
    assert_eq!(snapshot.preferred_source_address(3, true), None);
    assert_eq!(snapshot.preferred_source_address(9, false), None);
}

#[test]
fn error_for_an_unknown_interface_lists_the_existing_interfaces() {
    let snapshot = NetworkSnapshot {
        links: BTreeMap::from([link(1, "lo"), link(2, "eth0"), link(5, "cni0")]),
        addresses: vec![],
    };
    assert_eq!(snapshot.link_named("eth0").unwrap().index, 2);
    assert_eq!(
        snapshot.link_named("eth9").unwrap_err().to_string(),
        "there is no interface eth9; this host has: lo, eth0, cni0"
    );
}

#[test]
fn node_facts_omit_attached_interfaces_that_no_longer_exist() {
    let snapshot = NetworkSnapshot {
        links: BTreeMap::from([link(1, "lo"), link(2, "eth0")]),
        addresses: vec![address(1, "127.0.0.1"), address(2, "192.168.56.1")],
    };
    let node_facts = snapshot.build_node_facts(
        "nuc01",
        &BTreeMap::from([(2, true), (7, false)]),
        BTreeSet::from([ip("10.244.1.5")]),
        &SnatConfig::default(),
        &BTreeSet::new(),
    );
    assert_eq!(node_facts.node_name, "nuc01");
    let host = [ip("127.0.0.1"), ip("192.168.56.1")];
    assert_eq!(node_facts.host_addresses, host.into());
    assert_eq!(node_facts.local_endpoint_ips, [ip("10.244.1.5")].into());
    let uplink = DeviceFacts {
        name: "eth0".to_owned(),
        snat_v4: Some(Snat::on_host_address(ip("192.168.56.1"), 1_024..=65_535)),
        has_native_xdp: true,
        ..DeviceFacts::default()
    };
    assert_eq!(node_facts.devices, [(2, uplink)].into());
}

#[test]
fn dedicated_snat_address_is_used_only_on_interfaces_in_its_subnet() {
    let snapshot = NetworkSnapshot {
        links: BTreeMap::from([link(2, "eth0"), link(3, "flannel.1")]),
        addresses: vec![address(2, "192.168.56.1"), address(3, "10.244.1.0")],
    };
    let config = SnatConfig {
        dedicated_addresses: vec![ip("fd00::50"), ip("192.168.56.50")],
        ports_on_host_address: 50_000..=50_999,
    };
    let attached = BTreeMap::from([(2, true), (3, false)]);
    let devices = snapshot
        .build_node_facts(
            "nuc01",
            &attached,
            BTreeSet::new(),
            &config,
            &BTreeSet::new(),
        )
        .devices;
    let shared_with_host = Snat::on_host_address(ip("10.244.1.0"), 50_000..=50_999);
    let dedicated = Snat {
        addr: ip("192.168.56.50"),
        ports: 1_024..=65_535,
    };
    assert_eq!(devices[&2].snat_v4, Some(dedicated));
    assert_eq!(devices[&3].snat_v4, Some(shared_with_host));
    assert_eq!(
        devices[&2].snat_v6, None,
        "the address is not in the interface's subnet"
    );
}

#[test]
fn point_to_point_address_uses_the_local_end_not_the_peer() {
    let mut message = AddressMessage::default();
    message.header.index = 4;
    message.header.prefix_len = 32;
    message.attributes = vec![
        AddressAttribute::Address(ip("10.9.9.2")),
        AddressAttribute::Local(ip("10.9.9.1")),
    ];
    let address = Address::from_message(&message).unwrap();
    assert_eq!(address.addr, ip("10.9.9.1"));
    assert!(address.is_usable_as_source && address.global && !address.secondary);

    message.attributes = vec![AddressAttribute::Flags(AddressFlags::Tentative)];
    assert_eq!(Address::from_message(&message), None);
    message
        .attributes
        .push(AddressAttribute::Address(ip("fe80::1")));
    assert!(!Address::from_message(&message).unwrap().is_usable_as_source);
}

#[test]
fn link_kind_is_parsed_from_link_info() {
    let kind = |kind| {
        let mut message = LinkMessage::default();
        let infos = vec![LinkInfo::Kind(kind)];
        message.attributes = vec![LinkAttribute::LinkInfo(infos)];
        Link::from(message).kind
    };
    assert_eq!(kind(InfoKind::Veth), LinkKind::Veth);
    assert_eq!(kind(InfoKind::Bond), LinkKind::Bond);
    assert_eq!(kind(InfoKind::Vxlan), LinkKind::UdpTunnel);
    assert_eq!(kind(InfoKind::Geneve), LinkKind::UdpTunnel);
    assert_eq!(kind(InfoKind::Vrf), LinkKind::Vrf);
    assert_eq!(kind(InfoKind::Bridge), LinkKind::Bridge);
    assert_eq!(Link::from(LinkMessage::default()).kind, LinkKind::Other);
}
