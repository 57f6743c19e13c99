//! Golden tests from a host's links to the programs and settings of its plan. `cargo insta review` updates them.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write,
    time::{Duration, Instant},
};

use ipnet::IpNet;
use lb_common::{BridgePort, Family};
use lb_datapath::AttachMode;
use lb_linux::net::{
    Address, Card, DefaultRoutes, Link, LinkKind, NetworkSnapshot, Route, RouteKind, TcFilterQdisc,
};
use lb_model::{Mac, TcMechanism};

use super::{
    backend_routes::{BackendRoutes, BackendsWithSameRoute},
    devices::{DeviceDemand, GuestDevices},
    discovery::InterfaceDiscoveryInputs,
    forwarding::RouteLookups,
    interface_plan::PlanOptions,
    links::HostInterfaces,
    pods::{PodVethInputs, StackBypass},
};

const UPLINK: u32 = 2;

/// A host whose interface [`UPLINK`] has the default route and a backend behind it, with the planners of an agent.
#[derive(Default)]
struct Host {
    snapshot: NetworkSnapshot,
    has_pods: bool,
    uses_clsact: bool,
    attach_mode: AttachMode,
    filter_qdiscs: BTreeMap<u32, TcFilterQdisc>,
    with_foreign_programs: BTreeSet<u32>,
    with_own_routing: BTreeSet<(u32, Family)>,
    links: HostInterfaces,
    devices: GuestDevices,
    route_lookups: RouteLookups,
}

impl Host {
    fn add_link(&mut self, index: u32, name: &str, kind: LinkKind, address: &str) -> &mut Link {
        let addresses = address.parse::<IpNet>().into_iter();
        (self.snapshot.addresses).extend(addresses.map(|address| Address {
            interface: index,
            addr: address.addr(),
            prefix_len: address.prefix_len(),
            global: true,
            secondary: false,
            is_usable_as_source: true,
            created_at_uptime_centisecs: 0,
            is_abandoned_by_router: false,
        }));
        self.snapshot.links.entry(index).or_insert(Link {
            index,
            name: name.to_owned(),
            kind,
            mac: Some(Mac([2, 0, 0, 0, 0, index as u8])),
            mtu: 1500,
            up: true,
            carrier: true,
            is_veth_to_other_netns: kind == LinkKind::Veth,
            is_pod_interface_type: kind == LinkKind::Veth,
            ..Link::default()
        })
    }

    fn add_uplink(&mut self, driver: &str, speed_mbps: u32) {
        let uplink = self.add_link(UPLINK, "eth0", LinkKind::Other, "192.168.56.101/24");
        uplink.card = Card {
            driver: driver.to_owned(),
            speed_mbps: Some(speed_mbps),
            ..Card::default()
        };
    }

    /// Returns a node with a pod on each of the veths `pods`, which are ports of the bridge `cni0`.
    fn with_pods(pods: &[u32]) -> Self {
        let mut host = Self {
            has_pods: true,
            ..Self::default()
        };
        host.add_uplink("virtio_net", 1000);
        host.add_link(3, "cni0", LinkKind::Bridge, "10.244.1.1/24");
        pods.iter().for_each(|index| _ = host.add_pod(*index));
        host
    }

    fn add_pod(&mut self, index: u32) -> &mut Link {
        let veth = self.add_link(index, &format!("veth{index}"), LinkKind::Veth, "");
        veth.master = Some(3);
        veth
    }

    fn select_interfaces(&mut self) {
        let mut routes = BackendRoutes::default();
        routes.frontend_ips = [[192, 168, 56, 11].into(), [10, 5, 0, 11].into()].into();
        routes.backends_grouped_by_route = vec![BackendsWithSameRoute {
            route: Route {
                kind: RouteKind::Unicast,
                egress_ifindex: Some(UPLINK),
                gateway: None,
                preferred_source: None,
            },
            egress_interfaces: [UPLINK].into(),
            configured_source: None,
            on_other_node: false,
            backend_addresses: [[192, 168, 56, 21].into()].into(),
        }];
        let inputs = InterfaceDiscoveryInputs {
            default_routes: &DefaultRoutes {
                uplinks: vec![UPLINK],
                vpns: Vec::new(),
            },
            backend_routes: &routes,
            node_addresses: BTreeSet::new(),
            interfaces_to_bgp_peers: BTreeSet::new(),
            interfaces_in_l2_advertisements: BTreeSet::new(),
            interfaces_of_floating_addresses: BTreeSet::new(),
            dhcp_leased_prefixes: Vec::new(),
            serves_internal_clients: self.has_pods,
            has_pods: self.has_pods,
            are_backends_pods: self.has_pods,
            serves_only_api_server_vip: false,
        };
        let options = PlanOptions {
            selectors: &[],
            attach_mode: self.attach_mode,
            gossip: None,
        };
        let (snapshot, own_routing) = (&self.snapshot, &self.with_own_routing);
        self.links.update_from_snapshot(snapshot);
        self.links.update_plan(options, snapshot, inputs);
        (self.links).choose_hooks(self.attach_mode, snapshot, own_routing.clone());
        // Only a host with pods forwards.
        let wanted = self.links.list_wanted_interfaces();
        let without_forwarding = wanted
            .filter(|_| !self.has_pods)
            .flat_map(|index| [Family::V4, Family::V6].map(|of| (&snapshot.links[&index], of)));
        (self.route_lookups).follow_network(without_forwarding, own_routing, &routes);
    }

    /// Returns the plan at the time `now`, with one line for each object.
    fn describe_plan(&mut self, now: Instant) -> String {
        self.select_interfaces();
        let demand = DeviceDemand {
            interfaces: self.links.list_wanted_interfaces().collect(),
            needs_service_dnat: self.has_pods,
        };
        let ports = self.snapshot.links.values().filter_map(|port| {
            let bridge = port
                .master
                .filter(|index| demand.interfaces.contains(index));
            Some((port.index, BridgePort::new(bridge?, [0; 6])))
        });
        let ports = ports.collect();
        let pods = PodVethInputs {
            snapshot: &self.snapshot,
            links: &self.links,
            default_route_interfaces: &[UPLINK],
            filter_qdiscs: &self.filter_qdiscs,
            has_foreign_programs: &|index| self.with_foreign_programs.contains(&index),
            node: None,
            serves_unnamed_interfaces: true,
            tc_mechanism: match self.uses_clsact {
                true => TcMechanism::Clsact,
                false => TcMechanism::Tcx,
            },
            stack_bypass: StackBypass {
                is_enabled: self.has_pods,
                ignores_other_software: false,
            },
        };
        self.devices.record_scan(demand, ports, pods, now);

        let mut text = String::new();
        let mut print = |line: String| writeln!(text, "{line}").unwrap();
        let describe_wait = |link: &Link, _| Some(format!("{} waits", link.name));
        let interfaces = self.links.plan_hooks(&BTreeMap::new(), describe_wait);
        for hook in &interfaces.hooks {
            print(format!("{hook:?}"));
        }
        print(format!("VLANs: {:?}", interfaces.attached_vlans));
        print(format!("own routing: {:?}", interfaces.with_own_routing));
        print(format!("promiscuous: {:?}", interfaces.promiscuous));
        let ports = self.devices.ports.as_known().unwrap();
        print(format!("bridge ports: {:?}", ports.keys()));
        let pods = &self.devices.pods;
        for (index, veth) in &pods.planned.veths {
            print(format!("veth {index}: {veth:?}"));
        }
        print(format!("attach delay: {:?}", pods.planned.attach_delay));
        print(format!("node veth: {:?}", pods.planned.node_veth));
        print(format!("obstacles: {:?}", pods.obstacles));
        let settings = self.route_lookups.plan_settings(&BTreeSet::new());
        print(format!("settings: {settings:?}"));
        self.route_lookups.record_outcome(&settings, &[]);
        text
    }
}

#[test]
fn a_home_server_with_a_vpn_and_containers() {
    let mut host = Host::default();
    host.add_uplink("brcmfmac", 100);
    let vpn = host.add_link(3, "wg0", LinkKind::Other, "10.9.0.1/24");
    vpn.mac = None;
    host.add_link(4, "docker0", LinkKind::Bridge, "172.17.0.1/16");
    host.add_link(5, "veth5", LinkKind::Veth, "").master = Some(4);
    host.with_own_routing = [(3, Family::V4), (5, Family::V4)].into();
    let plans = [(); 2].map(|()| host.describe_plan(Instant::now()));
    insta::assert_snapshot!(plans.join("\nOnce the loopback interface forwards:\n"));
}

#[test]
fn a_fast_card_with_a_vlan_waits_for_its_turn() {
    let mut host = Host::default();
    host.add_uplink("ixgbe", 10_000);
    let vlan = host.add_link(3, "eth0.10", LinkKind::Stacked, "10.5.0.101/24");
    (vlan.parent, vlan.vlan_id) = (Some(UPLINK), Some(10));
    insta::assert_snapshot!(host.describe_plan(Instant::now()));
}

#[test]
fn native_xdp_is_refused_on_a_bond() {
    let mut host = Host {
        attach_mode: AttachMode::Native,
        ..Host::default()
    };
    host.add_link(UPLINK, "bond0", LinkKind::Bond, "192.168.56.101/24");
    insta::assert_snapshot!(host.describe_plan(Instant::now()));
}

#[test]
fn pods_bypass_the_stack_unless_other_software_watches_their_veths() {
    let mut host = Host::with_pods(&[10, 11, 12]);
    host.add_pod(13).has_qdisc_other_than_noqueue = true;
    host.with_foreign_programs.insert(11);
    host.filter_qdiscs.insert(12, TcFilterQdisc::Ingress);
    insta::assert_snapshot!(host.describe_plan(Instant::now()));
}

#[test]
fn under_clsact_a_new_pod_waits_and_an_ingress_qdisc_sends_all_pods_to_the_sockets() {
    let (mut host, start) = (Host::with_pods(&[10]), Instant::now());
    host.uses_clsact = true;
    let mut text = host.describe_plan(start);
    host.add_pod(11);
    text += &format!("\nWith a new pod:\n{}", host.describe_plan(start));
    let later = start + Duration::from_secs(1);
    text += &format!("\nA second later:\n{}", host.describe_plan(later));
    host.add_pod(12);
    host.filter_qdiscs.insert(12, TcFilterQdisc::Ingress);
    text += &format!("\nWith a limited pod:\n{}", host.describe_plan(later));
    insta::assert_snapshot!(text);
}

#[test]
fn a_start_lists_a_further_interface_in_the_maps_only_if_nothing_forwards_yet() {
    let list_devices = |inherited: &[(u32, bool)]| {
        let mut host = Host::default();
        host.add_uplink("ixgbe", 10_000);
        host.add_link(3, "eth1", LinkKind::Other, "10.5.0.101/24");
        let inherited = inherited.iter().copied().collect();
        (host.links).adopt_interfaces_of_previous_agent(inherited, &host.snapshot);
        host.select_interfaces();
        Vec::from_iter(host.links.list_devices())
    };
    assert_eq!(list_devices(&[]), [(UPLINK, false), (3, false)]);
    assert_eq!(list_devices(&[(UPLINK, true)]), [(UPLINK, true)]);
}
