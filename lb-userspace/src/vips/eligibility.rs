//! Decides which addresses this node can serve, and on which interfaces it would announce them.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use lb_findings::{Finding, FindingId, Symptom};
use lb_group::{candidacy::Candidacies, election::VipGroup};
use lb_model::{DesiredState, Labels, TrafficPolicy};

use super::unplugged::UnpluggedVips;
use crate::{
    diagnosis::Diagnosis,
    host::links::{HostInterfaces, LinkFault},
};

/// An empty label set, used for a node that the configuration does not list.
static NO_LABELS: Labels = Labels::new();

/// The results of the self-tests and link checks that decide which addresses this node can serve.
#[derive(Debug, Default)]
pub(crate) struct VipEligibility {
    /// The VIPs that this node cannot serve because of its interfaces, each with the fault.
    link_faults: BTreeMap<IpAddr, LinkFault>,
    /// This node's priority and eligibility for each floating address.
    pub(crate) candidacy_by_floating_address: Candidacies,
    /// The VIPs whose endpoints are all on nodes that are down, while this node hears nobody.
    pub(crate) vips_cut_off_from_endpoints: BTreeSet<IpAddr>,
    /// The backends without a carrier, as of the last lookup of their routes.
    pub(crate) unplugged_backends: BTreeSet<IpAddr>,
    pub(crate) unplugged_vips: UnpluggedVips,
    /// The VIPs that this node reports as unable to announce, because other nodes have a different
    /// configuration and might otherwise elect this node for them.
    pub(crate) vips_declined_due_to_config_mismatch: BTreeSet<IpAddr>,
    /// Pairs of a VIP that this node owns and another node that has no backend for it.
    pub(crate) peers_without_backend: Vec<(IpAddr, String)>,
}

/// This node's interfaces, with the node's name and labels, which determine the L2Advertisements that
/// apply to them.
pub(crate) struct AnnouncingInterfaces<'a> {
    links: &'a HostInterfaces,
    node_name: &'a str,
    node_labels: &'a Labels,
}

impl<'a> AnnouncingInterfaces<'a> {
    pub(crate) fn new(
        links: &'a HostInterfaces,
        node_name: &'a str,
        desired: Option<&'a DesiredState>,
    ) -> Self {
        let node = desired.and_then(|desired| desired.nodes.get(node_name));
        Self {
            links,
            node_name,
            node_labels: node.map_or(&NO_LABELS, |node| &node.labels),
        }
    }

    /// Returns the attached interfaces on which the VIP is to be announced, given their roles and
    /// the L2Advertisements.
    pub(crate) fn select_for_vip(&self, ip: IpAddr, group: Option<&VipGroup<'_>>) -> BTreeSet<u32> {
        let is_advertised_on = |interface: &str| {
            group.is_none_or(|group| {
                group
                    .announce_scope
                    .allows_interface(self.node_labels, interface)
            })
        };
        self.links
            .interfaces_allowed_to_announce_vip(ip)
            .filter_map(|(name, index)| is_advertised_on(name).then_some(index))
            .collect()
    }
}

impl VipEligibility {
    /// Returns whether this node can serve the VIP: the BPF program forwards its test packets, the
    /// replies of some backend get reverse NAT, and the node is not cut off
    /// from all its endpoints. For a floating address, only this node's candidacy counts.
    pub(crate) fn can_serve_vip(&self, ip: IpAddr, diagnosis: &Diagnosis) -> bool {
        if let Some(candidacy) = self.candidacy_by_floating_address.get(&ip) {
            return candidacy.addresses_or_ineligibility_reason.is_ok();
        }
        diagnosis.is_vip_working(ip) && !self.vips_cut_off_from_endpoints.contains(&ip)
    }

    /// Returns the fault of this node that keeps it from serving a VIP, if there is one. A fault of
    /// an interface comes first, because it also makes the other checks fail.
    pub(crate) fn explain_fault(&self, ip: IpAddr, diagnosis: &Diagnosis) -> Option<String> {
        if let Some(candidacy) = self.candidacy_by_floating_address.get(&ip) {
            return candidacy.addresses_or_ineligibility_reason.clone().err();
        }
        self.link_faults
            .get(&ip)
            .map(ToString::to_string)
            .or_else(|| {
                let reason = diagnosis.explain_fault_of_vip(ip);
                let is_cut_off = self.vips_cut_off_from_endpoints.contains(&ip);
                let cut_off =
                    "this node reaches no other node, and all its backends are on other nodes";
                reason.or(is_cut_off.then(|| cut_off.to_owned()))
            })
    }

    /// Returns the services' VIPs that have endpoints which this node may use, but that it cannot serve, because
    /// a self-test fails or no required interface works. Records the faults of the interfaces.
    pub(crate) fn find_unservable_vips(
        &mut self,
        vip_groups: &BTreeMap<IpAddr, VipGroup<'_>>,
        interfaces: &AnnouncingInterfaces<'_>,
        diagnosis: &Diagnosis,
    ) -> BTreeSet<IpAddr> {
        let eligible = vip_groups.iter().filter(|(_, group)| {
            let has_cluster_policy = group.external_traffic_policy == TrafficPolicy::Cluster;
            !group.is_floating()
                && group.has_serving_endpoint()
                && (has_cluster_policy || group.has_serving_endpoint_on(interfaces.node_name))
        });
        let link_faults = eligible.clone().filter_map(|(&ip, group)| {
            let (links, selected) = (interfaces.links, interfaces.select_for_vip(ip, Some(group)));
            let link_fault = links.find_link_fault(ip, selected.clone());
            Some((
                ip,
                link_fault.or_else(|| links.find_hook_fault(ip, selected))?,
            ))
        });
        self.link_faults = link_faults.collect();
        eligible
            .map(|(&ip, _)| ip)
            .filter(|ip| self.link_faults.contains_key(ip) || !self.can_serve_vip(*ip, diagnosis))
            .collect()
    }

    /// Returns a finding for each interface that is down although VIPs or floating addresses need it.
    pub(crate) fn report_links_down(&self) -> impl Iterator<Item = Finding> {
        let candidacies = self.candidacy_by_floating_address.iter();
        let of_floating_addresses = candidacies.filter_map(|(&ip, candidacy)| {
            let fault = candidacy.link_fault.as_ref()?;
            let cause =
                format!("{fault}, so neither this host nor the clients behind it reach {ip}");
            (candidacy.first_ip_of_group == ip)
                .then(|| Finding::new(FindingId::FloatingLinkDown, ip, cause))
        });
        let mut vips_by_fault: BTreeMap<&String, (IpAddr, usize)> = BTreeMap::new();
        for (&ip, fault) in &self.link_faults {
            if let LinkFault::Down(fault) = fault {
                vips_by_fault.entry(fault).or_insert((ip, 0)).1 += 1;
            }
        }
        let of_vips = vips_by_fault.into_iter().map(|(fault, (ip, count))| {
            let vips = match count {
                1 => ip.to_string(),
                _ => format!("{ip} and {} more", count - 1),
            };
            Finding::new(
                FindingId::LinkDown,
                ip,
                format!("{fault}, so this node cannot announce {vips}"),
            )
            .with_symptoms([Symptom::Error(fault.clone())])
        });
        let unplugged = self
            .unplugged_vips
            .all
            .iter()
            .find(|ip| !self.link_faults.contains_key(ip));
        let of_backends = unplugged.map(|ip| {
            let cause = format!("the interface that leads to the backends of {ip} has no carrier");
            Finding::new(FindingId::LinkDown, ip, cause)
        });
        of_vips.chain(of_backends).chain(of_floating_addresses)
    }
}
