//! Selects the routes to advertise to each BGP peer. A node advertises every VIP that it serves,
//! without an election. A floating address is advertised only by its owner.

use std::{
    cell::LazyCell,
    collections::{BTreeMap, BTreeSet},
    iter,
    net::{IpAddr, Ipv4Addr},
};

use ipnet::IpNet;
use kube_core::{Selector, SelectorExt};
use lb_bgp::{RoutesToAdvertise, Speaker};
use lb_common::{Family, hash::bytes_hash};
use lb_findings::{Finding, FindingId};
use lb_group::election::VipGroup;
use lb_linux::net::NetworkSnapshot;
use lb_model::{
    BgpAdvertisementConfig, DesiredState, FloatingRoute, Labels, Node, RouteAttributes,
    ServiceName, SessionStatus,
};

/// Seconds for which a BGP or BFD session may be down, for example while it connects, before an
/// outage is reported.
const OUTAGE_THRESHOLD_SECS: u64 = 5;

/// This node's BGP sessions, and the VIPs that it advertises over them.
#[derive(Debug, Default)]
pub(crate) struct BgpAdvertiser {
    speaker: Speaker,
    /// This node's candidate next-hop addresses on the client-facing interfaces, best first,
    /// each with the interface index.
    next_hop_candidates: Vec<(u32, IpAddr)>,
    /// This node's candidate next-hop addresses in each VRF, by VRF name, each with the interface
    /// index.
    next_hop_candidates_by_vrf: BTreeMap<String, Vec<(u32, IpAddr)>>,
    /// All addresses of this node, each with the prefix length of its subnet.
    host_networks: Vec<IpNet>,
    /// The global IPv4 addresses of the loopback interface.
    loopback_addresses: Vec<Ipv4Addr>,
    node_name_hash: u64,
    /// The VIPs currently advertised, each with the names of the BGP peers that it is advertised
    /// to.
    pub(crate) advertised_vips: BTreeMap<IpAddr, BTreeSet<String>>,
    /// The VIPs that this node does not serve, but whose most specific route is an aggregate that it
    /// advertises for other VIPs. Each comes with that aggregate.
    aggregate_by_unserved_vip: BTreeMap<IpAddr, IpNet>,
    /// The VIPs that this node has advertised by BGP at some time, including before the agent
    /// restarted. Their existing connections may have passed through this node.
    previously_advertised_vips: BTreeSet<IpAddr>,
}

impl BgpAdvertiser {
    /// Creates the advertiser, given the VIPs that the previous agent left in the maps.
    pub(crate) fn new(inherited_vips: BTreeSet<IpAddr>) -> Self {
        Self {
            previously_advertised_vips: inherited_vips,
            ..Self::default()
        }
    }

    /// Records this node's addresses, from which next hops and the router ID are chosen.
    /// `client_facing` lists interface indices in order of preference.
    pub(crate) fn update_host_addresses(
        &mut self,
        snapshot: &NetworkSnapshot,
        client_facing: Vec<u32>,
        node_name: &str,
        node: Option<&Node>,
    ) {
        self.next_hop_candidates.clear();
        for (interface, preferred) in snapshot.preferred_source_addresses(client_facing.into_iter())
        {
            // Linux prefers the newest IPv6 address, which may be another program's floating address.
            let mut subnets = snapshot.subnets(interface);
            let own = subnets.find(|subnet| {
                preferred.is_ipv6()
                    && subnet.contains(&preferred)
                    && node.is_some_and(|node| node.addresses.contains(&subnet.addr()))
            });
            let addresses = own
                .map(|subnet| subnet.addr())
                .into_iter()
                .chain([preferred]);
            self.next_hop_candidates
                .extend(addresses.map(|ip| (interface, ip)));
        }
        self.next_hop_candidates_by_vrf = snapshot.vrf_addresses();
        self.host_networks = snapshot.list_host_networks();
        let on_loopback = snapshot.addresses.iter().filter(|address| {
            let link = snapshot.links.get(&address.interface);
            address.global && link.is_some_and(|link| link.loopback)
        });
        self.loopback_addresses = on_loopback
            .filter_map(|address| as_ipv4(address.addr))
            .collect();
        self.node_name_hash = bytes_hash(node_name.as_bytes(), 0);
    }

    /// Returns the router ID for a node without IPv4 on its uplink: a loopback interface address that
    /// is not in `vips`, or else a hash of the node's name. VIPs and the addresses of other interfaces,
    /// such as `docker0`, are not used, because they are often the same on all nodes.
    fn derive_router_id(&self, vips: &BTreeSet<IpAddr>) -> Ipv4Addr {
        let mut candidates = self.loopback_addresses.iter().copied();
        let own = candidates.find(|ip| !ip.is_link_local() && !vips.contains(&IpAddr::V4(*ip)));
        let [first, second, third, fourth, ..] = self.node_name_hash.to_be_bytes();
        // Some routers accept only an identifier that looks like a unicast address.
        own.unwrap_or(Ipv4Addr::new(1 + first % 126, second, third, fourth))
    }

    /// Returns the floating addresses that this node advertises while it has them.
    pub(crate) fn list_routed_floating_addresses(
        &self,
        desired: &DesiredState,
    ) -> BTreeSet<IpAddr> {
        let routes = desired
            .plan_floating_routes(&self.host_networks)
            .into_iter();
        routes
            .filter_map(|(ip, route)| (route == FloatingRoute::Advertised).then_some(ip))
            .collect()
    }

    /// Returns whether this agent has advertised a VIP, or has found one in the maps.
    pub(crate) fn has_ever_advertised(&self) -> bool {
        !self.previously_advertised_vips.is_empty()
    }

    /// Records that `vips` are about to be advertised. Returns those advertised for the first time,
    /// whose existing connections have only passed through other nodes.
    pub(crate) fn record_newly_advertised_vips(
        &mut self,
        vips: &BTreeSet<IpAddr>,
    ) -> BTreeSet<IpAddr> {
        let gained = vips
            .difference(&self.previously_advertised_vips)
            .copied()
            .collect();
        self.previously_advertised_vips.extend(&gained);
        gained
    }

    /// Updates the BGP sessions, and the routes for the `allowed` VIPs that each peer receives. A peer
    /// is asked for a short restart time if it receives only `replaceable` ones.
    ///
    /// An agent that stops passes `kept_at_exit`. It withdraws the routes of all other VIPs, unless the user
    /// has asked for graceful restart. A node that `is_standby` for a floating address opens its sessions before it
    /// has a route, so that a fault of theirs shows before the failover.
    pub(crate) fn advertise_routes(
        &mut self,
        desired_with_addresses: &DesiredState,
        node_labels: &Labels,
        kept_at_exit: Option<&BTreeSet<IpAddr>>,
        allowed: &BTreeSet<IpAddr>,
        replaceable: &BTreeSet<IpAddr>,
        is_standby: bool,
    ) {
        let mut next_hops = self.next_hop_candidates.iter();
        let uplink_ipv4_address = next_hops.find_map(|(_, address)| as_ipv4(*address));
        let mut advertised: BTreeMap<IpAddr, BTreeSet<String>> = BTreeMap::new();
        let mut aggregate_by_unserved_vip = BTreeMap::new();
        let selected_peers = desired_with_addresses.bgp_peers.iter();
        let selected_peers =
            selected_peers.filter(|(_, peer)| selectors_match(&peer.node_selectors, node_labels));
        let sessions = selected_peers.filter_map(|(name, peer)| {
            let (allowed_routes, vips) =
                routes_for_peer(desired_with_addresses, node_labels, name, |ip| {
                    allowed.contains(&ip)
                });
            let configured = LazyCell::new(|| {
                routes_for_peer(desired_with_addresses, node_labels, name, |_| true)
            });
            // Open no session until there is a route to advertise. A peer drops the routes retained
            // by graceful restart once a new session starts. Also, if MetalLB runs on this node,
            // the peer would be asked for a needless second session.
            let keeps_session = || self.speaker.has_session(name) && !configured.0.is_empty();
            if allowed_routes.is_empty() && !is_standby && !keeps_session() {
                return None;
            }
            if allowed_routes.keys().any(is_aggregate) {
                let (configured_routes, configured_vips) = &*configured;
                aggregate_by_unserved_vip.extend(find_aggregates_that_draw_clients(
                    configured_vips.difference(&vips),
                    configured_routes,
                    &allowed_routes,
                ));
            }
            let (routes, vips) = match kept_at_exit.filter(|_| peer.graceful_restart != Some(true))
            {
                None => (allowed_routes, vips),
                Some(kept) => routes_for_peer(desired_with_addresses, node_labels, name, |ip| {
                    peer.offers_graceful_restart() && kept.contains(&ip)
                }),
            };
            let is_replaceable = !vips.is_empty() && vips.is_subset(replaceable);
            let restart_secs = peer.graceful_restart_secs(is_replaceable);
            for ip in vips {
                advertised.entry(ip).or_default().insert(name.clone());
            }
            let addresses = match &peer.vrf {
                None => Some(&self.next_hop_candidates),
                Some(vrf) => self.next_hop_candidates_by_vrf.get(vrf),
            };
            let advertisement = RoutesToAdvertise {
                routes,
                restart_secs,
                is_agent_stopping: kept_at_exit.is_some(),
                uplink_ipv4_address,
                fallback_router_id: self.derive_router_id(allowed),
                host_networks: self.host_networks.clone(),
                local_addresses: addresses.cloned(),
            };
            Some((name.clone(), (peer.clone(), advertisement)))
        });
        let sessions = sessions.collect();
        self.speaker.sync_sessions(sessions);
        self.advertised_vips = advertised;
        self.aggregate_by_unserved_vip = aggregate_by_unserved_vip;
    }

    /// Returns the state of each BGP session.
    pub(crate) fn session_statuses(&self) -> Vec<SessionStatus> {
        self.speaker.list_session_statuses()
    }

    /// Returns a finding for each BGP session that has been down for [`OUTAGE_THRESHOLD_SECS`]. It is a
    /// trouble if no working session advertises one of its VIPs.
    pub(crate) fn report_session_outages(&self) -> impl Iterator<Item = Finding> {
        let mut down = self.session_statuses();
        down.retain(|session| {
            !session.established && session.state_age_secs >= OUTAGE_THRESHOLD_SECS
        });
        let down_peers: BTreeSet<String> =
            down.iter().map(|session| session.name.clone()).collect();
        down.into_iter().map(move |session| {
            let mut peers_per_vip = self.advertised_vips.values();
            let cause = session.last_error.as_deref().unwrap_or("no answer");
            let bfd_cause = session.bfd.and_then(|bfd| bfd.error);
            let bfd_cause =
                bfd_cause.map_or_else(String::new, |cause| format!(". BFD is down too: {cause}"));
            let (name, address) = (&session.name, &session.peer_address);
            let loses_route =
                peers_per_vip.any(|peers| peers.contains(name) && peers.is_subset(&down_peers));
            let effect =
                format!("BGP with {name} ({address}) is down, so it sends no clients to this node");
            // The error alternates while the session tries to connect.
            Finding::new(FindingId::BgpSessionDown, name, effect)
                .with_evidence(format!("{cause}{bfd_cause}"))
                .demote_unless(loses_route)
        })
    }

    /// Returns each VIP that gets no route because none of its BGP sessions carries its address family,
    /// with its finding.
    pub(crate) fn list_vips_without_route(&self) -> impl Iterator<Item = (IpAddr, Finding)> {
        let unrouted = self.advertised_vips.iter().filter(|(ip, peers)| {
            let family = Family::of(**ip);
            peers
                .iter()
                .all(|peer| self.speaker.omits_family(peer, family))
        });
        unrouted.map(|(&ip, _)| {
            let family = Family::of(ip).name();
            let cause = format!("{ip} is not advertised, because no BGP session carries {family} routes");
            let finding = Finding::new(FindingId::FamilyNotAdvertised, ip, cause).with_remedy(format!(
                "enable that family on the router and with dualStackAddressFamily, and give this node a \
                 global {family} address"
            ));
            (ip, finding.demote_unless(!self.is_on_link(ip)))
        })
    }

    /// Returns the VIPs that this node does not serve but that lie within an aggregate route that it
    /// advertises, each with its finding. Routers send these VIPs' clients to this node.
    pub(crate) fn list_unserved_vips_in_aggregates(
        &self,
    ) -> impl Iterator<Item = (IpAddr, Finding)> {
        self.aggregate_by_unserved_vip.iter().map(|(&ip, aggregate)| {
            let cause = format!(
                "this node advertises {aggregate} for other addresses, and so draws clients of {ip}, which \
                 it does not serve, as with externalTrafficPolicy Local and no pod here"
            );
            (ip, Finding::new(FindingId::AggregateDrawsClients, ip, cause))
        })
    }

    /// Returns whether this node advertises `ip`, and clients on its LAN send to it through a router.
    pub(crate) fn is_reached_only_by_route(&self, ip: IpAddr) -> bool {
        self.advertised_vips.contains_key(&ip) && !self.is_on_link(ip)
    }

    /// Returns whether `client` is in one of this node's subnets, but needs a router to reach `vip`.
    pub(crate) fn is_neighbour_routed_to(&self, client: IpAddr, vip: IpAddr) -> bool {
        let mut networks = self.host_networks.iter();
        self.is_on_link(client)
            && (self.advertised_vips.contains_key(&vip) || self.is_on_link(vip))
            && !networks.any(|network| network.contains(&client) && network.contains(&vip))
    }

    /// Returns whether `ip` is in one of this node's subnets, where clients need no route to it.
    pub(crate) fn is_on_link(&self, ip: IpAddr) -> bool {
        self.host_networks
            .iter()
            .any(|network| network.contains(&ip))
    }

    /// Returns a finding for each established BGP session whose BFD session has been down for at
    /// least `OUTAGE_THRESHOLD_SECS`.
    pub(crate) fn report_bfd_outages(&self) -> impl Iterator<Item = Finding> {
        self.session_statuses().into_iter().filter_map(|session| {
            let bfd = session.bfd.filter(|_| session.established)?;
            let cause = bfd
                .error
                .filter(|_| bfd.state_age_secs >= OUTAGE_THRESHOLD_SECS)?;
            let message = format!(
                "BFD with {} ({}) is down, so the router would notice a failure of this node only \
                 after the BGP hold time: {cause}",
                session.name, session.peer_address
            );
            Some(Finding::from_error(
                FindingId::BfdSessionDown,
                session.name,
                message,
            ))
        })
    }

    /// Closes all BGP sessions.
    pub(crate) async fn close_sessions(&mut self) {
        self.speaker.stop_sessions().await;
    }
}

/// Returns the prefixes and path attributes to advertise to one BGP peer, and the VIPs that they
/// cover. Considers only the VIPs for which `serves` returns true.
fn routes_for_peer(
    desired_with_addresses: &DesiredState,
    node_labels: &Labels,
    peer_name: &String,
    serves: impl Fn(IpAddr) -> bool,
) -> (BTreeMap<IpNet, RouteAttributes>, BTreeSet<IpAddr>) {
    let mut routes: BTreeMap<IpNet, RouteAttributes> = BTreeMap::new();
    let mut vips = BTreeSet::new();
    let (no_labels, labels) = (Labels::new(), map_labels_by_service(desired_with_addresses));
    let services = desired_with_addresses.services.iter();
    let frontends = services.flat_map(|(name, service)| {
        let labels = labels.get(name).copied().unwrap_or(&no_labels);
        (service.frontends.iter()).map(move |frontend| (frontend.addr.ip(), labels))
    });
    let floating = (desired_with_addresses.floating_ips()).map(|ip| (ip, &no_labels));
    for (ip, labels) in frontends.chain(floating).filter(|(ip, _)| serves(*ip)) {
        let advertisements = desired_with_addresses.bgp_advertisements_for(ip);
        let matching = advertisements.filter(|advertisement| {
            advertisement_matches(advertisement, node_labels, labels, peer_name)
        });
        for advertisement in matching {
            let length = advertisement.aggregation_lengths[usize::from(ip.is_ipv6())];
            let Ok(net) = IpNet::new(ip, length) else {
                continue;
            };
            vips.insert(ip);
            let merged = routes.entry(net.trunc()).or_default();
            let attributes = &advertisement.attributes;
            merged.local_pref = merged.local_pref.max(attributes.local_pref);
            merged.as_path_prepends = merged.as_path_prepends.max(attributes.as_path_prepends);
            merged.communities.extend(&attributes.communities);
        }
    }
    (routes, vips)
}

/// Returns the VIPs with a BGPAdvertisement that none of `nodes` can advertise, because no node has a
/// matching advertisement, a matching BGP peer, and an endpoint if it needs one.
pub(crate) fn find_vips_without_advertiser(
    desired: &DesiredState,
    groups: &BTreeMap<IpAddr, VipGroup<'_>>,
    nodes: &BTreeMap<&String, &Node>,
) -> Vec<IpAddr> {
    let (no_labels, labels) = (
        Labels::new(),
        LazyCell::new(|| map_labels_by_service(desired)),
    );
    let advertises = |node: &Node, ip: IpAddr, service: &ServiceName| {
        let labels = labels.get(service).copied().unwrap_or(&no_labels);
        desired.bgp_peers.iter().any(|(peer_name, peer)| {
            let mut advertisements = desired.bgp_advertisements_for(ip);
            selectors_match(&peer.node_selectors, &node.labels)
                && advertisements.any(|advertisement| {
                    advertisement_matches(advertisement, &node.labels, labels, peer_name)
                })
        })
    };
    let unadvertised = groups.iter().filter(|(ip, group)| {
        let has_advertiser = || {
            nodes.iter().any(|(name, node)| {
                group.may_node_advertise_over_bgp(name)
                    && group
                        .service_names
                        .iter()
                        .any(|service| advertises(node, **ip, service))
            })
        };
        desired.bgp_advertisements_for(**ip).next().is_some() && !has_advertiser()
    });
    unadvertised.map(|(ip, _)| *ip).collect()
}

fn map_labels_by_service(desired: &DesiredState) -> BTreeMap<&ServiceName, &Labels> {
    let balancers = desired.address_requests.values();
    balancers
        .flat_map(|balancer| balancer.ports.keys().map(|port| (port, &balancer.labels)))
        .collect()
}

/// Returns whether `advertisement` selects the node, the Service and the peer.
fn advertisement_matches(
    advertisement: &BgpAdvertisementConfig,
    node_labels: &Labels,
    service_labels: &Labels,
    peer_name: &String,
) -> bool {
    selectors_match(&advertisement.node_selectors, node_labels)
        && selectors_match(&advertisement.service_selectors, service_labels)
        && (advertisement.peers.is_empty() || advertisement.peers.contains(peer_name))
}

/// Returns those `unserved_vips` whose most specific route among the `configured` ones is one that this node
/// has `advertised`, each with that route.
fn find_aggregates_that_draw_clients<'a>(
    unserved_vips: impl Iterator<Item = &'a IpAddr>,
    configured: &BTreeMap<IpNet, RouteAttributes>,
    advertised: &BTreeMap<IpNet, RouteAttributes>,
) -> impl Iterator<Item = (IpAddr, IpNet)> {
    unserved_vips.filter_map(|&ip| {
        let route = find_longest_match(configured, ip)?;
        advertised.contains_key(&route).then_some((ip, route))
    })
}

fn is_aggregate(route: &IpNet) -> bool {
    route.prefix_len() < route.max_prefix_len()
}

fn find_longest_match(routes: &BTreeMap<IpNet, RouteAttributes>, ip: IpAddr) -> Option<IpNet> {
    let mut prefixes = iter::successors(Some(IpNet::from(ip)), IpNet::supernet);
    prefixes.find(|prefix| routes.contains_key(prefix))
}

fn as_ipv4(ip: IpAddr) -> Option<Ipv4Addr> {
    match ip {
        IpAddr::V4(ip) => Some(ip),
        IpAddr::V6(_) => None,
    }
}

/// Returns whether any selector matches `labels`. An empty list of selectors matches everything.
fn selectors_match(selectors: &[Selector], labels: &Labels) -> bool {
    selectors.is_empty() || selectors.iter().any(|selector| selector.matches(labels))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::fixtures::{VIP, build_routed_state, build_snapshot};

    #[test]
    fn an_aggregate_draws_the_clients_of_an_unserved_vip_until_that_has_a_host_route() {
        let (mut desired, peer) = (build_routed_state(&["a"]), "192.168.56.1".to_owned());
        let host_routes = desired.bgp_advertisements.remove("bgp").unwrap();
        let aggregated = BgpAdvertisementConfig {
            aggregation_lengths: [24, 64],
            ..host_routes.clone()
        };
        let advertised = [("10.99.7.0/24".parse().unwrap(), RouteAttributes::default())].into();
        let mut report_after_adding = |name: &str, advertisement| {
            (desired.bgp_advertisements).insert(name.to_owned(), advertisement);
            let (configured, vips) = routes_for_peer(&desired, &Labels::new(), &peer, |_| true);
            let unserved = find_aggregates_that_draw_clients(vips.iter(), &configured, &advertised);
            let advertiser = BgpAdvertiser {
                aggregate_by_unserved_vip: unserved.collect(),
                ..BgpAdvertiser::default()
            };
            advertiser.list_unserved_vips_in_aggregates().next()
        };
        let (vip, finding) = report_after_adding("aggregated", aggregated).unwrap();
        assert_eq!((vip, finding.id()), (VIP, FindingId::AggregateDrawsClients));
        assert!(finding.is_trouble() && finding.to_string().contains("10.99.7.0/24"));
        assert_eq!(report_after_adding("host-routes", host_routes), None);
    }

    #[test]
    fn the_ipv6_next_hop_is_the_nodes_own_address_although_the_uplink_has_a_newer_one() {
        let snapshot = build_snapshot(&["fd00::50/64", "fd00::101/64"]);
        let find_next_hop = |node: Option<&Node>| {
            let mut advertiser = BgpAdvertiser::default();
            advertiser.update_host_addresses(&snapshot, vec![2], "a", node);
            advertiser.next_hop_candidates[0].1.to_string()
        };
        let node = Node {
            addresses: ["fd00::101".parse().unwrap()].into(),
            ..Node::default()
        };
        assert_eq!(find_next_hop(None), "fd00::50");
        assert_eq!(find_next_hop(Some(&node)), "fd00::101");
    }
}
