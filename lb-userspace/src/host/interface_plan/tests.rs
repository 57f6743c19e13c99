//! Compares the plan of an agent that has followed a series of changes with that of a new agent.

use std::{net::IpAddr, time::Duration};

use lb_linux::net::{Address, Card, LinkKind, Route, RouteKind};
use lb_model::Mac;
use proptest::{collection::vec, prelude::*, test_runner::RngSeed};

use super::*;
use crate::host::backend_routes::{BackendRoutes, BackendsWithSameRoute};

const ETH0: u32 = 2;
const ETH1: u32 = 3;
const BRIDGE: u32 = 4;
const VPN: u32 = 5;
const CALICO: u32 = 6;
const LINKS: [(u32, &str, LinkKind); 5] = [
    (ETH0, "eth0", LinkKind::Other),
    (ETH1, "eth1", LinkKind::Other),
    (BRIDGE, "br0", LinkKind::Bridge),
    (VPN, "wg0", LinkKind::Other),
    (CALICO, "vxlan.calico", LinkKind::UdpTunnel),
];
const NODE_ADDRESS: &str = "192.168.56.101/24";
const ADDRESSES: [&str; 5] = [
    NODE_ADDRESS,
    "192.168.56.111/24",
    "10.5.0.101/24",
    "10.9.0.1/24",
    "fd00:56::101/64",
];
const VIPS: [&str; 3] = ["192.168.56.11", "10.5.0.11", "203.0.113.11"];

#[derive(Clone, Debug)]
enum Change {
    CreateOrDeleteLink(u32),
    SetCarrier(u32, bool),
    SetMaster(u32, Option<u32>),
    SetMtu(u32, u32),
    SetSpeed(u32, u32),
    /// Moves an address to an interface, or removes it.
    PlaceAddress(&'static str, Option<u32>),
    SetDefaultRoutes(Vec<u32>),
    SetInterfacesToBackends(Vec<u32>),
}

#[derive(Clone, Default)]
struct Host {
    snapshot: NetworkSnapshot,
    default_routes: Vec<u32>,
    interfaces_to_backends: Vec<u32>,
}

#[derive(Clone, Debug)]
struct Agent {
    selectors: Vec<InterfaceSelector>,
    attach_mode: AttachMode,
    knows_node_address: bool,
}

impl Host {
    fn after(changes: impl IntoIterator<Item = Change>) -> Self {
        let mut host = Self::default();
        changes.into_iter().for_each(|change| host.apply(change));
        host
    }

    fn apply(&mut self, change: Change) {
        let NetworkSnapshot { links, addresses } = &mut self.snapshot;
        let mut edit = |index, edit: &dyn Fn(&mut Link)| _ = links.get_mut(&index).map(edit);
        match change {
            Change::SetCarrier(index, carrier) => edit(index, &|link| link.carrier = carrier),
            Change::SetMaster(index, master) => edit(index, &|link| link.master = master),
            Change::SetMtu(index, mtu) => edit(index, &|link| {
                link.mtu = mtu;
                link.card.drops_large_frames_under_xdp = mtu > 3500 && index == ETH1;
            }),
            Change::SetSpeed(index, speed) => {
                edit(index, &|link| link.card.speed_mbps = Some(speed));
            }
            Change::CreateOrDeleteLink(index) if links.remove(&index).is_none() => {
                links.insert(index, build_link(index));
            }
            Change::CreateOrDeleteLink(_) => {}
            Change::PlaceAddress(text, interface) => {
                let address: IpNet = text.parse().unwrap();
                addresses.retain(|known| known.addr != address.addr());
                addresses.extend(interface.map(|interface| Address {
                    interface,
                    addr: address.addr(),
                    prefix_len: address.prefix_len(),
                    global: true,
                    secondary: false,
                    is_usable_as_source: true,
                    created_at_uptime_centisecs: 0,
                    is_abandoned_by_router: false,
                }));
            }
            Change::SetDefaultRoutes(interfaces) => self.default_routes = interfaces,
            Change::SetInterfacesToBackends(interfaces) => self.interfaces_to_backends = interfaces,
        }
        addresses.retain(|address| links.contains_key(&address.interface));
        self.default_routes
            .retain(|index| links.contains_key(index));
    }
}

fn build_link(index: u32) -> Link {
    let (_, name, kind) = LINKS.into_iter().find(|link| link.0 == index).unwrap();
    let driver = [(ETH0, "ixgbe"), (ETH1, "virtio_net")]
        .into_iter()
        .find(|card| card.0 == index);
    Link {
        index,
        name: name.to_owned(),
        kind,
        mac: (index != VPN).then_some(Mac([2, 0, 0, 0, 0, index as u8])),
        mtu: 1500,
        up: true,
        carrier: true,
        is_vxlan_with_static_peers: index == CALICO,
        card: Card {
            driver: driver.map_or("", |card| card.1).to_owned(),
            ..Card::default()
        },
        ..Link::default()
    }
}

impl Agent {
    fn with_defaults() -> Self {
        Self {
            selectors: Vec::new(),
            attach_mode: AttachMode::Auto,
            knows_node_address: true,
        }
    }

    fn plan(&self, host: &Host, previous: &InterfacePlan) -> InterfacePlan {
        let mut backend_routes = BackendRoutes::default();
        backend_routes.frontend_ips = VIPS.map(|ip| ip.parse().unwrap()).into();
        for &index in &host.interfaces_to_backends {
            backend_routes
                .backends_grouped_by_route
                .push(BackendsWithSameRoute {
                    route: Route {
                        kind: RouteKind::Unicast,
                        egress_ifindex: Some(index),
                        gateway: None,
                        preferred_source: None,
                    },
                    egress_interfaces: [index].into(),
                    configured_source: None,
                    on_other_node: false,
                    backend_addresses: BTreeSet::new(),
                });
        }
        let node_address = NODE_ADDRESS.parse::<IpNet>().unwrap().addr();
        let inputs = InterfaceDiscoveryInputs {
            default_routes: &lb_linux::net::DefaultRoutes {
                uplinks: host.default_routes.clone(),
                vpns: Vec::new(),
            },
            backend_routes: &backend_routes,
            node_addresses: BTreeSet::from_iter(self.knows_node_address.then_some(node_address)),
            interfaces_to_bgp_peers: BTreeSet::new(),
            interfaces_in_l2_advertisements: BTreeSet::new(),
            interfaces_of_floating_addresses: BTreeSet::new(),
            dhcp_leased_prefixes: Vec::new(),
            serves_internal_clients: false,
            has_pods: false,
            are_backends_pods: false,
            serves_only_api_server_vip: false,
        };
        let gossip = GossipOptions {
            key_file: "key".into(),
            initial_key_file: None,
            local_address: None,
            port: 7947,
            seed_addresses: Vec::new(),
            heartbeat_interval: Duration::from_millis(50),
        };
        let options = PlanOptions {
            selectors: &self.selectors,
            attach_mode: self.attach_mode,
            gossip: Some(&gossip),
        };
        plan_interfaces(options, &host.snapshot, inputs, &previous.list_roles())
    }

    /// Returns the plan after the agent has followed each of `changes`, and the changed host.
    fn follow(
        &self,
        mut host: Host,
        changes: impl IntoIterator<Item = Change>,
    ) -> (InterfacePlan, Host) {
        let mut plan = self.plan(&host, &InterfacePlan::default());
        for change in changes {
            host.apply(change);
            plan = self.plan(&host, &plan);
        }
        (plan, host)
    }
}

/// Builds a host with all links but Calico's, whose `eth0` has the node's address and the default route.
fn build_usual_host() -> Host {
    let links = [ETH0, ETH1, BRIDGE, VPN].map(Change::CreateOrDeleteLink);
    let network = [
        Change::PlaceAddress(NODE_ADDRESS, Some(ETH0)),
        Change::SetDefaultRoutes(vec![ETH0]),
    ];
    Host::after(links.into_iter().chain(network))
}

fn generate_change() -> impl Strategy<Value = Change> {
    let index = || ETH0..=CALICO;
    let address = proptest::sample::select(&ADDRESSES[..]);
    prop_oneof![
        1 => index().prop_map(Change::CreateOrDeleteLink),
        1 => (index(), any::<bool>()).prop_map(|(index, carrier)| Change::SetCarrier(index, carrier)),
        1 => (ETH0..=ETH1, any::<bool>()).prop_map(|(index, is_port)| Change::SetMaster(index, is_port.then_some(BRIDGE))),
        1 => (index(), prop_oneof![Just(1500), Just(9000)]).prop_map(|(index, mtu)| Change::SetMtu(index, mtu)),
        1 => prop_oneof![Just(1000), Just(10_000)].prop_map(|speed| Change::SetSpeed(ETH0, speed)),
        3 => (address, proptest::option::of(index())).prop_map(|(address, index)| Change::PlaceAddress(address, index)),
        2 => vec(index(), 0..3).prop_map(Change::SetDefaultRoutes),
        2 => vec(index(), 0..3).prop_map(Change::SetInterfacesToBackends),
    ]
}

fn generate_agent() -> impl Strategy<Value = Agent> {
    let selectors: &[&[&str]] = &[&[], &[], &["eth*"], &["eth1", "auto"]];
    let modes = prop_oneof![Just(AttachMode::Auto), Just(AttachMode::Native)];
    (proptest::sample::select(selectors), modes, any::<bool>()).prop_map(
        |(selectors, attach_mode, knows_node_address)| Agent {
            selectors: selectors.iter().map(|text| text.parse().unwrap()).collect(),
            attach_mode,
            knows_node_address,
        },
    )
}

/// Returns whether a plan serves the clients behind an interface by `nat` from the node's address.
fn serves_as_side_network(plan: &InterfacePlan, index: u32) -> bool {
    let planned = plan.interfaces.get(&index);
    plan.side_interfaces.contains(&index) || planned.is_some_and(|planned| planned.is_side_network)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 500, rng_seed: RngSeed::Fixed(85), ..ProptestConfig::default() })]

    #[test]
    fn a_running_agent_plans_as_a_new_one_does(agent in generate_agent(), changes in vec(generate_change(), 0..30)) {
        let (running, host) = agent.follow(build_usual_host(), changes);
        let new = agent.plan(&host, &InterfacePlan::default());
        prop_assert_eq!(running.gossip_address, new.gossip_address);
        prop_assert_eq!(&running.missing_interfaces, &new.missing_interfaces);
        for (index, link) in host.snapshot.links.iter().filter(|(_, link)| link.carrier) {
            match (running.interfaces.get(index), new.interfaces.get(index)) {
                // The interface is kept for open connections.
                (Some(kept), None) => {
                    prop_assert_eq!(kept.role, InterfaceRole::BackendsOnly);
                    prop_assert!(!host.snapshot.is_port(link));
                    let is_on_lan = |plan: &InterfacePlan| host.snapshot.subnets(*index).any(|own| {
                        plan.subnets.iter().any(|(other, subnet)| other != index && subnet.trunc() == own.trunc())
                    });
                    prop_assert!(!new.side_interfaces.contains(index) || kept.is_side_network || is_on_lan(&new));
                }
                (running, new) => prop_assert_eq!(running, new),
            }
            prop_assert!(!running.side_interfaces.contains(index) || new.side_interfaces.contains(index));
        }
    }
}

#[test]
fn gossip_moves_to_the_nodes_address_when_its_lease_comes_after_ipv6() {
    let only_ipv6 = [
        Change::CreateOrDeleteLink(ETH0),
        Change::PlaceAddress("fd00:56::101/64", Some(ETH0)),
        Change::SetDefaultRoutes(vec![ETH0]),
    ];
    let find_address = |changes: Vec<Change>| -> IpAddr {
        let (plan, _) = Agent::with_defaults().follow(Host::after(only_ipv6.clone()), changes);
        plan.gossip_address.unwrap().ip()
    };
    assert!(find_address(vec![]).is_ipv6());
    assert!(find_address(vec![Change::PlaceAddress(NODE_ADDRESS, Some(ETH0))]).is_ipv4());
}

#[test]
fn a_backend_behind_a_vpn_does_not_change_how_its_clients_are_served() {
    let mut changes = vec![Change::PlaceAddress("10.9.0.1/24", Some(VPN))];
    for backends in [vec![], vec![VPN], vec![]] {
        changes.push(Change::SetInterfacesToBackends(backends));
        let (plan, _) = Agent::with_defaults().follow(build_usual_host(), changes.clone());
        assert!(serves_as_side_network(&plan, VPN), "{changes:?}");
    }
}

#[test]
fn the_uplink_outlasts_its_default_route_but_not_its_move_into_a_bridge() {
    let list_roles = |changes: Vec<Change>| {
        let (plan, _) = Agent::with_defaults().follow(build_usual_host(), changes);
        Vec::from_iter(plan.list_roles())
    };
    let without_route = vec![Change::SetDefaultRoutes(vec![])];
    assert_eq!(list_roles(without_route), [(ETH0, InterfaceRole::Uplink)]);
    let bridged = vec![
        Change::SetMaster(ETH0, Some(BRIDGE)),
        Change::PlaceAddress(NODE_ADDRESS, Some(BRIDGE)),
        Change::SetDefaultRoutes(vec![BRIDGE]),
    ];
    assert_eq!(list_roles(bridged), [(BRIDGE, InterfaceRole::Uplink)]);
}
