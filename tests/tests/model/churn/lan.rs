//! The simulated LAN: two nodes that run the datapath, one of which owns the VIP, and further nodes
//! that only host one pod each.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::OnceLock,
};

use lb_common::{Algorithm, ForwardingMode, Hook, Protocol, maglev};
use lb_model::{DesiredState, Endpoint, EndpointCondition, Service, ServiceName};
use nix::{
    net::if_::if_nametoindex,
    sched::{CloneFlags, unshare},
};

use crate::{node::Node, rng::Rng};

pub(crate) const VIP: Ipv4Addr = Ipv4Addr::new(192, 168, 56, 11);
pub(crate) const PORT: u16 = 80;
const CLIENT_MAC: [u8; 6] = [2, 0, 0, 0, 9, 9];
/// The number of nodes that host one pod each and run no datapath in this test.
const POD_ONLY_NODES: u8 = 24;
/// The number of pods on each of the two nodes that run the datapath.
const PODS_PER_DATAPATH_NODE: u8 = 4;
static UPLINK_IFINDEX: OnceLock<u32> = OnceLock::new();

pub(crate) fn uplink_ifindex() -> u32 {
    *UPLINK_IFINDEX
        .get()
        .expect("the network has not been created")
}

fn node_address(node: &str) -> Ipv4Addr {
    let last = match node {
        "a" => 1,
        "b" => 2,
        pod_only_name => 100 + pod_only_name[1..].parse::<u8>().expect("a number"),
    };
    Ipv4Addr::new(192, 168, 56, last)
}

fn node_mac(node: &str) -> [u8; 6] {
    [2, 0, 0, 0, 1, node_address(node).octets()[3]]
}

/// Returns the name and address of every node.
pub(crate) fn all_nodes() -> impl Iterator<Item = (String, Ipv4Addr)> {
    let pod_only_nodes = (0..POD_ONLY_NODES).map(|n| format!("p{n}"));
    let names = ["a", "b"]
        .map(str::to_owned)
        .into_iter()
        .chain(pod_only_nodes);
    names.map(|name| {
        let addr = node_address(&name);
        (name, addr)
    })
}

/// Moves the thread into a new network namespace with one uplink, through which all nodes and
/// clients are reachable.
pub(crate) fn create_network() {
    unshare(CloneFlags::CLONE_NEWNET).expect("creating a network namespace needs root");
    for line in [
        "link set lo up",
        "link add uplink type veth peer name far",
        "addr add 192.168.56.250/24 dev uplink",
        "link set uplink up",
        "link set far up",
    ] {
        naru_tests::ip(line);
    }
    for (name, addr) in all_nodes() {
        let mac = node_mac(&name).map(|byte| format!("{byte:02x}")).join(":");
        naru_tests::ip(&format!(
            "neigh add {addr} lladdr {mac} dev uplink nud permanent"
        ));
    }
    for name in ["all", "uplink"] {
        let path = format!("/proc/sys/net/ipv4/conf/{name}/forwarding");
        std::fs::write(path, "1").expect("cannot enable forwarding");
    }
    let index = if_nametoindex("uplink").expect("the uplink does not exist");
    UPLINK_IFINDEX.get_or_init(|| index);
}

pub(crate) struct Lan {
    nodes: [Node; 2],
    /// The index in `nodes` of the node that owns the VIP.
    vip_owner: usize,
    endpoints: BTreeMap<SocketAddr, Endpoint>,
}

impl Lan {
    pub(crate) fn new() -> Self {
        let node = |name| Node::new(name, node_address(name), node_mac(name));
        let mut lan = Self {
            nodes: [node("a"), node("b")],
            vip_owner: 0,
            endpoints: all_pods().collect(),
        };
        // Leave out every fourth pod, so that later changes can add endpoints.
        let added_later: Vec<SocketAddr> = all_pods().map(|(addr, _)| addr).step_by(4).collect();
        lan.endpoints.retain(|addr, _| !added_later.contains(addr));
        lan.apply_desired_state();
        lan.end_drain_window();
        lan
    }

    pub(crate) fn has_endpoint(&self, pod: SocketAddr) -> bool {
        self.endpoints.contains_key(&pod)
    }

    /// Applies one or two random changes and sometimes moves the VIP afterwards. Returns a
    /// description of the changes.
    pub(crate) fn apply_random_changes(&mut self, rng: &mut Rng) -> String {
        let mut changes = Vec::new();
        for _ in 0..=rng.next_below(2) {
            changes.push(self.make_random_change(rng));
        }
        self.apply_desired_state();
        if rng.one_in(5) {
            changes.push(self.move_vip());
        }
        changes.join(", ")
    }

    fn move_vip(&mut self) -> String {
        let previous_owner = self.nodes[self.vip_owner].addr;
        self.vip_owner = 1 - self.vip_owner;
        let owner = &mut self.nodes[self.vip_owner];
        owner.take_over_vip(VIP, previous_owner);
        format!("the VIP moves to {}", owner.name)
    }

    /// Makes both nodes forget the VIP's previous owner, as if each had lost the other node.
    pub(crate) fn forget_previous_owners(&mut self) {
        for node in &mut self.nodes {
            node.forget_previous_owners();
        }
    }

    fn make_random_change(&mut self, rng: &mut Rng) -> String {
        let current: Vec<SocketAddr> = self.endpoints.keys().copied().collect();
        let chosen = current[rng.next_below(current.len())];
        let missing: Vec<_> = all_pods()
            .filter(|(addr, _)| !self.has_endpoint(*addr))
            .collect();
        let (action, condition) = match rng.next_below(9) {
            0 | 1 if !missing.is_empty() => {
                let (addr, endpoint) = missing[rng.next_below(missing.len())].clone();
                self.endpoints.insert(addr, endpoint);
                return format!("{addr} is added");
            }
            2 if current.len() > 12 => {
                self.endpoints.remove(&chosen);
                return format!("{chosen} is removed");
            }
            3 => {
                let weight = 1 + rng.next_below(5) as u32;
                self.endpoint_mut(chosen).weight = weight;
                return format!("{chosen} has weight {weight}");
            }
            4 | 5 => {
                let node = rng.next_below(2);
                self.nodes[node].restart_agent();
                return format!("the agent of {} restarts", self.nodes[node].name);
            }
            6 => ("drains", EndpointCondition::Draining),
            7 => ("fails", EndpointCondition::Unhealthy),
            _ => ("is ready", EndpointCondition::Ready),
        };
        let is_ready = |endpoint: &&Endpoint| endpoint.condition == EndpointCondition::Ready;
        if condition == EndpointCondition::Ready
            || self.endpoints.values().filter(is_ready).count() > 8
        {
            self.endpoint_mut(chosen).condition = condition;
        }
        format!("{chosen} {action}")
    }

    fn endpoint_mut(&mut self, addr: SocketAddr) -> &mut Endpoint {
        self.endpoints
            .get_mut(&addr)
            .expect("not a current endpoint")
    }

    fn apply_desired_state(&mut self) {
        let nodes = all_nodes().map(|(name, addr)| {
            let node = lb_model::Node {
                addresses: BTreeSet::from([addr.into()]),
                ..lb_model::Node::default()
            };
            (name, node)
        });
        let frontend = lb_model::Frontend::new(SocketAddr::new(VIP.into(), PORT), Protocol::Tcp);
        let service = Service {
            frontends: BTreeSet::from([frontend]),
            algorithm: Algorithm::Maglev,
            maglev_slots: maglev::DEFAULT_SLOTS,
            endpoints: self.endpoints.clone(),
            remote_forwarding_mode: ForwardingMode::Dsr,
            ..Service::default()
        };
        let desired = DesiredState {
            services: [(ServiceName("churn/web:80".to_owned()), service)].into(),
            nodes: nodes.collect(),
            ..DesiredState::default()
        };
        for node in &mut self.nodes {
            node.apply_desired_state(&desired);
        }
    }

    pub(crate) fn end_drain_window(&mut self) {
        for node in &mut self.nodes {
            node.end_drain_window();
        }
    }

    /// Sends a client's frame to the VIP's owner and follows it from node to node. Returns the pod
    /// that receives the frame, or a description of why no pod does.
    pub(crate) fn deliver_request(&mut self, frame: &mut [u8]) -> Result<SocketAddr, String> {
        frame[..6].copy_from_slice(&self.nodes[self.vip_owner].mac);
        frame[6..12].copy_from_slice(&CLIENT_MAC);
        let mut current_node = self.vip_owner;
        let mut frame = frame.to_vec();
        // The longest path has three hops between nodes: two to previous owners of the VIP and one
        // to the pod's node.
        for _ in 0..4 {
            let output = self.nodes[current_node].run_program(Hook::Xdp, &frame);
            match output.return_code {
                2 => {
                    let ip: [u8; 4] = output.output_frame[30..34]
                        .try_into()
                        .expect("an IPv4 address has four bytes");
                    let port =
                        u16::from_be_bytes([output.output_frame[36], output.output_frame[37]]);
                    let pod = SocketAddr::new(IpAddr::from(ip), port);
                    return if ip == VIP.octets() {
                        Err("passed to the stack without DNAT".to_owned())
                    } else {
                        Ok(pod)
                    };
                }
                3 if output.output_frame[..6] == CLIENT_MAC => return Err("refused".to_owned()),
                3 => {
                    let dst_mac = &output.output_frame[..6];
                    if let Some(next) = self.nodes.iter().position(|node| node.mac == *dst_mac) {
                        current_node = next;
                        frame = output.output_frame;
                        continue;
                    }
                    let node = all_nodes().find(|(name, _)| node_mac(name) == *dst_mac);
                    let (name, _) = node.ok_or("sent to an unknown MAC address")?;
                    return Ok(pod_address(&name, 0));
                }
                action => return Err(format!("action {action}")),
            }
        }
        Err("forwarding loop".to_owned())
    }

    /// Describes both nodes' flow entries for a client's connection, for use in a failure message.
    pub(crate) fn describe_flow_entries(&mut self, (ip, port): (Ipv4Addr, u16)) -> String {
        let mut text = format!("{} owns the VIP", self.nodes[self.vip_owner].name);
        for node in &mut self.nodes {
            let entry = node.describe_flow_entry(ip.into(), port);
            text += &format!("; {}: {entry}", node.name);
        }
        text
    }

    /// Runs a pod's reply through TC egress on the pod's node and returns its source address
    /// afterwards. Returns `None` if that node runs no datapath.
    pub(crate) fn reply_source_after_egress(
        &mut self,
        pod: SocketAddr,
        frame: &[u8],
    ) -> Option<SocketAddr> {
        let hosts_pod = |node: &&mut Node| {
            (0..PODS_PER_DATAPATH_NODE).any(|n| pod_address(node.name, n) == pod)
        };
        let node = self.nodes.iter_mut().find(hosts_pod)?;
        let output = node.run_program(Hook::TcEgress, frame);
        let ip: [u8; 4] = output.output_frame[26..30]
            .try_into()
            .expect("an IPv4 address has four bytes");
        let port = u16::from_be_bytes([output.output_frame[34], output.output_frame[35]]);
        Some(SocketAddr::new(IpAddr::from(ip), port))
    }

    /// Checks that at least half of the slots are stateless, meaning that their flows need no flow
    /// entries, after two drain windows without changes.
    pub(crate) fn check_most_slots_are_stateless(&mut self) -> Result<(), String> {
        for _ in 0..2 {
            self.end_drain_window();
        }
        for node in &mut self.nodes {
            let (flow_entries, (stateless, total)) =
                (node.flow_entry_count(), node.stateless_slot_counts());
            println!(
                "{}: {flow_entries} flow entries, {stateless} of {total} slots stateless",
                node.name
            );
            if stateless * 2 < total {
                return Err(format!(
                    "{}: only {stateless} of {total} slots are stateless",
                    node.name
                ));
            }
        }
        Ok(())
    }
}

fn all_pods() -> impl Iterator<Item = (SocketAddr, Endpoint)> {
    let datapath_node_pods = ["a", "b"].into_iter();
    let datapath_node_pods = datapath_node_pods
        .flat_map(|node| (0..PODS_PER_DATAPATH_NODE).map(move |n| (node.to_owned(), n)));
    let remote_pods = (0..POD_ONLY_NODES).map(|n| (format!("p{n}"), 0));
    datapath_node_pods.chain(remote_pods).map(|(node, n)| {
        let endpoint = Endpoint {
            weight: 1,
            condition: EndpointCondition::Ready,
            node: Some(node.clone()),
            name: None,
            hints: None,
        };
        (pod_address(&node, n), endpoint)
    })
}

fn pod_address(node: &str, n: u8) -> SocketAddr {
    let ip = Ipv4Addr::new(10, 244, node_address(node).octets()[3], 2 + n);
    SocketAddr::new(ip.into(), 3000)
}
