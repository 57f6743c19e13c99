//! The host's network interfaces, with the roles that the plan gives them.

mod hooks;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use ipnet::IpNet;
use lb_common::Family;
use lb_datapath::PlannedInterfaces;
use lb_findings::{Finding, FindingId};
use lb_group::election::InterfaceSubnets;
use lb_linux::{
    announce::InterfaceAnnounceSupport,
    net::{Link, NetworkSnapshot, XdpFeatures},
};
use lb_model::{InterfaceAttachment, NodeFacts, Snat};

use super::{
    attach_mode::HookChoice,
    discovery::{InterfaceDiscoveryInputs, InterfaceRole},
    interface_plan::{InterfacePlan, PlanOptions, PreviousRoles, plan_interfaces},
};
use crate::options::Options;

/// The host's network interfaces as of the last netlink snapshot, with their roles and BPF
/// attachments.
#[derive(Default)]
pub(crate) struct HostInterfaces {
    /// All interfaces of the host, by interface index.
    pub(crate) by_index: BTreeMap<u32, Link>,
    /// The interfaces that the BPF programs are attached to, by interface name.
    pub(crate) bpf_attachments: BTreeMap<String, InterfaceAttachment>,
    plan: InterfacePlan,
    /// The roles of the last plan, or at first those of the interfaces that the previous agent has left.
    previous_roles: PreviousRoles,
    /// The mode in which each planned interface is attached, by index.
    hook_choices: BTreeMap<u32, HookChoice>,
    /// The hooks that follow from those choices.
    hooks: PlannedInterfaces,
    /// The interfaces with the programs of the previous agent, each with whether it keeps native XDP. `None` once this
    /// agent has attached its own.
    inherited: Option<BTreeMap<u32, bool>>,
    /// The interfaces with native XDP to which XDP can redirect frames.
    xdp_redirect_targets: BTreeSet<u32>,
    has_calico: bool,
    /// The addresses that the host has only on its loopback or on a dummy interface.
    pub(crate) addresses_only_on_loopback: BTreeSet<IpAddr>,
    /// The attachments of the TC programs to side interfaces, by index. A side interface, such as a
    /// VPN, is needed neither for announcing VIPs nor for backends, but clients may be behind it.
    pub(crate) non_announcing_client_attachments: BTreeMap<u32, InterfaceAttachment>,
    /// SNAT addresses for interfaces that have no address of their own, taken from the preferred
    /// source of their routes.
    fallback_snat_addresses: BTreeMap<(u32, Family), IpAddr>,
    /// The attached interfaces whose packets do not reach the TC programs, each with the reason.
    pub(crate) hook_faults: BTreeMap<u32, Finding>,
}

/// The reason why this node's interfaces cannot bring clients to a VIP.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub(crate) enum LinkFault {
    /// The interfaces that the VIP needs are down. The text names each with its state.
    #[error("{0}")]
    Down(String),
    /// Packets on the interfaces that the VIP needs do not reach the TC programs.
    #[error("{0}")]
    HookLost(String),
    /// No attached interface may announce the VIP and supports ARP or NDP.
    #[error(
        "no interface can answer ARP or NDP for the address; name one of this node's Ethernet \
         interfaces in --interface and in the interfaces of the L2Advertisement"
    )]
    NoInterface,
}

impl HostInterfaces {
    pub(crate) const fn plan(&self) -> &InterfacePlan {
        &self.plan
    }

    fn find_role(&self, index: u32) -> Option<InterfaceRole> {
        self.plan.interfaces.get(&index).map(|planned| planned.role)
    }

    /// Returns the indices of the interfaces that the BPF programs are attached to.
    pub(crate) fn attached_interfaces(&self) -> BTreeSet<u32> {
        self.bpf_attachments
            .values()
            .map(|attachment| attachment.ifindex)
            .collect()
    }

    /// Returns the indices of the interfaces selected for attachment, whether or not attaching has
    /// succeeded.
    pub(crate) fn interfaces_selected_for_attachment(&self) -> impl Iterator<Item = u32> {
        self.plan.interfaces.keys().copied()
    }

    /// Returns the indices of all interfaces with Naru's BPF programs, including those that have them
    /// only because clients may be behind them, such as a VPN.
    pub(crate) fn list_interfaces_with_programs(&self) -> BTreeSet<u32> {
        let mut interfaces = self.attached_interfaces();
        interfaces.extend(self.non_announcing_client_attachments.keys());
        interfaces
    }

    /// Returns the interfaces that have the programs, or are about to get them.
    pub(crate) fn list_wanted_interfaces(&self) -> impl Iterator<Item = u32> {
        let side_interfaces = self.plan.side_interfaces.iter().copied();
        side_interfaces.chain(self.interfaces_selected_for_attachment())
    }

    /// Returns whether the interface is selected for attachment in order to receive client traffic,
    /// and not only to reach backends.
    pub(crate) fn is_client_facing(&self, index: u32) -> bool {
        self.find_role(index) >= Some(InterfaceRole::ClientSubnet)
    }

    /// Returns the indices of the attached interfaces that can receive client traffic.
    pub(crate) fn client_facing_interfaces(&self) -> BTreeSet<u32> {
        let mut attached = self.attached_interfaces();
        attached.retain(|index| self.is_client_facing(*index));
        attached
    }

    /// Returns the client-facing subset of `interfaces`, with uplinks first. BGP takes its router
    /// ID from the first entry, which must not change when another interface is discovered.
    pub(crate) fn list_client_facing_interfaces_uplinks_first(
        &self,
        interfaces: &BTreeSet<u32>,
    ) -> Vec<u32> {
        let mut ordered: Vec<u32> = interfaces.iter().copied().collect();
        ordered.retain(|index| self.is_client_facing(*index));
        ordered.sort_by_key(|index| self.find_role(*index) != Some(InterfaceRole::Uplink));
        ordered
    }

    /// Returns the name and index of each attached interface on which the VIP `ip` may be
    /// announced.
    pub(crate) fn interfaces_allowed_to_announce_vip(
        &self,
        ip: IpAddr,
    ) -> impl Iterator<Item = (&str, u32)> {
        let role = |index: u32| self.find_role(index);
        // Of several interfaces in the VIP's subnet, those with the highest role announce it.
        let best_role = self.interfaces_with_subnet_containing(ip).map(role).max();
        let attachments = self.bpf_attachments.values();
        attachments
            .map(|attachment| (attachment.interface.as_str(), attachment.ifindex))
            .filter(move |&(_, index)| {
                let mut on_link = self.interfaces_with_subnet_containing(ip);
                role(index) >= Some(InterfaceRole::L2Advertised)
                    || Some(role(index)) == best_role && on_link.any(|other| other == index)
            })
    }

    /// Returns the interfaces of which at least one must be up for this node to serve the VIP `ip`:
    /// those of the `announcing` interfaces whose subnet contains `ip`, or all if there is none.
    pub(crate) fn interfaces_required_for_vip(
        &self,
        ip: IpAddr,
        announcing: BTreeSet<u32>,
    ) -> BTreeSet<u32> {
        let is_uplink = |index: &u32| self.find_role(*index) == Some(InterfaceRole::Uplink);
        // An uplink without ARP or NDP, such as a tunnel, does not keep a VIP of its subnet from
        // being announced on the other uplinks.
        let are_all_uplinks = announcing.iter().all(is_uplink);
        let is_exempt = |index: u32| {
            are_all_uplinks
                && self.announce_support(ip, index) == InterfaceAnnounceSupport::Unsupported
        };
        let on_link = self.interfaces_with_subnet_containing(ip);
        let on_link = on_link.filter(|index| announcing.contains(index) && !is_exempt(*index));
        let on_link: BTreeSet<u32> = on_link.collect();
        if on_link.is_empty() {
            announcing
        } else {
            on_link
        }
    }

    fn announce_support(&self, ip: IpAddr, index: u32) -> InterfaceAnnounceSupport {
        InterfaceAnnounceSupport::for_vip_on_interface(ip, index, &self.by_index)
    }

    /// Returns the reason why the `announcing` interfaces cannot bring clients to the VIP `ip`, or
    /// `None` if they can.
    pub(crate) fn find_link_fault(
        &self,
        ip: IpAddr,
        announcing: BTreeSet<u32>,
    ) -> Option<LinkFault> {
        let required = self.interfaces_required_for_vip(ip, announcing);
        let has_support = |support| {
            let indices = required.iter();
            indices.filter(move |index| self.announce_support(ip, **index) == support)
        };
        if has_support(InterfaceAnnounceSupport::Ready)
            .next()
            .is_some()
        {
            return None;
        }
        let down = has_support(InterfaceAnnounceSupport::LinkDown);
        let down = down.filter_map(|index| self.by_index.get(index));
        let down = down.map(|link| match link.up {
            true => format!("interface {} has no carrier", link.name),
            false => format!("interface {} is down", link.name),
        });
        let down: Vec<String> = down.collect();
        Some(match down.is_empty() {
            true => LinkFault::NoInterface,
            false => LinkFault::Down(down.join(", ")),
        })
    }

    /// Returns a fault if another program has removed or bypassed Naru's TC programs on all
    /// `announcing` interfaces on which clients could reach the VIP `ip`.
    pub(crate) fn find_hook_fault(
        &self,
        ip: IpAddr,
        announcing: BTreeSet<u32>,
    ) -> Option<LinkFault> {
        if self.hook_faults.is_empty() {
            return None;
        }
        let required = self.interfaces_required_for_vip(ip, announcing).into_iter();
        let ready = required
            .filter(|index| self.announce_support(ip, *index) == InterfaceAnnounceSupport::Ready);
        let faults: Option<Vec<_>> = ready.map(|index| self.hook_faults.get(&index)).collect();
        Some(LinkFault::HookLost(faults?.first()?.to_string()))
    }

    /// Returns the addresses of a selected interface, each with its prefix length.
    pub(crate) fn list_subnets_of(&self, interface: u32) -> impl Iterator<Item = IpNet> {
        let subnets = self.plan.subnets.iter();
        subnets.filter_map(move |(index, subnet)| (*index == interface).then_some(*subnet))
    }

    /// Returns the subnets of the interfaces that the BPF programs are attached to, each with its
    /// interface name. They are an input to electing the node that announces each VIP.
    pub(crate) fn attached_subnets(&self) -> InterfaceSubnets {
        let attached = self.attached_interfaces();
        let subnets = self.plan.subnets.iter();
        subnets
            .filter(|(index, _)| attached.contains(index))
            .filter_map(|(index, subnet)| {
                Some((self.by_index.get(index)?.name.clone(), subnet.trunc()))
            })
            .collect()
    }

    /// Returns the indices of the attached interfaces that had a carrier in the last snapshot.
    pub(crate) fn attached_interfaces_with_carrier(&self) -> BTreeSet<u32> {
        let mut attached = self.attached_interfaces();
        attached.retain(|index| self.by_index.get(index).is_some_and(|link| link.carrier));
        attached
    }

    fn interfaces_with_subnet_containing(&self, ip: IpAddr) -> impl Iterator<Item = u32> {
        let subnets = self.plan.subnets.iter();
        subnets.filter_map(move |(index, subnet)| subnet.contains(&ip).then_some(*index))
    }

    /// Finds the interfaces with native XDP that can send redirected frames. Returns whether they have
    /// changed, which the kernel does not report as a change of the link.
    pub(crate) fn refresh_xdp_redirect_targets(&mut self) -> bool {
        let attachments = self.bpf_attachments.values();
        let native = attachments.filter(|attachment| attachment.is_native_xdp);
        let mut targets = BTreeSet::from_iter(native.map(|attachment| attachment.ifindex));
        // XDP sends a frame back out of its own interface without a redirect.
        let has_other_interface = targets.len() > 1;
        targets.retain(|index| {
            let can_send = |link: &Link| match XdpFeatures::query(link.index) {
                Ok(features) => {
                    lb_datapath::can_send_redirected_frames(&link.card, features, link.mtu)
                }
                Err(error) => {
                    tracing::debug!("{}: its XDP features are unknown: {error}", link.name);
                    false
                }
            };
            has_other_interface && self.by_index.get(index).is_some_and(can_send)
        });
        std::mem::replace(&mut self.xdp_redirect_targets, targets) != self.xdp_redirect_targets
    }

    /// Plans the use of the interfaces anew, and updates their fallback SNAT addresses.
    pub(crate) fn update_plan(
        &mut self,
        options: PlanOptions<'_>,
        snapshot: &NetworkSnapshot,
        inputs: InterfaceDiscoveryInputs<'_>,
    ) {
        let backend_routes = inputs.backend_routes;
        let plan = plan_interfaces(options, snapshot, inputs, &self.previous_roles);
        for (index, planned) in &plan.interfaces {
            if let Some(link) = snapshot.links.get(index)
                && self.find_role(*index) != Some(planned.role)
            {
                tracing::info!("using interface {}: {}", link.name, planned.reason);
            }
        }
        for (name, attachment) in &self.bpf_attachments {
            match snapshot.links.get(&attachment.ifindex) {
                link if link.is_none_or(|link| link.name != *name) => {
                    tracing::warn!("interface {name} is gone");
                }
                _ if plan.interfaces.contains_key(&attachment.ifindex) => {}
                _ => tracing::info!(
                    "leaving {name}: it is neither discovered nor named by --interface"
                ),
            }
        }
        self.previous_roles = plan.list_roles();
        self.plan = plan;
        self.fallback_snat_addresses.retain(|(index, _), source| {
            self.plan.interfaces.contains_key(index) && snapshot.has_address(*source)
        });
        for route in backend_routes
            .backends_grouped_by_route
            .iter()
            .map(|group| &group.route)
        {
            if let Some((index, source)) = route.egress_ifindex.zip(route.preferred_source) {
                self.record_fallback_snat_address(index, source, snapshot);
            }
        }
    }

    /// Returns the findings about interfaces that are missing, whose packets do not reach Naru, or whose
    /// XDP program disturbs Calico.
    pub(crate) fn list_findings(&self) -> impl Iterator<Item = Finding> {
        let missing = self.plan.missing_interfaces.iter().map(|name| {
            let cause = format!("interface {name} does not exist, so the agent waits for it");
            Finding::new(FindingId::InterfaceMissing, name, cause)
        });
        let attachments = self.bpf_attachments.values();
        let beside_calico =
            attachments.filter(|attachment| self.has_calico && attachment.has_xdp());
        let beside_calico = beside_calico.map(|InterfaceAttachment { interface, .. }| {
            let cause = format!(
                "Naru has an XDP program on {interface}, and Calico delays every update of routes \
                 and policies while it tries to remove it"
            );
            Finding::new(FindingId::XdpBesideCalico, interface, cause)
        });
        missing
            .chain(beside_calico)
            .chain(self.hook_faults.values().cloned())
    }

    /// Records `source` as the fallback SNAT address of an interface, if it is a global address of
    /// the host.
    pub(crate) fn record_fallback_snat_address(
        &mut self,
        index: u32,
        source: IpAddr,
        snapshot: &NetworkSnapshot,
    ) {
        let mut addresses = snapshot.addresses.iter();
        if addresses.any(|address| address.addr == source && address.global) {
            self.fallback_snat_addresses
                .insert((index, Family::of(source)), source);
        }
    }

    /// Adds the facts about the interfaces that a snapshot lacks. An interface without an address of its own
    /// gets the source address that the kernel would choose as its SNAT address.
    pub(crate) fn complete_device_facts(&self, node_facts: &mut NodeFacts, options: &Options) {
        (node_facts.guest_subnets).clone_from(&self.plan.guest_subnets);
        for (index, device) in &mut node_facts.devices {
            let planned = self.plan.interfaces.get(index);
            device.is_side_network = planned.is_some_and(|planned| planned.is_side_network);
            device.is_vpn_with_default_route =
                device.is_side_network && self.find_role(*index) == Some(InterfaceRole::Uplink);
            device.refuses_xdp_redirect =
                device.has_native_xdp && !self.xdp_redirect_targets.contains(index);
        }
        for (&(index, family), &source) in &self.fallback_snat_addresses {
            if let Some(device) = node_facts.devices.get_mut(&index) {
                let snat = match family {
                    Family::V4 => &mut device.snat_v4,
                    Family::V6 => &mut device.snat_v6,
                };
                snat.get_or_insert_with(|| {
                    Snat::on_host_address(source, options.snat.ports_on_host_address.clone())
                });
            }
        }
    }

    /// Replaces the cached interfaces with those of `snapshot`. Returns the previous ones.
    pub(crate) fn update_from_snapshot(
        &mut self,
        snapshot: &NetworkSnapshot,
    ) -> BTreeMap<u32, Link> {
        self.has_calico = snapshot.has_calico();
        self.addresses_only_on_loopback = snapshot.list_addresses_only_on_loopback();
        std::mem::replace(&mut self.by_index, snapshot.links.clone())
    }

    pub(crate) fn has_carrier_towards_clients(&self) -> bool {
        !(self.client_facing_interfaces()).is_disjoint(&self.attached_interfaces_with_carrier())
    }

    /// Returns whether a client-facing interface has regained its carrier since the snapshot
    /// `before`.
    pub(crate) fn has_regained_carrier(&self, before: &BTreeMap<u32, Link>) -> bool {
        let mut attached = self.client_facing_interfaces().into_iter();
        attached.any(
            |index| match (before.get(&index), self.by_index.get(&index)) {
                (Some(before), Some(current)) => {
                    current.carrier && current.carrier_changes != before.carrier_changes
                }
                // The interface was deleted and created again.
                (None, Some(current)) => current.carrier && !before.is_empty(),
                (_, None) => false,
            },
        )
    }
}
