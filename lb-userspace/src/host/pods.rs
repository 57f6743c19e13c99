//! Keeps the programs attached to the host side of pod veth pairs, where they translate the pods'
//! packets for services and let traffic bypass the host's network stack. Also maintains the node
//! veth, which does the same translation for the node's own processes.

use std::{
    collections::BTreeMap,
    net::IpAddr,
    time::{Duration, Instant},
};

use lb_common::{
    Family, PodVeth,
    internal::{self, LOOPBACK_IFINDEX},
};
use lb_datapath::{Datapath, DatapathError};
use lb_linux::net::{
    self, FrontendAliasRoute, Link, LinkKind, NetlinkClient, NetworkSnapshot, TcFilterQdisc,
};
use lb_model::{Node, TcMechanism};

use super::{links::HostInterfaces, netlink_cache::NetlinkCache};

/// Interval between scans of the pod veths. Polling is needed because no notification arrives when
/// another program attaches beside Naru's.
const SCAN_INTERVAL: Duration = Duration::from_secs(10);
/// The age that a veth must have before it gets a clsact qdisc. The `bandwidth` CNI plugin adds an
/// ingress qdisc to a new veth, and fails if a clsact qdisc is there.
pub(super) const CLSACT_MIN_VETH_AGE: Duration = Duration::from_secs(1);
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
pub(crate) struct PodVeths {
    /// For each veth by name, the reason why its packets cannot bypass the host's stack, or `None`
    /// if they can.
    pub(crate) host_stack_bypass_blockers: BTreeMap<String, Option<&'static str>>,
    /// The reasons why pods or the node's own processes lack the TC programs.
    pub(crate) problems: Vec<String>,
    /// Whether DNAT of the packets that pods and the node's processes send to services was enabled at
    /// the last scan of the veths.
    pub(crate) is_service_dnat_enabled: bool,
    /// The time at which each veth may get the programs, by interface index.
    earliest_attach_time_by_ifindex: BTreeMap<u32, Instant>,
    /// Whether every pod veth has the TC programs that translate its packets, except those that are too
    /// new to attach to.
    are_all_attached: bool,
    /// The routes that lead the node's own sockets to the veth pair on which their packets are
    /// translated. `None` while that pair is not set up.
    routes_to_service_aliases: Option<Vec<FrontendAliasRoute>>,
    last_scan_at: Option<Instant>,
}

/// The state of the host from which the pod veths are selected.
#[derive(Clone, Copy)]
pub(crate) struct PodVethInputs<'a> {
    pub(crate) snapshot: &'a NetworkSnapshot,
    pub(crate) links: &'a HostInterfaces,
    /// The interfaces of the default routes.
    pub(crate) default_route_interfaces: &'a [u32],
    /// This node's Node object, if the configuration has one.
    pub(crate) node: Option<&'a Node>,
    /// Whether TC programs must apply DNAT to the packets that pods and the node's processes send to
    /// services.
    pub(crate) needs_service_dnat: bool,
    /// Whether clients are also served on the interfaces that `--interface` does not name.
    pub(crate) serves_unnamed_interfaces: bool,
}

impl PodVeths {
    /// Returns whether the periodic scan is due, or a veth is waiting for the programs.
    pub(crate) fn is_scan_due(&self) -> bool {
        let is_old = |time: Instant| time.elapsed() >= SCAN_INTERVAL;
        self.last_scan_at.is_none_or(is_old) || self.is_any_veth_awaiting_attach()
    }

    fn is_any_veth_awaiting_attach(&self) -> bool {
        let mut attach_times = self.earliest_attach_time_by_ifindex.values();
        attach_times.any(|time| Some(*time) > self.last_scan_at)
    }

    /// Writes the node's addresses and the pods' veths to the maps, and returns the veths that need the programs.
    pub(crate) async fn write_maps(
        &mut self,
        inputs: PodVethInputs<'_>,
        network: (&NetlinkClient, &mut NetlinkCache),
        datapath: &mut Datapath,
    ) -> BTreeMap<u32, PodVeth> {
        self.problems.clear();
        self.is_service_dnat_enabled = inputs.needs_service_dnat;
        let prepared = match inputs.needs_service_dnat {
            true => write_node_addresses_and_interfaces(inputs, datapath),
            false => datapath.services.remove_node_veth_for_host_processes(),
        };
        if let Err(error) = prepared {
            self.problems.push(error.to_string());
        }
        self.write_pod_veths(inputs, network, datapath)
            .await
            .unwrap_or_else(|error| {
                self.are_all_attached = false;
                self.problems
                    .push(format!("attaching to the veths of pods failed: {error:#}"));
                BTreeMap::new()
            })
    }

    /// Attaches the programs to the pod veths and the node veth, and detaches them where they are
    /// no longer needed.
    pub(crate) async fn sync_attachments(
        &mut self,
        inputs: PodVethInputs<'_>,
        (network, cache): (&NetlinkClient, &mut NetlinkCache),
        datapath: &mut Datapath,
    ) {
        let veths = self.write_maps(inputs, (network, cache), datapath).await;
        let failures = datapath.links.attach_to_pod_veths(&veths);
        self.are_all_attached &= failures.is_empty();
        self.problems
            .extend(failures.iter().map(ToString::to_string));
        if inputs.needs_service_dnat
            && let Err(error) = self.sync_node_veth(inputs, network, datapath).await
        {
            self.problems.push(error.to_string());
        }
        self.report_veth_coverage_to_socket_programs(datapath);
    }

    /// Tells the cgroup socket programs whether all pod veths have the TC programs, and how soon a new
    /// veth gets them. The socket programs load-balance for the pods whose veth lacks the TC programs.
    /// Call it on every tick.
    pub(crate) fn report_veth_coverage_to_socket_programs(&self, datapath: &Datapath) {
        let attach_delay = match self.is_any_veth_awaiting_attach() {
            true => CLSACT_ATTACH_DELAY,
            false => Duration::ZERO,
        };
        let attach_delay = self.are_all_attached.then_some(attach_delay);
        if let Err(error) = datapath
            .services
            .publish_which_pods_have_tc_programs(attach_delay)
        {
            tracing::warn!("{error}; new pods are served at the socket");
        }
    }

    async fn sync_node_veth(
        &mut self,
        inputs: PodVethInputs<'_>,
        network: &NetlinkClient,
        datapath: &mut Datapath,
    ) -> anyhow::Result<()> {
        let routes = select_alias_routes(inputs);
        let stack_end = net::find_node_veth().map(|veth| veth.host_stack_end_ifindex);
        let ends = inputs.snapshot.links.values();
        let mut is_intact = stack_end.is_some()
            && ends.filter(|link| link.is_node_veth()).all(|link| link.up)
            && !net::is_node_veth_filter_strict();
        for route in &routes {
            let family = Family::of(route.source);
            for (addr, egress) in [
                (
                    internal::snat_addr_for_host_process_flows(family),
                    stack_end,
                ),
                (
                    internal::frontend_alias_prefix(family),
                    Some(LOOPBACK_IFINDEX),
                ),
            ] {
                // The lookup also subscribes to changes of the route.
                is_intact &= network.route_to(addr.to_ip()).await?.egress_ifindex == egress;
            }
        }
        if !is_intact || self.routes_to_service_aliases.as_ref() != Some(&routes) {
            self.routes_to_service_aliases = None;
            datapath.set_up_node_veth_for_host_processes(&routes)?;
            self.routes_to_service_aliases = Some(routes);
        }
        Ok(())
    }

    async fn write_pod_veths(
        &mut self,
        inputs: PodVethInputs<'_>,
        (network, cache): (&NetlinkClient, &mut NetlinkCache),
        datapath: &mut Datapath,
    ) -> anyhow::Result<BTreeMap<u32, PodVeth>> {
        let pods: Vec<&Link> = select_pod_veths(inputs).collect();
        let uses_clsact = datapath.links.tc_mechanism() == TcMechanism::Clsact;
        let mut links = inputs.snapshot.links.values();
        let translates = inputs.needs_service_dnat
            && !links.any(|link| BPF_CNI_INTERFACES.contains(&link.name.as_str()));
        let now = Instant::now();
        let is_first_scan = self.last_scan_at.replace(now).is_none();
        let attach_time = match uses_clsact && translates && !is_first_scan {
            true => now + CLSACT_MIN_VETH_AGE,
            false => now,
        };
        let known_times = std::mem::take(&mut self.earliest_attach_time_by_ifindex);
        self.earliest_attach_time_by_ifindex = pods
            .iter()
            .map(|link| {
                (
                    link.index,
                    *known_times.get(&link.index).unwrap_or(&attach_time),
                )
            })
            .collect();
        let qdiscs = match pods.is_empty() {
            true => Default::default(),
            false => cache.list_filter_qdiscs(network).await?,
        };
        self.are_all_attached = translates;
        self.host_stack_bypass_blockers.clear();
        let mut veths = BTreeMap::new();
        for link in pods {
            let qdisc = qdiscs.get(&link.index);
            let blocker =
                find_host_stack_bypass_blocker(link, qdisc.is_some() && !uses_clsact, datapath);
            self.host_stack_bypass_blockers
                .insert(link.name.clone(), blocker);
            let may_bypass_stack = blocker.is_none() && datapath.flows().is_stack_bypass_enabled();
            if translates && uses_clsact && qdisc == Some(&TcFilterQdisc::Ingress) {
                self.are_all_attached = false;
                self.problems.push(format!(
                    "the veth {} has an ingress qdisc, which leaves no room for Naru's clsact \
                     filters, so all pods of this node are served at the socket; use Linux 6.6 or \
                     newer, or remove the pod's bandwidth limit",
                    link.name
                ));
            } else if (translates || may_bypass_stack)
                && self.earliest_attach_time_by_ifindex[&link.index] <= now
            {
                let master = link
                    .master
                    .and_then(|index| inputs.snapshot.links.get(&index));
                let bridge = master.filter(|master| master.kind == LinkKind::Bridge);
                let veth = PodVeth {
                    bridge_ifindex: bridge.map_or(0, |bridge| bridge.index),
                    may_bypass_stack: may_bypass_stack.into(),
                };
                veths.insert(link.index, veth);
            }
        }
        datapath.set_pod_veths(&veths)?;
        Ok(veths)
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
fn find_host_stack_bypass_blocker(
    link: &Link,
    has_foreign_filters: bool,
    datapath: &Datapath,
) -> Option<&'static str> {
    if datapath.flows().bypasses_stack_despite_third_party_tc() {
        None
    } else if link.has_qdisc_other_than_noqueue {
        Some("a queue limits its rate")
    } else if has_foreign_filters {
        Some("other TC filters are attached")
    } else if datapath.flows().is_stack_bypass_enabled()
        && datapath.links.has_third_party_tcx_programs(link.index)
    {
        Some("other BPF programs are attached")
    } else {
        None
    }
}

fn write_node_addresses_and_interfaces(
    inputs: PodVethInputs<'_>,
    datapath: &mut Datapath,
) -> Result<(), DatapathError> {
    let podless = inputs.snapshot.list_non_pod_interfaces_with_address();
    datapath
        .services
        .set_non_pod_interfaces(podless.filter(|_| inputs.serves_unnamed_interfaces))?;
    let addresses = inputs.snapshot.host_addresses().into_iter();
    datapath
        .services
        .set_node_addresses(&select_alias_routes(inputs), addresses)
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
