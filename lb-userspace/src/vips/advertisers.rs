//! Decides which nodes may advertise a VIP by BGP, and to which of them a node passes the packets that a
//! router has sent to the wrong one. Does no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::LazyLock,
};

use lb_common::{Addr, PacketTooBigRelayTargets};
use lb_findings::{Finding, FindingId};
use lb_group::election::{EXCLUDE_LB_LABEL, VipGroup};
use lb_model::{DesiredState, Node, Service, TrafficPolicy};

use super::bgp;

use crate::diagnosis::misconfigurations::describe_choice_that_ecmp_breaks;

/// The properties of a member that the configuration does not list.
static UNLISTED_NODE: LazyLock<Node> = LazyLock::new(Node::default);

/// The configuration from which every node derives the same advertisers.
pub(super) struct Advertisers<'a> {
    pub(super) desired: &'a DesiredState,
    pub(super) groups: BTreeMap<IpAddr, VipGroup<'a>>,
    pub(super) ignores_exclude_label: bool,
}

impl Advertisers<'_> {
    /// Returns the node `name`, unless its label or its condition forbids it to advertise.
    fn find_allowed_node(&self, name: &str) -> Option<&Node> {
        let node = self.desired.nodes.get(name).unwrap_or(&UNLISTED_NODE);
        let is_excluded = node.labels.contains_key(EXCLUDE_LB_LABEL) && !self.ignores_exclude_label;
        (!is_excluded && !node.network_unavailable).then_some(node)
    }

    fn has_advertisement(&self, vip: IpAddr) -> bool {
        self.desired.bgp_advertisements_for(vip).next().is_some()
    }

    /// Returns whether the node `name` may advertise `vip`, and has the endpoints for it.
    pub(super) fn may_advertise_vip(&self, name: &str, vip: IpAddr) -> bool {
        let has_endpoints = self.groups.get(&vip).is_some_and(|group| {
            group.has_serving_endpoint() && group.may_node_advertise_over_bgp(name)
        });
        has_endpoints && self.find_allowed_node(name).is_some() && self.has_advertisement(vip)
    }

    fn find_vips_without_advertiser<'b>(
        &self,
        nodes: impl Iterator<Item = &'b String>,
    ) -> Vec<IpAddr> {
        let allowed = nodes.filter_map(|name| Some((name, self.find_allowed_node(name)?)));
        bgp::find_vips_without_advertiser(self.desired, &self.groups, &allowed.collect())
    }

    /// Returns those of `vips` that one of the `other_nodes` can advertise too.
    pub(super) fn select_shared_routes<'b>(
        &self,
        vips: &BTreeSet<IpAddr>,
        other_nodes: impl Iterator<Item = &'b String>,
    ) -> BTreeSet<IpAddr> {
        vips - &BTreeSet::from_iter(self.find_vips_without_advertiser(other_nodes))
    }

    /// Returns the `shared` routes if a router can drop them without breaking a connection, and otherwise none.
    ///
    /// A node with only such routes asks the router for a short graceful restart time, and cannot lengthen that time
    /// until its agent stops. So this checks every advertised service, including those without a pod on this node yet.
    pub(super) fn select_replaceable_routes(&self, shared: &BTreeSet<IpAddr>) -> BTreeSet<IpAddr> {
        let binds_connections_to_node = |service: &Service| {
            service.external_policy == TrafficPolicy::Local
                || service.is_announced_only
                || describe_choice_that_ecmp_breaks(service).is_some()
        };
        let mut services = self.desired.services.iter();
        let needs_routes = services.any(|(_, service)| {
            binds_connections_to_node(service) && self.desired.is_advertised_by_bgp(service)
        });
        match needs_routes {
            true => BTreeSet::new(),
            false => shared.clone(),
        }
    }

    /// Returns each VIP that depends on BGP but that none of the `running_nodes` may advertise, with its finding.
    pub(super) fn report_vips_without_advertiser<'b>(
        &self,
        running_nodes: impl Iterator<Item = &'b String>,
    ) -> Vec<(IpAddr, Finding)> {
        let vips = self.find_vips_without_advertiser(running_nodes).into_iter();
        let routed_only = vips.filter(|ip| self.groups[ip].announce_scope.is_empty());
        let report = |ip| {
            let cause = format!("no node advertises {ip} by BGP");
            (ip, Finding::new(FindingId::NoAdvertiser, ip, cause))
        };
        routed_only.map(report).collect()
    }

    /// Returns the VIPs in mode `announce` that only BGP leads to. Each comes with the node that follows
    /// `this_node` in the ring of its advertisers, among the sorted `peers` that it can forward to.
    pub(super) fn list_next_nodes_for_proxy<'b>(
        &self,
        this_node: &String,
        peers: impl Iterator<Item = &'b String>,
        can_forward_to: impl Fn(&str, IpAddr) -> bool,
    ) -> Vec<(IpAddr, Option<&'b String>)> {
        let (earlier, later): (Vec<_>, Vec<_>) = peers.partition(|name| *name < this_node);
        let of_proxy = self.groups.iter().filter(|(_, group)| {
            let names = group.service_names.iter();
            let mut services = names.filter_map(|name| self.desired.services.get(*name));
            group.announce_scope.is_empty() && services.any(|service| service.is_announced_only)
        });
        let with_next_node = of_proxy.map(|(&vip, group)| {
            let mut ring = later.iter().chain(&earlier).copied();
            let is_advertiser = |name: &&String| {
                group.may_node_advertise_over_bgp(name) && can_forward_to(name, vip)
            };
            (vip, ring.find(is_advertiser))
        });
        with_next_node.collect()
    }

    /// Returns the nodes to which `this_node` relays "packet too big" errors, for each advertised VIP with the
    /// traffic policy `Local`. `find_address` returns the address at which a peer gets the packets of a VIP.
    pub(super) fn select_packet_too_big_relays(
        &self,
        this_node: &str,
        find_address: impl Fn(&str, IpAddr) -> Option<IpAddr>,
    ) -> BTreeMap<IpAddr, PacketTooBigRelayTargets> {
        let local = self.groups.iter().filter(|(vip, group)| {
            group.external_traffic_policy == TrafficPolicy::Local && self.has_advertisement(**vip)
        });
        let relays = local.map(|(&vip, group)| {
            let find_target = |peer| find_address(peer, vip).map(Addr::from);
            let mut nodes = group.list_nodes_with_serving_endpoint();
            let mut later_nodes = nodes.clone().filter(|peer| *peer > this_node);
            let targets = PacketTooBigRelayTargets {
                target_for_errors_from_routers: nodes.find_map(find_target).unwrap_or_default(),
                target_for_errors_from_nodes: later_nodes.find_map(find_target).unwrap_or_default(),
            };
            (vip, targets)
        });
        relays.collect()
    }
}

#[cfg(test)]
mod tests {
    use lb_group::election::vip_groups;

    use super::*;
    use crate::tests::fixtures::{
        NODES, VIP, build_routed_state, edit_services, find_node_address,
    };

    fn with_state(desired: &DesiredState) -> Advertisers<'_> {
        Advertisers {
            desired,
            groups: vip_groups(desired),
            ignores_exclude_label: false,
        }
    }

    fn make_local(service: &mut Service) {
        service.external_policy = TrafficPolicy::Local;
    }

    fn list_advertisers(advertisers: &Advertisers<'_>) -> Vec<&'static str> {
        let names = NODES.iter().map(String::as_str);
        names
            .filter(|name| advertisers.may_advertise_vip(name, VIP))
            .collect()
    }

    #[test]
    fn a_node_advertises_unless_its_label_its_condition_or_the_traffic_policy_forbids_it() {
        let mut desired = build_routed_state(&["a", "b"]);
        assert_eq!(list_advertisers(&with_state(&desired)), ["a", "b", "c"]);
        edit_services(&mut desired, make_local);
        assert_eq!(list_advertisers(&with_state(&desired)), ["a", "b"]);
        let excluded = Node {
            labels: [(EXCLUDE_LB_LABEL.to_owned(), String::new())].into(),
            ..Node::default()
        };
        let unavailable = Node {
            network_unavailable: true,
            ..Node::default()
        };
        desired.nodes.insert("a".to_owned(), excluded);
        desired.nodes.insert("b".to_owned(), unavailable);
        let mut advertisers = with_state(&desired);
        assert_eq!(list_advertisers(&advertisers), [""; 0]);
        advertisers.ignores_exclude_label = true;
        assert_eq!(list_advertisers(&advertisers), ["a"]);
    }

    #[test]
    fn a_route_is_shared_or_missed_according_to_the_running_nodes_with_an_endpoint() {
        let mut desired = build_routed_state(&["a", "b"]);
        edit_services(&mut desired, make_local);
        let (advertisers, vips) = (with_state(&desired), BTreeSet::from([VIP]));
        let judge = |nodes: &[String]| {
            let findings = advertisers.report_vips_without_advertiser(nodes.iter());
            (
                advertisers.select_shared_routes(&vips, nodes.iter()).len(),
                Vec::from_iter(findings.iter().map(|(_, finding)| finding.id())),
            )
        };
        assert_eq!(judge(&NODES[1..]), (1, vec![]));
        assert_eq!(judge(&NODES[2..]), (0, vec![FindingId::NoAdvertiser]));
    }

    #[test]
    fn no_route_is_replaceable_beside_a_service_whose_connections_need_their_node() {
        let count_replaceable = |edit: fn(&mut Service)| {
            let mut desired = build_routed_state(&["a", "b"]);
            edit_services(&mut desired, edit);
            let shared = BTreeSet::from([find_node_address("c")]);
            with_state(&desired)
                .select_replaceable_routes(&shared)
                .len()
        };
        assert_eq!(count_replaceable(|_| {}), 1);
        let edits: [fn(&mut Service); 4] = [
            make_local,
            |service| service.is_announced_only = true,
            |service| service.set_by_user.forwarding_mode_is_set = true,
            |service| service.set_by_user.algorithm_is_set = true,
        ];
        assert_eq!(edits.map(count_replaceable), [0; 4]);
    }

    #[test]
    fn unknown_connections_of_the_proxy_go_round_the_ring_of_reachable_nodes() {
        let mut desired = build_routed_state(&["a"]);
        let list_next = |desired: &DesiredState, this_node: &String, unreachable: &str| {
            let peers = NODES.iter().filter(|name| *name != this_node);
            let can_forward_to = |name: &str, _| name != unreachable;
            with_state(desired).list_next_nodes_for_proxy(this_node, peers, can_forward_to)
        };
        let [a, b, c] = &*NODES;
        assert_eq!(list_next(&desired, b, ""), []);
        edit_services(&mut desired, |service| service.is_announced_only = true);
        assert_eq!(list_next(&desired, b, ""), [(VIP, Some(c))]);
        assert_eq!(list_next(&desired, c, ""), [(VIP, Some(a))]);
        assert_eq!(list_next(&desired, b, "c"), [(VIP, Some(a))]);
        edit_services(&mut desired, make_local);
        assert_eq!(list_next(&desired, a, ""), [(VIP, None)]);
    }

    #[test]
    fn a_packet_too_big_error_visits_each_node_with_a_local_endpoint_and_then_stops() {
        let mut desired = build_routed_state(&["a", "b", "c"]);
        let select_relays = |desired: &DesiredState, this_node: &str| {
            let find_address = |peer: &str, _| (peer != this_node).then(|| find_node_address(peer));
            let relays = with_state(desired).select_packet_too_big_relays(this_node, find_address);
            relays.get(&VIP).map(|targets| {
                [
                    targets.target_for_errors_from_routers,
                    targets.target_for_errors_from_nodes,
                ]
            })
        };
        assert_eq!(select_relays(&desired, "a"), None);
        edit_services(&mut desired, make_local);
        let [a, b, c] = ["a", "b", "c"].map(|name| Addr::from(find_node_address(name)));
        assert_eq!(select_relays(&desired, "a"), Some([b, b]));
        assert_eq!(select_relays(&desired, "b"), Some([a, c]));
        assert_eq!(select_relays(&desired, "c"), Some([a, Addr::default()]));
    }
}
