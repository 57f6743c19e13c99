//! The host's network interfaces, and the attachment of the BPF programs to them.

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    net::IpAddr,
};

use ipnet::IpNet;
use lb_common::Family;
use lb_model::{DesiredState, NodeFacts, Snat};
use lb_node::{
    announce::InterfaceAnnounceSupport,
    datapath::{AttachMode, Datapath, DatapathError, InterfaceAttachment},
    net::{Link, LinkKind, NetworkSnapshot},
};

use super::{
    attach_mode,
    attach_turns::XdpAttachTimeSlot,
    discovery::{InterfaceDiscovery, InterfaceDiscoveryInputs, InterfaceRole},
    interfaces::{InterfaceSelector, is_discovery_enabled},
    side_interfaces::select_non_announcing_client_interfaces,
};
use crate::{
    agent::Options,
    election::InterfaceSubnets,
    findings::{Finding, FindingId},
};

/// The host's network interfaces as of the last netlink snapshot, with their roles and BPF
/// attachments.
#[derive(Default)]
pub(crate) struct HostInterfaces {
    /// All interfaces of the host, by interface index.
    pub(crate) by_index: BTreeMap<u32, Link>,
    /// The interfaces that the BPF programs are attached to, by interface name.
    pub(crate) bpf_attachments: BTreeMap<String, InterfaceAttachment>,
    /// The names of required interfaces that do not exist: named by `--interface`, or deleted while
    /// they had the default route.
    pub(crate) missing_interfaces: Vec<String>,
    pub(crate) discovery: InterfaceDiscovery,
    /// The interfaces selected for attaching the BPF programs, by index, each with the reason
    /// (uplink, client subnet, backends only …).
    roles_by_ifindex: BTreeMap<u32, InterfaceRole>,
    /// The indices of the interfaces that get the TC programs only because clients may be behind them,
    /// such as a VPN. See [`super::side_interfaces`].
    non_announcing_client_interfaces: BTreeSet<u32>,
    /// The attachments of the TC programs to side interfaces, by index. A side interface, such as a
    /// VPN, is needed neither for announcing VIPs nor for backends, but clients may be behind it.
    pub(crate) non_announcing_client_attachments: BTreeMap<u32, InterfaceAttachment>,
    /// The subnets of the selected interfaces, and the prefixes that pools lease there, each with its
    /// interface index. Pod overlays are excluded.
    subnets: Vec<(u32, IpNet)>,
    /// SNAT addresses for interfaces that have no address of their own, taken from the preferred
    /// source of their routes.
    fallback_snat_addresses: BTreeMap<(u32, Family), IpAddr>,
    /// The attached interfaces whose packets do not reach the TC programs, each with the reason.
    pub(crate) hook_faults: BTreeMap<u32, Finding>,
    /// The interfaces that have been reported as stripping VLAN tags under `--attach native`.
    ifindexes_warned_about_vlan_stripping: BTreeSet<u32>,
}

/// A failure to attach the BPF programs to an interface, or to detach them.
pub(crate) struct AttachFailure {
    pub(crate) message: String,
    /// Whether the failure makes a starting agent exit. A failure to attach is fatal only on an
    /// uplink.
    pub(crate) is_fatal: bool,
}

impl AttachFailure {
    fn non_fatal(error: impl ToString) -> Self {
        Self {
            message: error.to_string(),
            is_fatal: false,
        }
    }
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
        "no interface can answer ARP or NDP for the address; compare --interface and the interfaces \
         of the L2Advertisement with `naru status`"
    )]
    NoInterface,
}

impl HostInterfaces {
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
        self.roles_by_ifindex.keys().copied()
    }

    /// Returns the indices of all interfaces with Naru's BPF programs, including those that have them
    /// only because clients may be behind them, such as a VPN.
    pub(crate) fn list_interfaces_with_programs(&self) -> BTreeSet<u32> {
        let mut interfaces = self.attached_interfaces();
        interfaces.extend(self.non_announcing_client_attachments.keys());
        interfaces
    }

    /// Returns whether the interface is selected for attachment in order to receive client traffic,
    /// and not only to reach backends.
    pub(crate) fn is_client_facing(&self, index: u32) -> bool {
        self.roles_by_ifindex.get(&index) >= Some(&InterfaceRole::ClientSubnet)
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
        ordered
            .sort_by_key(|index| self.roles_by_ifindex.get(index) != Some(&InterfaceRole::Uplink));
        ordered
    }

    /// Returns the attached client-facing interfaces, uplinks first.
    pub(crate) fn list_uplinks<'a>(&self, snapshot: &'a NetworkSnapshot) -> Vec<&'a Link> {
        let indices = self.list_client_facing_interfaces_uplinks_first(&self.attached_interfaces());
        indices
            .iter()
            .filter_map(|index| snapshot.links.get(index))
            .collect()
    }

    /// Returns the name and index of each attached interface on which the VIP `ip` may be
    /// announced.
    pub(crate) fn interfaces_allowed_to_announce_vip(
        &self,
        ip: IpAddr,
    ) -> impl Iterator<Item = (&str, u32)> {
        let role = |index: u32| self.roles_by_ifindex.get(&index).copied();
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
        let is_uplink =
            |index: &u32| self.roles_by_ifindex.get(index) == Some(&InterfaceRole::Uplink);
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
        let subnets = self.subnets.iter();
        subnets.filter_map(move |(index, subnet)| (*index == interface).then_some(*subnet))
    }

    /// Returns the subnets of the interfaces that the BPF programs are attached to, each with its
    /// interface name. They are an input to electing the node that announces each VIP.
    pub(crate) fn attached_subnets(&self) -> InterfaceSubnets {
        let attached = self.attached_interfaces();
        let subnets = self.subnets.iter();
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
        let subnets = self.subnets.iter();
        subnets.filter_map(move |(index, subnet)| subnet.contains(&ip).then_some(*index))
    }

    /// Selects the interfaces to attach to, and updates their subnets, their fallback SNAT
    /// addresses and the list of missing interfaces.
    pub(crate) fn select_interfaces_to_attach(
        &mut self,
        selectors: &[InterfaceSelector],
        snapshot: &NetworkSnapshot,
        inputs: &InterfaceDiscoveryInputs<'_>,
    ) {
        self.roles_by_ifindex = self
            .discovery
            .select_interfaces(selectors, snapshot, inputs);
        self.non_announcing_client_interfaces.clear();
        if is_discovery_enabled(selectors) && !inputs.serves_only_api_server_vip {
            let selected = &self.interfaces_selected_for_attachment().collect();
            self.non_announcing_client_interfaces = select_non_announcing_client_interfaces(
                snapshot,
                selected,
                inputs.backend_routes,
                !inputs.has_pods,
            );
        }
        let is_overlay = |index: &u32| {
            snapshot
                .links
                .get(index)
                .is_some_and(|link| link.is_vxlan_with_static_peers)
        };
        self.subnets = self
            .interfaces_selected_for_attachment()
            .filter(|index| self.is_client_facing(*index) || !is_overlay(index))
            .flat_map(|index| snapshot.subnets(index).map(move |subnet| (index, subnet)))
            .collect();
        let leased = inputs
            .dhcp_leased_prefixes
            .iter()
            .filter_map(|&(name, prefix)| {
                let mut links = snapshot.links.values();
                let index = links.find(|link| link.name == name)?.index;
                let is_known = snapshot
                    .subnets(index)
                    .any(|subnet| subnet.contains(&prefix));
                (!is_known && self.roles_by_ifindex.contains_key(&index)).then_some((index, prefix))
            });
        self.subnets.extend(leased);
        self.fallback_snat_addresses.retain(|(index, _), source| {
            self.roles_by_ifindex.contains_key(index) && snapshot.has_address(*source)
        });
        for route in inputs
            .backend_routes
            .backends_grouped_by_route
            .iter()
            .map(|group| &group.route)
        {
            if let Some((index, source)) = route.egress_ifindex.zip(route.preferred_source) {
                self.record_fallback_snat_address(index, source, snapshot);
            }
        }

        let named = selectors.iter().filter_map(InterfaceSelector::exact_name);
        let required = named.chain(self.discovery.missing_default_route_interface());
        let missing = required.filter(|name| snapshot.link_named(name).is_err());
        self.missing_interfaces = missing.map(str::to_owned).collect();
    }

    /// Returns the findings about interfaces that are missing, or whose packets do not reach Naru.
    pub(crate) fn list_findings(&self) -> impl Iterator<Item = Finding> {
        let missing = self.missing_interfaces.iter().map(|name| {
            let cause = format!("interface {name} does not exist, so the agent waits for it");
            Finding::new(FindingId::InterfaceMissing, name, cause)
        });
        missing.chain(self.hook_faults.values().cloned())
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

    /// Fills in the SNAT address of each interface that has no address of its own, using the source
    /// address that the kernel would choose.
    pub(crate) fn add_fallback_snat_addresses(
        &self,
        node_facts: &mut NodeFacts,
        options: &Options,
    ) {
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
        std::mem::replace(&mut self.by_index, snapshot.links.clone())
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

    /// Attaches to the selected interfaces that are not attached yet, and detaches from all others.
    pub(crate) fn sync_attachments(
        &mut self,
        options: &Options,
        desired: Option<&DesiredState>,
        datapath: &mut Datapath,
        snapshot: &NetworkSnapshot,
    ) -> Vec<AttachFailure> {
        let mut failures = Vec::new();
        self.bpf_attachments.retain(|name, attachment| {
            let link = snapshot.links.get(&attachment.ifindex);
            let exists = link.is_some_and(|link| link.name == *name);
            if !exists {
                tracing::warn!("interface {name} is gone");
            }
            exists && self.roles_by_ifindex.contains_key(&attachment.ifindex)
        });
        self.non_announcing_client_attachments
            .retain(|index, _| self.non_announcing_client_interfaces.contains(index));
        let mut wanted = self.non_announcing_client_interfaces.clone();
        wanted.extend(self.interfaces_selected_for_attachment());
        match datapath.detach_interfaces_except(&wanted) {
            Ok(detached) => {
                for link in detached
                    .iter()
                    .filter_map(|index| snapshot.links.get(index))
                {
                    tracing::info!(
                        "detached from {}: it is neither discovered nor named by --interface",
                        link.name
                    );
                }
            }
            Err(error) => failures.push(AttachFailure {
                message: error.to_string(),
                is_fatal: true,
            }),
        }
        let vlans = snapshot.find_vlans_at_or_below_interfaces(wanted.into_iter());
        failures.extend(
            datapath
                .set_attached_vlans(&vlans)
                .err()
                .map(AttachFailure::non_fatal),
        );
        // Attach to backend-only interfaces first, because replies need reverse NAT from the first
        // request on.
        let mut selected: Vec<u32> = self.interfaces_selected_for_attachment().collect();
        selected.sort_by_key(|index| self.roles_by_ifindex.get(index).copied());
        for link in selected
            .iter()
            .filter_map(|index| snapshot.links.get(index))
        {
            if self.bpf_attachments.contains_key(&link.name) {
                continue;
            }
            let turn = XdpAttachTimeSlot::find_for_link(options, desired, link);
            if let Some(turn) = turn.filter(|turn| !turn.may_attach_now()) {
                failures.push(AttachFailure {
                    message: turn.describe_wait(&link.name),
                    is_fatal: false,
                });
                continue;
            }
            let mut outcome = self.attach_interface(options.attach_mode, datapath, link);
            if matches!(outcome, Err(DatapathError::XdpAlreadyAttached { .. }))
                && !link.has_xdp_program
            {
                outcome = self.attach_lower_device_of_attached_interface(
                    options.attach_mode,
                    datapath,
                    link,
                    snapshot,
                );
            }
            failures.extend(outcome.err().map(|error| AttachFailure {
                message: error.to_string(),
                is_fatal: self.roles_by_ifindex.get(&link.index) == Some(&InterfaceRole::Uplink),
            }));
        }
        let errors = self.sync_vlan_stripping(options.attach_mode, datapath, snapshot);
        failures.extend(errors.into_iter().map(AttachFailure::non_fatal));
        failures.extend(self.attach_non_announcing_client_interfaces(datapath, snapshot));
        failures
    }

    /// Attaches the TC programs to the interfaces that are selected only because clients may be behind
    /// them, such as a VPN, unless they have the programs already. Native XDP is not used there,
    /// because attaching it could reset a link that Naru does not otherwise need.
    fn attach_non_announcing_client_interfaces(
        &mut self,
        datapath: &mut Datapath,
        snapshot: &NetworkSnapshot,
    ) -> Vec<AttachFailure> {
        let mut failures = Vec::new();
        for link in self
            .non_announcing_client_interfaces
            .iter()
            .filter_map(|index| snapshot.links.get(index))
        {
            let Entry::Vacant(entry) = self.non_announcing_client_attachments.entry(link.index)
            else {
                continue;
            };
            match datapath.attach(&link.name, link.index, link.mac.map(|_| AttachMode::Tc)) {
                Ok(attachment) => {
                    tracing::info!("using interface {}: clients may be behind it", link.name);
                    entry.insert(attachment);
                }
                Err(error) => failures.push(AttachFailure::non_fatal(format!(
                    "{error}; clients behind this interface are not served. To leave it alone, name the others with --interface"
                ))),
            }
        }
        failures
    }

    /// Disables the NIC's VLAN tag stripping on the interfaces with native XDP, and restores it on all
    /// others. Call it after attaching, when it is known which interfaces have native XDP: some drivers
    /// without native XDP reset the NIC when this setting changes.
    fn sync_vlan_stripping(
        &mut self,
        requested: AttachMode,
        datapath: &mut Datapath,
        snapshot: &NetworkSnapshot,
    ) -> Vec<DatapathError> {
        let mut errors = Vec::new();
        let native = self.interfaces_with_native_xdp();
        for link in native.iter().filter_map(|index| snapshot.links.get(index)) {
            match datapath.disable_vlan_stripping(&link.name, link.index) {
                Ok(false) if snapshot.carries_vlans(link) => {
                    let outcome =
                        self.fall_back_to_tc_for_stripped_vlans(requested, datapath, link);
                    errors.extend(outcome.err());
                }
                outcome => errors.extend(outcome.err()),
            }
        }
        // An interface that failed to attach may still run the previous agent's native program.
        let attached = self.attached_interfaces();
        let mut keep = self.interfaces_with_native_xdp();
        let selected = self.interfaces_selected_for_attachment();
        keep.extend(selected.filter(|index| !attached.contains(index)));
        errors.extend(datapath.restore_vlan_stripping_except(&keep).err());
        errors
    }

    fn interfaces_with_native_xdp(&self) -> BTreeSet<u32> {
        let attachments = self.bpf_attachments.values();
        let native = attachments.filter(|attachment| attachment.is_native_xdp);
        native.map(|attachment| attachment.ifindex).collect()
    }

    /// Switches an interface whose driver always strips VLAN tags to TC, which sees them. Only
    /// warns if the operator has `requested` native XDP.
    fn fall_back_to_tc_for_stripped_vlans(
        &mut self,
        requested: AttachMode,
        datapath: &mut Datapath,
        link: &Link,
    ) -> Result<(), DatapathError> {
        let problem = "carries VLANs, and its driver hides their tags from native XDP";
        if requested == AttachMode::Native {
            if self
                .ifindexes_warned_about_vlan_stripping
                .insert(link.index)
            {
                tracing::warn!(
                    "{} {problem}, so clients in a VLAN may get no answer; use --attach auto",
                    link.name
                );
            }
            return Ok(());
        }
        tracing::info!("{} {problem}: using TC alone", link.name);
        self.bpf_attachments.remove(&link.name);
        self.attach_interface(AttachMode::Tc, datapath, link)
    }

    fn attach_interface(
        &mut self,
        requested: AttachMode,
        datapath: &mut Datapath,
        link: &Link,
    ) -> Result<(), DatapathError> {
        let role = self.roles_by_ifindex.get(&link.index).copied();
        let mode = attach_mode::select_xdp_mode(
            requested,
            link,
            role.unwrap_or(InterfaceRole::BackendsOnly),
        )?;
        let attachment = datapath.attach(&link.name, link.index, link.mac.map(|_| mode))?;
        self.bpf_attachments.insert(link.name.clone(), attachment);
        Ok(())
    }

    /// Attaches to the lower device of a tunnel, VLAN or bridge that Naru is already attached to.
    /// The kernel refuses XDP while an upper device has a program, so that program is detached
    /// briefly. No packet is lost, because generic XDP leaves all rewriting to the TC programs,
    /// which stay attached.
    fn attach_lower_device_of_attached_interface(
        &mut self,
        requested: AttachMode,
        datapath: &mut Datapath,
        link: &Link,
        snapshot: &NetworkSnapshot,
    ) -> Result<(), DatapathError> {
        let mut detached_uppers = Vec::new();
        for upper in self
            .interfaces_selected_for_attachment()
            .filter_map(|index| snapshot.links.get(&index))
        {
            let is_nic = matches!(upper.kind, LinkKind::Other | LinkKind::Veth);
            if !is_nic && datapath.detach_generic_xdp(upper.index)? {
                detached_uppers.push(upper);
            }
        }
        let mut outcome = self.attach_interface(requested, datapath, link);
        for upper in detached_uppers {
            self.bpf_attachments.remove(&upper.name);
            outcome = outcome.and(self.attach_interface(requested, datapath, upper));
        }
        outcome
    }
}
