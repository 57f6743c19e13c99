//! Builds the network of a cluster: two nodes with two pods each, a client outside, and a router
//! that drops what no node translates.

use std::net::Ipv4Addr;

use naru_lab::{IpFamilies, Lab, PodKind, Topology};

use crate::{
    machine::{FAMILIES, Machine, SERVICE_CIDR, format_subnet, map_address},
    service::format_routed_subnet,
};

const ROUTER: &str = "router";
const BRIDGE_NETFILTER_SYSCTLS: [&str; 2] = [
    "bridge/bridge-nf-call-iptables",
    "bridge/bridge-nf-call-ip6tables",
];

pub(crate) fn build_network() -> Lab {
    let mut topology = Topology::with_node_count(2)
        .with_ip_families(IpFamilies::DualStack)
        .with_cni_masquerade()
        .with_client(ROUTER);
    topology.clients[0].name = Machine::Outside.name();
    for (node, machine) in topology.nodes.iter_mut().zip(Machine::NODES) {
        node.name = machine.name();
    }
    topology.add_pods("pod", PodKind::Echo, 3000, Machine::PODS.len());
    for (pod, machine) in topology.pods.iter_mut().zip(Machine::PODS) {
        pod.name = machine.name();
    }
    let lab = Lab::build(topology).unwrap();
    set_sysctls(&lab);
    connect_pods(&lab);
    add_routes(&lab);
    for machine in Machine::list_all() {
        let namespace = lab.netns(&machine.name());
        namespace.wait_for_link_local_addresses().unwrap();
    }
    lab
}

fn set_sysctls(lab: &Lab) {
    let set = |machine: &str, settings: &[(&str, &str)]| {
        let result = lab.netns(machine).set_sysctls(settings);
        result.expect("the test needs the modules br_netfilter and nf_conntrack");
    };
    set("lan", &BRIDGE_NETFILTER_SYSCTLS.map(|name| (name, "0")));
    set(ROUTER, &[("ipv4/ip_forward", "0")]);
    for node in Machine::NODES.map(Machine::name) {
        set(&node, &BRIDGE_NETFILTER_SYSCTLS.map(|name| (name, "1")));
        let settings = [
            // kube-proxy refuses by ICMP, and a rate limit would turn refusals into timeouts.
            ("ipv4/icmp_ratemask", "0"),
            ("ipv6/icmp/ratemask", "\n"),
            // A UDP flow must not expire between two steps.
            ("netfilter/nf_conntrack_udp_timeout", "120"),
        ];
        set(&node, &settings);
    }
    // After a redirect, the client would bypass the node once a Service appears at the address.
    let redirects = [
        ("ipv4/conf/all/accept_redirects", "0"),
        ("ipv4/conf/eth0/accept_redirects", "0"),
        ("ipv6/conf/eth0/accept_redirects", "0"),
    ];
    set(&Machine::Outside.name(), &redirects);
}

/// Configures the pods of one node as the CNI plugin `bridge` does, and those of the other as `ptp`
/// does.
fn connect_pods(lab: &Lab) {
    run_ip_commands(lab, Machine::RoutedNode, "link delete cni0");
    for (index, pod) in Machine::PODS.into_iter().enumerate() {
        let veth = format!("veth{index}");
        if pod.node() == Some(Machine::BridgeNode) {
            let command = format!("link set {veth} type bridge_slave hairpin on");
            run_ip_commands(lab, Machine::BridgeNode, &command);
            continue;
        }
        for family in FAMILIES {
            let (address, gateway) = (pod.address(family), pod.pod_gateway(family));
            let flags = if address.is_ipv6() { "nodad" } else { "" };
            let commands =
                format!("address add {gateway} dev {veth} {flags}\nroute add {address} dev {veth}");
            run_ip_commands(lab, Machine::RoutedNode, &commands);
            let subnet = format_subnet((Ipv4Addr::new(10, 244, pod.node_number(), 0), 24), family);
            let commands = format!("route add {gateway} dev eth0\nroute delete {subnet} dev eth0");
            run_ip_commands(lab, pod, &commands);
        }
    }
}

fn add_routes(lab: &Lab) {
    let router = lab.topology().machine_address(ROUTER).unwrap();
    for family in FAMILIES {
        for node in Machine::NODES {
            let route = format!("route add default via {}", map_address(router, family));
            run_ip_commands(lab, node, &route);
            let subnet = format_routed_subnet(node, family);
            let route = format!("route add {subnet} via {}", node.address(family));
            run_ip_commands(lab, Machine::Outside, &route);
        }
        let subnet = format_subnet(SERVICE_CIDR, family);
        let next_hop = Machine::BridgeNode.address(family);
        let route = format!("route add {subnet} via {next_hop}");
        run_ip_commands(lab, Machine::Outside, &route);
    }
    // Without this route, the router would answer IPv6 packets with rate-limited ICMP errors.
    let router = lab.netns(ROUTER);
    router
        .run_shell("ip -6 route add blackhole default")
        .unwrap();
}

fn run_ip_commands(lab: &Lab, machine: Machine, commands: &str) {
    let namespace = lab.netns(&machine.name());
    namespace.run_ip_batch(&format!("{commands}\n")).unwrap();
}
