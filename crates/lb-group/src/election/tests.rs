use lb_model::{
    AddressRange, AddressRequest, DesiredState, Endpoint, EndpointCondition, Frontend,
    L2AdvertisementConfig, Labels, LoadBalancerName, Pool, Service, ServiceName,
};
use proptest::prelude::*;

use super::*;

const VIP: &str = "192.168.56.11";

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn split_names(text: &str) -> Vec<String> {
    text.split_whitespace().map(Into::into).collect()
}

/// The expected orders are those of MetalLB 0.16, computed with
/// `printf 'NODE#ADDRESS' | sha256sum`.
#[test]
fn nodes_are_ranked_in_the_same_order_as_in_metallb() {
    let cases = [
        ("alpha beta gamma", "192.168.56.11", "beta alpha gamma"),
        ("alpha beta gamma", "10.1.2.3", "gamma alpha beta"),
        ("alpha beta gamma", "2001:db8::1:0:0:5", "gamma alpha beta"),
    ];
    for (nodes, address, order) in cases {
        let ranked = rank_nodes_by_hash(ip(address), split_names(nodes)).map(|(node, _)| node);
        assert_eq!(ranked.collect::<Vec<_>>(), split_names(order), "{address}");
    }
}

/// Builds a service with the given VIPs and one endpoint on each of `endpoint_nodes`.
fn service(addresses: &[&str], endpoint_nodes: &[&str]) -> Service {
    Service {
        frontends: addresses
            .iter()
            .map(|text| Frontend::new((ip(text), 80).into(), lb_common::Protocol::Tcp))
            .collect(),
        endpoints: (1..)
            .zip(endpoint_nodes)
            .map(|(n, node)| {
                let endpoint = Endpoint {
                    weight: 1,
                    condition: EndpointCondition::Ready,
                    node: Some((*node).to_owned()),
                    name: None,
                    hints: None,
                };
                (([10, 244, 0, n], 80).into(), endpoint)
            })
            .collect(),
        ..Service::default()
    }
}

fn desired_with_services(
    services: impl IntoIterator<Item = (&'static str, Service)>,
) -> DesiredState {
    DesiredState {
        services: services
            .into_iter()
            .map(|(name, service)| (ServiceName(format!("default/{name}:80")), service))
            .collect(),
        ..DesiredState::default()
    }
}

fn ready_members(text: &str) -> BTreeMap<String, MemberElectionState> {
    split_names(text)
        .into_iter()
        .map(|name| (name, MemberElectionState::default()))
        .collect()
}

fn run_election(
    desired: &DesiredState,
    members: &BTreeMap<String, MemberElectionState>,
    sticky: bool,
) -> ElectionOutcome {
    let context = ElectionContext {
        members,
        nodes: &desired.nodes,
        no_preempt: sticky,
        ignore_exclude_from_lb_label: false,
    };
    elect_vip_owner(&vip_groups(desired)[&ip(VIP)], &context)
}

fn elect_winner(
    desired: &DesiredState,
    members: &BTreeMap<String, MemberElectionState>,
) -> Result<String, NoVipOwnerReason> {
    run_election(desired, members, false).winner
}

#[test]
fn vip_moves_to_the_next_candidate_when_a_node_becomes_ineligible() {
    let desired = desired_with_services([("web", service(&[VIP], &["gamma"]))]);
    let mut members = ready_members("gamma alpha beta");
    assert_eq!(elect_winner(&desired, &members), Ok("beta".to_owned()));
    members.get_mut("beta").unwrap().leaving = true;
    assert_eq!(elect_winner(&desired, &members), Ok("alpha".to_owned()));
    members.get_mut("alpha").unwrap().unservable_vips = [ip(VIP)].into();
    assert_eq!(elect_winner(&desired, &members), Ok("gamma".to_owned()));
    members.get_mut("gamma").unwrap().unservable_vips = [ip(VIP)].into();
    assert_eq!(
        elect_winner(&desired, &members),
        Err(NoVipOwnerReason::NoCandidate)
    );

    let mut labelled = desired.clone();
    let node = |label: &str| Node {
        labels: Labels::from([(label.to_owned(), String::new())]),
        ..Node::default()
    };
    labelled
        .nodes
        .insert("beta".to_owned(), node(EXCLUDE_LB_LABEL));
    let unavailable = Node {
        network_unavailable: true,
        ..Node::default()
    };
    labelled.nodes.insert("alpha".to_owned(), unavailable);
    let members = ready_members("gamma alpha beta");
    assert_eq!(elect_winner(&labelled, &members), Ok("gamma".to_owned()));
}

/// Returns members that rank beta, alpha, gamma by hash, of which only `on_link` have an interface
/// `eth1` in the subnet of the VIP.
fn members_with_subnets(on_link: &[&str]) -> BTreeMap<String, MemberElectionState> {
    let mut members = ready_members("alpha beta gamma");
    for (name, member) in &mut members {
        let subnet = match on_link.contains(&name.as_str()) {
            true => "192.168.56.0/24",
            false => "10.5.0.0/24",
        };
        member.subnets = [("eth1".to_owned(), subnet.parse().unwrap())].into();
    }
    members
}

#[test]
fn a_node_outside_the_vips_subnet_wins_only_if_no_node_inside_it_is_eligible() {
    let desired = desired_with_services([("web", service(&[VIP], &["gamma"]))]);
    let winner = |members: &_| run_election(&desired, members, true).winner.unwrap();
    assert_eq!(winner(&members_with_subnets(&[])), "beta");
    assert_eq!(winner(&members_with_subnets(&["alpha", "gamma"])), "alpha");

    let mut members = members_with_subnets(&["gamma"]);
    members.get_mut("beta").unwrap().announced_vips = [ip(VIP)].into();
    assert_eq!(winner(&members), "gamma", "despite --no-preempt");
    members.get_mut("gamma").unwrap().in_rejoin_hold_down = true;
    members.get_mut("gamma").unwrap().vips_failing_self_test = [ip(VIP)].into();
    assert_eq!(winner(&members), "gamma", "even as a last resort");
    members.get_mut("gamma").unwrap().unservable_vips = [ip(VIP)].into();
    assert_eq!(winner(&members), "beta");
}

#[test]
fn no_node_is_elected_without_a_serving_endpoint() {
    let mut desired = desired_with_services([("web", service(&[VIP], &["gamma"]))]);
    let set_condition = |desired: &mut DesiredState, condition| {
        desired.services.update_where(
            |_, _| true,
            |_, service| {
                for endpoint in service.endpoints.values_mut() {
                    endpoint.condition = condition;
                }
            },
        );
    };
    let members = ready_members("gamma alpha");
    set_condition(&mut desired, EndpointCondition::Draining);
    assert!(elect_winner(&desired, &members).is_ok());
    set_condition(&mut desired, EndpointCondition::Unhealthy);
    assert_eq!(
        elect_winner(&desired, &members),
        Err(NoVipOwnerReason::NoEndpoint)
    );
}

#[test]
fn a_node_with_open_connections_is_elected_only_while_no_node_has_a_backend() {
    let desired = desired_with_services([("web", service(&[VIP], &["gamma"]))]);
    let vips = BTreeSet::from([VIP.parse().unwrap()]);
    let mut members = ready_members("alpha beta gamma");
    for name in ["alpha", "beta"] {
        let member = members.get_mut(name).unwrap();
        (member.unservable_vips, member.lingering_vips) = (vips.clone(), vips.clone());
    }
    assert_eq!(elect_winner(&desired, &members), Ok("gamma".to_owned()));
    members.get_mut("gamma").unwrap().unservable_vips = vips.clone();
    for owner in ["alpha", "beta"] {
        let mut members = members.clone();
        members.get_mut(owner).unwrap().announced_vips = vips.clone();
        assert_eq!(elect_winner(&desired, &members), Ok(owner.to_owned()));
    }
    members.get_mut("alpha").unwrap().in_maintenance = true;
    assert_eq!(elect_winner(&desired, &members), Ok("beta".to_owned()));
    members.get_mut("beta").unwrap().lingering_vips.clear();
    assert_eq!(
        elect_winner(&desired, &members),
        Err(NoVipOwnerReason::NoCandidate)
    );
}

#[test]
fn traffic_policy_local_elects_only_nodes_with_a_local_endpoint() {
    let mut local = service(&[VIP], &["gamma"]);
    local.external_policy = TrafficPolicy::Local;
    let mut desired = desired_with_services([("web", local.clone())]);
    let members = ready_members("gamma alpha beta");
    assert_eq!(elect_winner(&desired, &members), Ok("gamma".to_owned()));
    // A second service with policy Cluster on the same VIP makes every node eligible.
    desired.services.insert(
        ServiceName("default/dns:53".to_owned()),
        service(&[VIP], &["alpha"]),
    );
    assert_eq!(elect_winner(&desired, &members), Ok("beta".to_owned()));
    // If the endpoint's node is unknown, every node is eligible and checks for itself.
    for endpoint in local.endpoints.values_mut() {
        endpoint.node = None;
    }
    let unknown = desired_with_services([("web", local)]);
    assert_eq!(elect_winner(&unknown, &members), Ok("beta".to_owned()));
}

#[test]
fn dual_stack_and_shared_addresses_are_grouped_to_fail_over_together() {
    let desired = desired_with_services([
        ("a", service(&["192.168.56.12", "fd00::12"], &["gamma"])),
        ("b", service(&["192.168.56.12"], &["gamma"])),
        ("c", service(&["fd00::12", "fd00::11"], &["gamma"])),
        ("d", service(&[VIP], &["gamma"])),
    ]);
    let groups = vip_groups(&desired);
    let group = &groups[&ip("fd00::11")];
    assert_eq!(group.ip_hashed_for_election, ip("192.168.56.12"));
    assert_eq!(group.addresses.len(), 3);
    assert_eq!(groups[&ip("fd00::12")], *group);
    assert_eq!(groups[&ip(VIP)].addresses.len(), 1);
}

/// Builds a desired state with a pool that contains `VIP`, a labelled Service that uses it, and the
/// given advertisements.
fn desired_with_pool(
    advertisements: impl IntoIterator<Item = L2AdvertisementConfig>,
) -> DesiredState {
    let mut desired = desired_with_services([("web", service(&[VIP], &["gamma"]))]);
    let pool = Pool {
        ranges: vec![AddressRange {
            first: ip("192.168.56.10"),
            last: ip("192.168.56.20"),
        }],
        auto_assign: true,
        avoid_buggy_ips: false,
        service_restrictions: None,
        labels: Labels::new(),
        ..Pool::default()
    };
    desired.pools.insert("lan".to_owned(), pool);
    let balancer = AddressRequest {
        namespace: "default".to_owned(),
        namespace_labels: Labels::new(),
        labels: Labels::from([("app".to_owned(), "web".to_owned())]),
        requested_addresses: Vec::new(),
        requested_pool: None,
        status_addresses: Vec::new(),
        former_addresses: Vec::new(),
        families: Vec::new(),
        prefer_dual_stack: false,
        ip_sharing_key: None,
        pod_selector: String::new(),
        external_policy: TrafficPolicy::Cluster,
        ports: BTreeMap::from([(
            ServiceName("default/web:80".to_owned()),
            lb_model::FrontendPorts::single(80, lb_common::Protocol::Tcp),
        )]),
    };
    desired
        .address_requests
        .insert(LoadBalancerName("default/web".to_owned()), balancer);
    for name in ["gamma", "alpha", "beta"] {
        let node = Node {
            labels: Labels::from([("name".to_owned(), name.to_owned())]),
            ..Node::default()
        };
        desired.nodes.insert(name.to_owned(), node);
    }
    for (n, advertisement) in (1..).zip(advertisements) {
        desired
            .l2_advertisements
            .insert(format!("l2-{n}"), advertisement);
    }
    desired
}

fn advertisement_for_pool(pool: &str) -> L2AdvertisementConfig {
    L2AdvertisementConfig {
        pools: BTreeSet::from([pool.to_owned()]),
        ..L2AdvertisementConfig::default()
    }
}

fn selector(key: &str, value: &str) -> kube_core::Selector {
    [(key.to_owned(), value.to_owned())].into_iter().collect()
}

#[test]
fn l2_advertisement_selectors_and_weights_determine_the_announcing_node() {
    let members = ready_members("gamma alpha beta");
    let elected = |advertisements: Vec<L2AdvertisementConfig>| {
        elect_winner(&desired_with_pool(advertisements), &members)
    };
    assert_eq!(elected(vec![]), Err(NoVipOwnerReason::NotAdvertised));
    assert_eq!(
        elected(vec![advertisement_for_pool("other")]),
        Err(NoVipOwnerReason::NotAdvertised)
    );
    assert_eq!(
        elected(vec![advertisement_for_pool("lan")]),
        Ok("beta".to_owned())
    );

    let only_gamma = L2AdvertisementConfig {
        node_selectors: vec![selector("name", "gamma")],
        ..advertisement_for_pool("lan")
    };
    assert_eq!(elected(vec![only_gamma.clone()]), Ok("gamma".to_owned()));
    let selects_no_node = L2AdvertisementConfig {
        node_selectors: vec![selector("name", "delta")],
        ..advertisement_for_pool("lan")
    };
    assert_eq!(
        elected(vec![selects_no_node.clone()]),
        Err(NoVipOwnerReason::NoCandidate)
    );
    assert_eq!(
        elected(vec![selects_no_node, only_gamma]),
        Ok("gamma".to_owned())
    );

    let for_other_service = L2AdvertisementConfig {
        service_selectors: vec![selector("app", "db")],
        ..advertisement_for_pool("lan")
    };
    assert_eq!(
        elected(vec![for_other_service]),
        Err(NoVipOwnerReason::NotAdvertised)
    );

    let preferring = |weight, name| L2AdvertisementConfig {
        weighted_node_preferences: vec![(weight, selector("name", name))],
        ..advertisement_for_pool("lan")
    };
    assert_eq!(
        elected(vec![preferring(1, "gamma")]),
        Ok("gamma".to_owned())
    );
    // The weights of all advertisements are summed.
    let split = vec![
        preferring(40, "gamma"),
        preferring(30, "alpha"),
        preferring(20, "alpha"),
    ];
    assert_eq!(elected(split), Ok("alpha".to_owned()));
}

#[test]
fn node_announces_on_the_interfaces_of_all_advertisements_that_select_it() {
    let advertise_on = |name: &str, interfaces: &[&str]| L2AdvertisementConfig {
        node_selectors: vec![selector("name", name)],
        interfaces: interfaces
            .iter()
            .map(|interface| (*interface).to_owned())
            .collect(),
        ..advertisement_for_pool("lan")
    };
    let desired = desired_with_pool([
        advertise_on("gamma", &["eth0"]),
        advertise_on("gamma", &["eth1"]),
        advertise_on("alpha", &[]),
    ]);
    let groups = vip_groups(&desired);
    let scope = &groups[&ip(VIP)].announce_scope;
    let allows =
        |node: &str, interface| scope.allows_interface(&desired.nodes[node].labels, interface);
    assert!(allows("gamma", "eth0") && allows("gamma", "eth1") && !allows("gamma", "eth2"));
    assert!(allows("alpha", "eth2"));
    assert!(!allows("beta", "eth0"));
}

#[test]
fn with_no_preempt_a_vip_stays_on_its_current_node_until_that_node_leaves() {
    let desired = desired_with_services([("web", service(&[VIP], &["gamma"]))]);
    let mut members = ready_members("gamma alpha beta");
    members.get_mut("gamma").unwrap().announced_vips = [ip(VIP)].into();
    assert_eq!(
        run_election(&desired, &members, false).winner,
        Ok("beta".to_owned())
    );
    assert_eq!(
        run_election(&desired, &members, true).winner,
        Ok("gamma".to_owned())
    );
    members.get_mut("gamma").unwrap().leaving = true;
    assert_eq!(
        run_election(&desired, &members, true).winner,
        Ok("beta".to_owned())
    );
}

#[test]
fn recently_rejoined_node_is_elected_only_if_no_other_node_is_eligible() {
    let desired = desired_with_services([("web", service(&[VIP], &["gamma"]))]);
    let mut members = ready_members("gamma beta");
    members.get_mut("beta").unwrap().in_rejoin_hold_down = true;
    assert_eq!(elect_winner(&desired, &members), Ok("gamma".to_owned()));
    members.get_mut("gamma").unwrap().unservable_vips = [ip(VIP)].into();
    assert_eq!(elect_winner(&desired, &members), Ok("beta".to_owned()));
    // A held-down node keeps a VIP that it already announces.
    members.get_mut("gamma").unwrap().unservable_vips = [].into();
    members.get_mut("beta").unwrap().announced_vips = [ip(VIP)].into();
    assert_eq!(
        run_election(&desired, &members, true).winner,
        Ok("beta".to_owned())
    );
}

proptest! {
    /// Removing a node other than the winner changes nothing, and a new node can only take the VIP
    /// itself.
    #[test]
    fn vip_moves_only_if_its_owner_leaves_or_a_joining_node_ranks_first(
        nodes in prop::collection::btree_set("[a-z]{1,6}", 1..9),
        new in "[a-z]{7}",
        leaves in any::<prop::sample::Index>(),
    ) {
        let desired = desired_with_services([("web", service(&[VIP], &["x"]))]);
        let members: BTreeMap<_, _> = nodes.iter().map(|name| (name.clone(), MemberElectionState::default())).collect();
        let before = elect_winner(&desired, &members).unwrap();
        let removed = nodes.iter().nth(leaves.index(nodes.len())).unwrap();
        let mut fewer = members.clone();
        fewer.remove(removed);
        if *removed != before {
            prop_assert_eq!(elect_winner(&desired, &fewer).unwrap(), before.clone());
        }
        let mut more = members;
        more.insert(new.clone(), MemberElectionState::default());
        let after = elect_winner(&desired, &more).unwrap();
        prop_assert!(after == before || after == new);
    }
}

#[test]
fn traffic_policy_local_prefers_a_node_with_a_ready_pod_to_one_with_terminating_pods() {
    let members = ready_members("gamma alpha beta");
    let mut service = service(&[VIP], &["beta", "gamma"]);
    service.external_policy = TrafficPolicy::Local;
    let on_beta = service.endpoints.values_mut().next().unwrap();
    on_beta.condition = EndpointCondition::Draining;
    let mut desired = desired_with_services([("web", service)]);
    assert_eq!(elect_winner(&desired, &members), Ok("gamma".to_owned()));
    // A terminating pod is better than no pod.
    let services = &mut desired.services;
    services.update_where(
        |_, _| true,
        |_, service| {
            service
                .endpoints
                .retain(|_, endpoint| endpoint.condition == EndpointCondition::Draining);
        },
    );
    assert_eq!(elect_winner(&desired, &members), Ok("beta".to_owned()));
}

#[test]
fn error_suggests_the_ignore_exclude_lb_flag_when_all_nodes_have_the_exclude_label() {
    let mut desired = desired_with_services([("web", service(&[VIP], &["cp"]))]);
    let labels = Labels::from([(EXCLUDE_LB_LABEL.to_owned(), String::new())]);
    let node = Node {
        labels,
        ..Node::default()
    };
    desired.nodes.insert("cp".to_owned(), node);
    let members = ready_members("cp");
    let explanation = run_election(&desired, &members, false)
        .explain_no_owner()
        .unwrap();
    assert!(
        explanation.cause.contains("not by cp")
            && explanation.remedy.contains("--ignore-exclude-lb"),
        "{explanation}"
    );
    let context = ElectionContext {
        members: &members,
        nodes: &desired.nodes,
        no_preempt: false,
        ignore_exclude_from_lb_label: true,
    };
    let elected = elect_vip_owner(&vip_groups(&desired)[&ip(VIP)], &context);
    assert_eq!(elected.winner, Ok("cp".to_owned()));
    assert_eq!(elected.explain_no_owner(), None);
}

#[test]
fn floating_address_goes_to_the_highest_priority_among_members_that_have_it_and_can_serve_it() {
    let addresses = [ip(VIP), ip("fd00::11")];
    let desired = DesiredState {
        floating_address_groups: vec![lb_model::FloatingAddressGroup {
            addresses: addresses
                .map(|ip| lb_model::FloatingAddressConfig {
                    address: ip.into(),
                    interface: None,
                })
                .into(),
            ..Default::default()
        }],
        ..DesiredState::default()
    };
    let member = |priority: Option<u32>, unservable_vips: &[IpAddr]| MemberElectionState {
        priority_by_floating_address: addresses
            .iter()
            .filter_map(|ip| Some((*ip, priority?)))
            .collect(),
        unservable_vips: unservable_vips.iter().copied().collect(),
        ..MemberElectionState::default()
    };
    let members = [
        ("faulty", member(Some(200), &addresses)),
        ("high", member(Some(150), &[])),
        ("low", member(Some(0), &[])),
        ("released", member(None, &[])),
    ];
    let context = ElectionContext {
        members: &members.map(|(name, state)| (name.to_owned(), state)).into(),
        nodes: &desired.nodes,
        no_preempt: false,
        ignore_exclude_from_lb_label: false,
    };
    for group in vip_groups(&desired).values() {
        let candidates = elect_vip_owner(group, &context).candidates;
        let order = candidates.iter();
        let order = order.map(|candidate| (candidate.node.as_str(), candidate.ineligible_reason));
        assert_eq!(
            order.collect::<Vec<_>>(),
            [
                ("high", None),
                ("low", None),
                ("released", Some(IneligibleReason::NotConfigured)),
                ("faulty", Some(IneligibleReason::VipUnavailable)),
            ]
        );
    }
}
