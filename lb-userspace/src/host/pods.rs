//! Plans the programs on the host side of pod veth pairs, where they translate the pods' packets for services and let
//! traffic bypass the host's network stack. Also plans the node veth, which does the same translation for the node's own
//! processes. Performs no I/O.

use std::{
    collections::BTreeMap,
    net::IpAddr,
    time::{Duration, Instant},
};

use lb_common::PodVeth;
use lb_datapath::{PlannedNodeVeth, PlannedPods};
use lb_linux::net::{FrontendAliasRoute, Link, LinkKind, NetworkSnapshot, TcFilterQdisc};
use lb_model::{Node, TcMechanism};

use super::{links::HostInterfaces, settling::SettlingDevices};

/// The longest time until a new veth has its clsact filters, which the next tick attaches.
const CLSACT_ATTACH_DELAY: Duration = Duration::from_secs(3);
/// The names of interfaces whose presence shows that Cilium or Calico's eBPF mode runs the pod network.
/// These pod networks deliver replies without passing a veth's TC programs, so their pods get socket-level load
/// balancing instead.
const BPF_CNI_INTERFACES: [&str; 2] = ["cilium_host", "bpfin.cali"];
/// The smallest MTU that IPv6 allows.
const MIN_MTU: u32 = 1280;

/// The host-side veths of the local pods, as of the last scan.
#[derive(Default)]
pub(super) struct PodVeths {
    pub(super) planned: PlannedPods,
    /// For each veth by name, the reason why its packets cannot bypass the host's stack, or `None`
    /// if they can.
    pub(super) host_stack_bypass_blockers: BTreeMap<String, Option<&'static str>>,
    /// The reasons why veths cannot be in the plan.
    pub(super) obstacles: Vec<String>,
    settling: SettlingDevices,
}

/// The state of the host from which the pod veths are selected.
#[derive(Clone, Copy)]
pub(super) struct PodVethInputs<'a> {
    pub(super) snapshot: &'a NetworkSnapshot,
    pub(super) links: &'a HostInterfaces,
    /// The interfaces of the default routes.
    pub(super) default_route_interfaces: &'a [u32],
    /// The qdisc for TC filters of each interface that has one.
    pub(super) filter_qdiscs: &'a BTreeMap<u32, TcFilterQdisc>,
    /// Tells whether the veth with an index has the TCX programs of other software.
    pub(super) has_foreign_programs: &'a dyn Fn(u32) -> bool,
    /// This node's Node object, if the configuration has one.
    pub(super) node: Option<&'a Node>,
    /// Whether clients are also served on the interfaces that `--interface` does not name.
    pub(super) serves_unnamed_interfaces: bool,
    pub(super) tc_mechanism: TcMechanism,
    pub(super) stack_bypass: StackBypass,
}

/// The operator's choice about bypassing the host's stack.
#[derive(Clone, Copy)]
pub(super) struct StackBypass {
    pub(super) is_enabled: bool,
    /// Whether the packets also bypass the queues and the programs of other software.
    pub(super) ignores_other_software: bool,
}

impl PodVeths {
    pub(super) fn is_any_veth_waiting(&self) -> bool {
        self.settling.is_any_waiting()
    }

    /// Leaves all pods to the socket programs until the next scan, because some may be unknown.
    pub(super) const fn serve_pods_at_sockets(&mut self) {
        self.planned.attach_delay = None;
    }

    /// Plans the programs for the present veths. `needs_service_dnat` says that they must translate the packets that pods
    /// and the node's processes send to services.
    pub(super) fn plan_veths(
        &mut self,
        inputs: PodVethInputs<'_>,
        needs_service_dnat: bool,
        now: Instant,
    ) {
        let snapshot = inputs.snapshot;
        let uses_clsact = inputs.tc_mechanism == TcMechanism::Clsact;
        let mut links = snapshot.links.values();
        let translates = needs_service_dnat
            && !links.any(|link| BPF_CNI_INTERFACES.contains(&link.name.as_str()));
        let pods: Vec<&Link> = select_pod_veths(inputs).collect();
        let indices = pods.iter().map(|link| link.index);
        (self.settling).record_scan(indices, uses_clsact && translates, now);
        self.host_stack_bypass_blockers.clear();
        self.obstacles.clear();
        let mut veths = BTreeMap::new();
        for link in pods {
            let blocker = find_host_stack_bypass_blocker(link, inputs);
            self.host_stack_bypass_blockers
                .insert(link.name.clone(), blocker);
            let may_bypass_stack = blocker.is_none() && inputs.stack_bypass.is_enabled;
            let qdisc = inputs.filter_qdiscs.get(&link.index);
            if translates && uses_clsact && qdisc == Some(&TcFilterQdisc::Ingress) {
                self.obstacles.push(format!(
                    "the veth {} has an ingress qdisc, which leaves no room for Naru's clsact \
                     filters, so all pods of this node are served at the socket; use Linux 6.6 or \
                     newer, or remove the pod's bandwidth limit",
                    link.name
                ));
            } else if (translates || may_bypass_stack) && self.settling.has_settled(link.index) {
                let master = link.master.and_then(|index| snapshot.links.get(&index));
                let bridge = master.filter(|master| master.kind == LinkKind::Bridge);
                let veth = PodVeth {
                    bridge_ifindex: bridge.map_or(0, |bridge| bridge.index),
                    may_bypass_stack: may_bypass_stack.into(),
                };
                veths.insert(link.index, veth);
            }
        }
        let attach_delay = match self.settling.is_any_waiting() {
            true => CLSACT_ATTACH_DELAY,
            false => Duration::ZERO,
        };
        self.planned = PlannedPods {
            veths,
            attach_delay: (translates && self.obstacles.is_empty()).then_some(attach_delay),
            node_veth: needs_service_dnat.then(|| plan_node_veth(inputs)),
        };
    }
}

/// Returns the host side of each pod's veth pair. Leaves out the veths that lead to other machines:
/// those selected as Naru's own or side interfaces, and the ports of the default route's bridge if it has no
/// other uplink.
fn select_pod_veths(inputs: PodVethInputs<'_>) -> impl Iterator<Item = &Link> {
    let snapshot = inputs.snapshot;
    snapshot.links.values().filter(move |link| {
        let plan = inputs.links.plan();
        let master = link.master.and_then(|index| snapshot.links.get(&index));
        let is_uplink_port = master.is_some_and(|master| {
            inputs.default_route_interfaces.contains(&master.index)
                && (master.kind != LinkKind::Bridge || !snapshot.leads_off_host(master, false))
        });
        link.is_veth_to_other_netns
            && link.up
            && !is_uplink_port
            && !plan.interfaces.contains_key(&link.index)
            && !plan.side_interfaces.contains(&link.index)
    })
}

/// Returns the reason why other software must see every packet of a veth, if there is one.
fn find_host_stack_bypass_blocker(link: &Link, inputs: PodVethInputs<'_>) -> Option<&'static str> {
    if inputs.stack_bypass.ignores_other_software {
        None
    } else if link.has_qdisc_other_than_noqueue {
        Some("a queue limits its rate")
    } else if inputs.tc_mechanism != TcMechanism::Clsact
        && inputs.filter_qdiscs.contains_key(&link.index)
    {
        Some("other TC filters are attached")
    } else if inputs.stack_bypass.is_enabled && (inputs.has_foreign_programs)(link.index) {
        Some("other BPF programs are attached")
    } else {
        None
    }
}

fn plan_node_veth(inputs: PodVethInputs<'_>) -> PlannedNodeVeth {
    let podless = inputs.snapshot.list_non_pod_interfaces_with_address();
    PlannedNodeVeth {
        routes: select_alias_routes(inputs),
        node_addresses: inputs.snapshot.host_addresses(),
        non_pod_interfaces: podless
            .filter(|_| inputs.serves_unnamed_interfaces)
            .collect(),
    }
}

/// Returns one route per IP family in which the node has an address. It leads to the substitute
/// addresses (aliases) that the node's sockets use in place of service addresses.
///
/// The route's source is the address of the first uplink. For IPv6, the address in the Kubernetes Node
/// object is preferred, because a newer address of the uplink may expire while sockets are bound to it.
fn select_alias_routes(inputs: PodVethInputs<'_>) -> Vec<FrontendAliasRoute> {
    let PodVethInputs {
        snapshot, links, ..
    } = inputs;
    let selected = links.interfaces_selected_for_attachment().collect();
    let mut uplinks = links.list_client_facing_interfaces_uplinks_first(&selected);
    // wg-quick drops the packets for its address that arrive on another interface, as the replies here do.
    let planned = &links.plan().interfaces;
    uplinks.sort_by_key(|index| {
        planned
            .get(index)
            .is_some_and(|interface| interface.is_side_network)
    });
    let towards_backends = selected
        .iter()
        .filter_map(|index| snapshot.links.get(index));
    let mtus = towards_backends.chain(select_pod_veths(inputs));
    let mtu = mtus.map(|link| link.mtu).min().unwrap_or(0).max(MIN_MTU);
    let find_source = |is_ipv6| {
        let mut interfaces = uplinks.iter().chain(snapshot.links.keys());
        let mut own = inputs
            .node
            .into_iter()
            .flat_map(|node| node.addresses.iter().copied());
        let is_usable = |ip: &IpAddr| {
            let mut addresses = snapshot.addresses.iter();
            addresses.any(|address| address.addr == *ip && address.is_usable_as_source)
        };
        own.find(|ip| is_ipv6 && ip.is_ipv6() && is_usable(ip))
            .or_else(|| {
                interfaces.find_map(|index| snapshot.preferred_source_address(*index, is_ipv6))
            })
    };
    let sources = [false, true].into_iter().filter_map(find_source);
    sources
        .map(|source| FrontendAliasRoute { source, mtu })
        .collect()
}
