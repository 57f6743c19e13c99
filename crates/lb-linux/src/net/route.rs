//! The result of a route lookup, and the test that tells from it whether an endpoint is on this node.

use std::{collections::BTreeSet, net::IpAddr};

use nix::errno::Errno;
use rtnetlink::packet_route::{
    AddressFamily,
    route::{RouteAddress, RouteAttribute, RouteMessage, RouteType, RouteVia},
};

/// The result of a kernel route lookup for one destination.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Route {
    /// The route type: local, unicast or unreachable.
    pub kind: RouteKind,
    /// The index of the egress interface. For a local destination this is the loopback interface.
    pub egress_ifindex: Option<u32>,
    /// The next-hop router, or `None` if the destination is on-link.
    pub gateway: Option<IpAddr>,
    /// The source address that the kernel would use.
    pub preferred_source: Option<IpAddr>,
}

/// The type of a route, which determines what happens to a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RouteKind {
    /// The packet is delivered to this host.
    Local,
    /// The packet is sent out through an interface.
    Unicast,
    /// There is no route, or the route is of type unreachable, prohibit or blackhole.
    Unreachable,
    /// Broadcast, multicast and all other route types, which never lead to an endpoint.
    Other,
}

/// Whether an endpoint is on this node, judging by the route to it.
///
/// `attached` holds the interfaces that Naru receives packets on, and an endpoint behind one of
/// them is on the LAN. Behind any other interface, an on-link endpoint is a local pod (behind a
/// bridge such as cni0, or a host-side veth). An endpoint behind a gateway is on another node.
pub fn is_local_endpoint(route: &Route, attached: &BTreeSet<u32>) -> bool {
    match route.kind {
        RouteKind::Local => true,
        RouteKind::Unreachable | RouteKind::Other => false,
        RouteKind::Unicast => {
            let via_lan = route
                .egress_ifindex
                .is_some_and(|index| attached.contains(&index));
            !via_lan && route.gateway.is_none()
        }
    }
}

// === impl Route ===

impl Route {
    /// The result for a destination without a route.
    pub(super) const UNREACHABLE: Self = Self {
        kind: RouteKind::Unreachable,
        egress_ifindex: None,
        gateway: None,
        preferred_source: None,
    };

    /// Whether a route lookup's error means that the destination is unreachable. In the order
    /// listed, the errors stand for: no route, a route of type unreachable, prohibit or blackhole,
    /// and an unsupported family (`ipv6.disable=1`).
    pub(super) fn is_unreachable_errno(errno: Errno) -> bool {
        matches!(
            errno,
            Errno::ENETUNREACH
                | Errno::EHOSTUNREACH
                | Errno::EACCES
                | Errno::EINVAL
                | Errno::EOPNOTSUPP
        )
    }

    /// Builds the `RTM_GETROUTE` request for one destination.
    pub(super) fn lookup_request(destination: IpAddr) -> RouteMessage {
        let mut message = RouteMessage::default();
        (
            message.header.address_family,
            message.header.destination_prefix_length,
        ) = match destination {
            IpAddr::V4(_) => (AddressFamily::Inet, 32),
            IpAddr::V6(_) => (AddressFamily::Inet6, 128),
        };
        message
            .attributes
            .push(RouteAttribute::Destination(destination.into()));
        message
    }
}

impl From<RouteMessage> for Route {
    fn from(message: RouteMessage) -> Self {
        let kind = match message.header.kind {
            RouteType::Local => RouteKind::Local,
            RouteType::Unicast => RouteKind::Unicast,
            RouteType::Unreachable | RouteType::Prohibit | RouteType::BlackHole => {
                RouteKind::Unreachable
            }
            _ => RouteKind::Other,
        };
        let mut route = Self {
            kind,
            ..Self::UNREACHABLE
        };
        for attribute in message.attributes {
            match attribute {
                RouteAttribute::Oif(index) => route.egress_ifindex = Some(index),
                RouteAttribute::Gateway(addr) => route.gateway = to_ip(&addr),
                // An IPv4 destination behind an IPv6 router.
                RouteAttribute::Via(RouteVia::Inet(addr)) => route.gateway = Some(addr.into()),
                RouteAttribute::Via(RouteVia::Inet6(addr)) => route.gateway = Some(addr.into()),
                RouteAttribute::PrefSource(addr) => route.preferred_source = to_ip(&addr),
                _ => {}
            }
        }
        route
    }
}

fn to_ip(addr: &RouteAddress) -> Option<IpAddr> {
    match addr {
        RouteAddress::Inet(addr) => Some((*addr).into()),
        RouteAddress::Inet6(addr) => Some((*addr).into()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoint_is_local_only_if_on_the_host_or_on_link_on_an_interface_naru_is_not_attached_to() {
        let attached = BTreeSet::from([2]);
        let router = Some(IpAddr::from([192, 168, 56, 1]));
        let is_local = |kind, egress, gateway| {
            let route = Route {
                kind,
                egress_ifindex: egress,
                gateway,
                preferred_source: None,
            };
            is_local_endpoint(&route, &attached)
        };
        use RouteKind::{Local, Other, Unicast, Unreachable};
        assert!(is_local(Local, Some(1), None), "an address of the host");
        assert!(is_local(Unicast, Some(5), None), "a pod behind cni0");
        assert!(!is_local(Unicast, Some(2), None), "a host on the LAN");
        assert!(!is_local(Unicast, Some(2), router), "a routed pod");
        assert!(!is_local(Unicast, Some(6), router), "a pod by a tunnel");
        assert!(!is_local(Unreachable, None, None), "no route");
        assert!(!is_local(Other, Some(5), None), "a multicast route");
    }

    #[test]
    fn parses_interface_gateway_and_source_from_a_route_message() {
        let mut message = Route::lookup_request(IpAddr::from([10, 244, 2, 9]));
        message.header.kind = RouteType::Unicast;
        message.attributes.extend([
            RouteAttribute::Oif(3),
            RouteAttribute::Via(RouteVia::Inet6("fe80::1".parse().unwrap())),
            RouteAttribute::PrefSource(IpAddr::from([10, 0, 0, 1]).into()),
        ]);
        assert_eq!(
            Route::from(message),
            Route {
                kind: RouteKind::Unicast,
                egress_ifindex: Some(3),
                gateway: Some("fe80::1".parse().unwrap()),
                preferred_source: Some(IpAddr::from([10, 0, 0, 1])),
            }
        );
    }
}
