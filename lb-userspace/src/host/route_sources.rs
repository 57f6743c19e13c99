//! Makes `nat` flows leave from the `src` of the route to their backend, as the host's own connections do. The
//! link addresses of a routed host are often unknown to the rest of the network. Performs no I/O.

use std::{collections::BTreeMap, net::IpAddr};

use lb_common::Family;
use lb_linux::net::SnatConfig;
use lb_model::{NodeFacts, Snat};

use super::backend_routes::BackendRoutes;

impl BackendRoutes {
    /// Replaces the SNAT address of each interface whose routes to backends agree on a `src` that `is_usable`. Where
    /// they differ, gives each backend the `src` of its own route. An interface keeps its `--snat-address`.
    pub(crate) fn apply_route_sources(
        &self,
        node_facts: &mut NodeFacts,
        config: &SnatConfig,
        is_usable: impl Fn(IpAddr) -> bool,
    ) {
        let mut common_sources: BTreeMap<(u32, Family), Option<IpAddr>> = BTreeMap::new();
        for group in &self.backends_grouped_by_route {
            let source = group.configured_source.filter(|ip| is_usable(*ip));
            let Some(&backend) = group.backend_addresses.first() else {
                continue;
            };
            for &index in &group.egress_interfaces {
                let common = common_sources
                    .entry((index, Family::of(backend)))
                    .or_insert(source);
                common.take_if(|common| Some(*common) != source);
            }
        }
        let is_dedicated = |snat: &Snat| config.dedicated_addresses.contains(&snat.addr);
        for ((index, family), source) in common_sources {
            let (Some(source), Some(device)) = (source, node_facts.devices.get_mut(&index)) else {
                continue;
            };
            let snat = match family {
                Family::V4 => &mut device.snat_v4,
                Family::V6 => &mut device.snat_v6,
            };
            if !snat.as_ref().is_some_and(is_dedicated) {
                *snat = Some(Snat::on_host_address(
                    source,
                    config.ports_on_host_address.clone(),
                ));
            }
        }
        // Forwarded packets may take another route, as in a VRF, and a backend's source would apply there too.
        if self.has_policy_routing_for_forwarded_packets {
            return;
        }
        for group in &self.backends_grouped_by_route {
            let Some(source) = group.configured_source.filter(|ip| is_usable(*ip)) else {
                continue;
            };
            let devices = group
                .egress_interfaces
                .iter()
                .filter_map(|index| node_facts.devices.get(index));
            let mut snats = devices.filter_map(|device| match source {
                IpAddr::V4(_) => device.snat_v4.as_ref(),
                IpAddr::V6(_) => device.snat_v6.as_ref(),
            });
            if !snats.clone().any(is_dedicated) && snats.any(|snat| snat.addr != source) {
                let backends = group.backend_addresses.iter();
                (node_facts.route_source_by_backend)
                    .extend(backends.map(|backend| (*backend, source)));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use lb_linux::net::{Route, RouteKind};
    use lb_model::DeviceFacts;

    use super::*;
    use crate::host::backend_routes::BackendsWithSameRoute;

    const LINK: &str = "10.0.1.1";
    const IDENTITY: &str = "10.255.0.1";
    const FLOATING: &str = "10.99.7.1";

    fn parse_ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    /// Builds routes from each one's backend, interfaces and `src`.
    fn build_routes(rows: &[(&str, &[u32], Option<&str>)]) -> BackendRoutes {
        let groups = rows
            .iter()
            .map(|(backend, interfaces, source)| BackendsWithSameRoute {
                route: Route {
                    kind: RouteKind::Unicast,
                    egress_ifindex: interfaces.first().copied(),
                    gateway: None,
                    preferred_source: None,
                },
                egress_interfaces: interfaces.iter().copied().collect(),
                configured_source: source.map(parse_ip),
                on_other_node: false,
                backend_addresses: [parse_ip(backend)].into(),
            });
        let mut routes = BackendRoutes::default();
        routes.backends_grouped_by_route = groups.collect();
        routes
    }

    /// Applies `routes` to a host whose interfaces 2 and 3 have the source [`LINK`].
    fn apply(routes: &BackendRoutes, config: &SnatConfig) -> NodeFacts {
        let device = DeviceFacts {
            snat_v4: Some(Snat::on_host_address(parse_ip(LINK), 1_024..=65_535)),
            ..DeviceFacts::default()
        };
        let mut facts = NodeFacts {
            devices: [(2, device.clone()), (3, device)].into(),
            ..NodeFacts::default()
        };
        routes.apply_route_sources(&mut facts, config, |ip| ip != parse_ip(FLOATING));
        facts
    }

    fn list_ipv4_sources(facts: &NodeFacts) -> [String; 2] {
        [2, 3].map(|index| {
            facts.devices[&index]
                .snat_v4
                .as_ref()
                .unwrap()
                .addr
                .to_string()
        })
    }

    #[test]
    fn every_interface_of_a_route_gets_its_src_unless_that_is_floating_or_a_snat_address_comes_first()
     {
        let select = |interfaces: &[u32], source, config: &SnatConfig| {
            list_ipv4_sources(&apply(
                &build_routes(&[("10.2.0.21", interfaces, source)]),
                config,
            ))
        };
        let mut config = SnatConfig::default();
        assert_eq!(select(&[2], Some(IDENTITY), &config), [IDENTITY, LINK]);
        assert_eq!(select(&[2, 3], Some(IDENTITY), &config), [IDENTITY; 2]);
        assert_eq!(select(&[2], None, &config), [LINK; 2]);
        assert_eq!(select(&[2], Some(FLOATING), &config), [LINK; 2]);
        config.dedicated_addresses.push(parse_ip(LINK));
        assert_eq!(select(&[2], Some(IDENTITY), &config), [LINK; 2]);
    }

    #[test]
    fn the_src_of_one_route_does_not_reach_the_backends_of_another() {
        let mut routes = build_routes(&[
            ("10.2.0.21", &[2], Some(IDENTITY)),
            ("10.3.0.21", &[2], None),
            ("10.4.0.21", &[2, 3], Some(IDENTITY)),
            ("fd00:2::21", &[3], Some("fd00:255::1")),
        ]);
        let facts = apply(&routes, &SnatConfig::default());
        assert_eq!(list_ipv4_sources(&facts), [LINK, IDENTITY]);
        let ipv6 = facts.devices[&3].snat_v6.as_ref().unwrap();
        assert_eq!(ipv6.addr, parse_ip("fd00:255::1"));
        let own_sources =
            ["10.2.0.21", "10.4.0.21"].map(|backend| (parse_ip(backend), parse_ip(IDENTITY)));
        assert_eq!(facts.route_source_by_backend, own_sources.into());

        let with_snat_address = SnatConfig {
            dedicated_addresses: vec![parse_ip(LINK)],
            ..SnatConfig::default()
        };
        assert!(
            apply(&routes, &with_snat_address)
                .route_source_by_backend
                .is_empty()
        );
        routes.has_policy_routing_for_forwarded_packets = true;
        assert!(
            apply(&routes, &SnatConfig::default())
                .route_source_by_backend
                .is_empty()
        );
    }
}
