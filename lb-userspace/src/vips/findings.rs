//! Derives the findings about addresses that clients cannot reach.

use std::{
    cell::LazyCell,
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Instant,
};

use lb_datapath::Datapath;
use lb_findings::{Finding, FindingId, Symptom};
use lb_group::election::{IneligibleReason, VipGroup};
use lb_model::{Node, Service, ServiceName, TrafficPolicy};

use super::{Vips, routes};
use crate::{
    forwarding::LocalNode,
    peers::{members::GossipState, other_members::OtherMembers},
    state::apply::AppliedState,
};

impl Vips {
    pub(crate) fn list_findings(&self, node: &LocalNode, datapath: &Datapath) -> Vec<Finding> {
        let conflicts = self.list_address_conflicts(node.peers.gossip(), &node.applied, datapath);
        let unreachable = self
            .list_ownerless_addresses()
            .chain(conflicts.map(|(ip, finding, _)| (ip, finding)))
            .chain(self.bgp.list_vips_without_route())
            .chain(self.bgp.list_unserved_vips_in_aggregates())
            .chain(routes::list_vips_that_no_node_advertises(
                &node.options,
                node.peers.gossip(),
                &node.addresses,
            ))
            .chain(list_unserved_node_addresses(
                node.source.nodes(),
                &node.addresses.assigner().build_vip_groups(),
                |name| node.peers.gossip().is_node_down(name),
            ));
        // Without a backend, the trouble is the service's and not its address's.
        let with_backend =
            LazyCell::new(|| BTreeSet::from_iter(node.applied.list_vips_with_usable_backend()));
        let floating = &self.eligibility.candidacy_by_floating_address;
        unreachable
            .map(|(ip, finding)| {
                let is_needed = floating.contains_key(&ip) || with_backend.contains(&ip);
                let symptom = (!is_needed && finding.id() == FindingId::NoOwner)
                    .then_some(Symptom::NoBackendAt(ip));
                finding.demote_unless(is_needed).with_symptoms(symptom)
            })
            .chain(self.ownership.report_election_disagreements(Instant::now()))
            .chain(self.redundancy.list_findings())
            .chain(self.diagnosis.list_latent_faults())
            .chain(self.report_unheard_owners(node.peers.gossip()))
            .chain(self.eligibility.report_links_down())
            .chain(
                self.floating
                    .list_findings(&node.options.node_name, node.peers.gossip()),
            )
            .chain(self.bgp.report_session_outages())
            .chain(self.bgp.report_bfd_outages())
            .collect()
    }

    /// Returns whether the clients of a service of a file or flags go to other nodes, which serve them.
    pub(crate) fn is_served_by_other_nodes(
        &self,
        node: &LocalNode,
        name: &ServiceName,
        service: &Service,
    ) -> bool {
        // Clients choose the host of a wildcard or of a frontend on localhost themselves.
        if !node.options.config_source.is_plain()
            || service.has_wildcard()
            || !service.loopback_frontends.is_empty()
        {
            return false;
        }
        let (desired, members) = (
            &node.applied.desired,
            OtherMembers::from_gossip(node.peers.gossip()),
        );
        let draws_clients = |ip: IpAddr| {
            // An owner answers ARP and NDP also for a routed address, for which nobody asks.
            let is_only_routed = desired.is_advertised_by_bgp(service)
                && !self.bgp.is_on_link(ip)
                && !self.floating.installer.is_address_installed(ip);
            self.bgp.advertised_vips.contains_key(&ip)
                || self.ownership.announced_addresses().contains_key(&ip) && !is_only_routed
        };
        let mut addresses = service.frontends.iter().map(|frontend| frontend.addr.ip());
        addresses.all(|ip| !draws_clients(ip) && members.has_member_serving(name, ip))
    }

    /// Returns the addresses for which no node is elected, each with its finding.
    fn list_ownerless_addresses(&self) -> impl Iterator<Item = (IpAddr, Finding)> {
        let ownerless = self
            .ownership
            .list_addresses_without_elected_node(Instant::now());
        ownerless.map(|(ip, diagnosis)| {
            let finding = Finding::from_diagnosis(FindingId::NoOwner, ip, diagnosis);
            // Without an advertisement, no interface may announce the address, which is no fault of this node.
            let is_selected = self.ownership.find_local_ineligible_reason(ip)
                != Some(IneligibleReason::NotSelected);
            match self
                .eligibility
                .explain_fault(ip, &self.diagnosis)
                .filter(|_| is_selected)
            {
                Some(fault) => (
                    ip,
                    finding
                        .with_evidence(format!("on this node, {fault}"))
                        .with_symptoms([Symptom::Error(fault)]),
                ),
                None => (ip, finding),
            }
        })
    }

    /// Returns the addresses that this node could announce but for which another host answers ARP or
    /// NDP. Each comes with a finding, and with that host's name if it is a node. Leaves out members
    /// whose agent has stopped answering gossip: such a node has kept its address, and still serves the
    /// clients. Also leaves out addresses for which no client asks, because it has a route.
    pub(super) fn list_address_conflicts(
        &self,
        gossip: &GossipState,
        applied: &AppliedState,
        datapath: &Datapath,
    ) -> impl Iterator<Item = (IpAddr, Finding, Option<&String>)> {
        let electable = LazyCell::new(|| self.list_electable(applied, datapath));
        let failed_members = &gossip.membership_view.failed_members;
        self.ownership
            .list_conflicts(Instant::now())
            .filter(move |(ip, _, name)| {
                electable.contains(ip)
                    && !self.bgp.is_reached_only_by_route(*ip)
                    && name.is_none_or(|name| !failed_members.contains(name))
            })
    }

    /// Returns a finding for each node that answers for VIPs while its agent is not heard.
    fn report_unheard_owners(&self, gossip: &GossipState) -> impl Iterator<Item = Finding> {
        let failed_members = &gossip.membership_view.failed_members;
        let responders = self.ownership.list_conflicts(Instant::now());
        let owners =
            responders.filter_map(|(.., name)| name.filter(|name| failed_members.contains(*name)));
        owners.map(|name| {
            let cause =
                format!("{name} keeps answering for its addresses, but its agent is not heard");
            Finding::new(FindingId::OwnerUnheard, name, cause)
        })
    }
}

/// Returns each VIP that is the address of a node that cannot serve it, with its finding. No other node
/// can take such an address.
fn list_unserved_node_addresses<'a>(
    nodes: impl Iterator<Item = (&'a String, &'a Node)>,
    groups: &BTreeMap<IpAddr, VipGroup<'_>>,
    is_node_down: impl Fn(&str) -> bool,
) -> Vec<(IpAddr, Finding)> {
    let mut unserved = Vec::new();
    for (name, object) in nodes {
        for (&ip, group) in object
            .addresses
            .iter()
            .filter_map(|ip| groups.get_key_value(ip))
        {
            let is_local = group.external_traffic_policy == TrafficPolicy::Local;
            let (fault, remedy) = if is_node_down(name) {
                ("is down", "bring it back")
            } else if is_local && !group.has_serving_endpoint_on(name) {
                (
                    "has no pod of its Service, and externalTrafficPolicy is Local",
                    "run a pod there",
                )
            } else {
                continue;
            };
            let cause = format!("{ip} is the address of node {name}, which {fault}");
            let finding = Finding::new(FindingId::NodeAddressUnserved, ip, cause);
            unserved.push((
                ip,
                finding.with_remedy(format!("{remedy}, or use an address that can move")),
            ));
        }
    }
    unserved
}

#[cfg(test)]
mod tests {
    use lb_group::election::vip_groups;
    use lb_model::DesiredState;

    use super::*;
    use crate::tests::fixtures::{VIP, build_routed_state, edit_services};

    #[test]
    fn a_nodes_own_address_is_unserved_while_it_is_down_or_lacks_the_local_pod() {
        let node = Node {
            addresses: [VIP].into(),
            ..Node::default()
        };
        let report = |desired: &DesiredState, name: &str, is_down| {
            let name = name.to_owned();
            let nodes = [(&name, &node)].into_iter();
            let findings = list_unserved_node_addresses(nodes, &vip_groups(desired), |_| is_down);
            String::from_iter(findings.iter().map(|(_, finding)| finding.to_string()))
        };
        let mut desired = build_routed_state(&["a"]);
        assert_eq!(report(&desired, "b", false), "");
        assert!(report(&desired, "a", true).contains("node a, which is down"));
        edit_services(&mut desired, |service| {
            service.external_policy = TrafficPolicy::Local;
        });
        assert_eq!(report(&desired, "a", false), "");
        assert!(report(&desired, "b", false).contains("node b, which has no pod"));
    }
}
