//! What is wanted of routers: whom to speak BGP to, and which addresses to tell.
//!
//! The meaning of every field is MetalLB's of the same name, as in [`super::lan`].

use std::{
    collections::BTreeSet,
    fmt,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    time::Duration,
};

use kube_core::Selector;
use lb_common::{Algorithm, Mode};

use super::{Desired, Frontend, Service, ServiceName};

/// A router that some nodes speak BGP to (BGPPeer).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Router {
    /// Where it listens; the port alone counts where it is found by an interface.
    pub address: SocketAddr,
    /// The interface with the router at its other end, where its address is not known.
    pub interface: Option<String>,
    /// Its autonomous system.
    pub asn: Asn,
    /// The one of the nodes.
    pub local_asn: u32,
    /// The VRF that it is reached by; none: the main one.
    pub vrf: Option<String>,
    /// The address that a node speaks from; none: that of the route.
    pub source: Option<IpAddr>,
    /// What a node calls itself; none: its IPv4 address.
    pub id: Option<Ipv4Addr>,
    /// How long the other side may be silent; zero: for ever.
    pub hold_time: Duration,
    /// How often a node says that it is there; none: three times in a hold time.
    pub keepalive: Option<Duration>,
    /// How long after a failure it is tried again.
    pub retry: Duration,
    /// What both sides sign TCP segments with (RFC 2385).
    pub password: Option<Password>,
    /// Whether it may be behind other routers.
    pub multihop: bool,
    /// Whether it keeps routes while an agent restarts (RFC 4724).
    pub restarts_gracefully: bool,
    /// Whether routes of the session's own address family alone are told.
    pub one_family: bool,
    /// How quickly its death is noticed (BFDProfile); none: after the hold time.
    pub detection: Option<Detection>,
    /// The nodes that speak to it; none: all.
    pub node_selectors: Vec<Selector>,
}

impl Router {
    /// Where it is, as people name it.
    pub fn place(&self) -> String {
        let address = || self.address.to_string();
        self.interface.clone().unwrap_or_else(address)
    }

    /// The device that all goes by; none: that of the route.
    pub fn device(&self) -> Option<&String> {
        self.interface.as_ref().or(self.vrf.as_ref())
    }
}

/// How BFD is spoken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Detection {
    /// The least pause between packets that are sent.
    pub transmit: Duration,
    /// The same of those that come.
    pub receive: Duration,
    /// How many may be missing.
    pub multiplier: u8,
    /// Whether the router begins.
    pub passive: bool,
    /// What packets that come over several hops have at least.
    pub minimum_ttl: u8,
}

/// Which autonomous system a router may be in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Asn {
    /// This one.
    Number(u32),
    /// That of the nodes.
    Internal,
    /// Any other.
    External,
}

/// Entries of a Maglev table, by how many services have one at most; beyond the last, there is no
/// room for that.
const TABLES: [(usize, u32); 2] = [(192, 4_093), (768, 1_021)];

impl Desired {
    /// Has every node lead a connection to the same pod, where routers may send it by another node at
    /// any time. What authors have chosen stays.
    pub fn serve_alike(&mut self) {
        if self.routers.is_empty() {
            return;
        }
        let services = self.services.iter();
        let told: BTreeSet<ServiceName> = services
            .filter(|(_, it)| self.is_told(it))
            .map(|(name, _)| name.clone())
            .collect();
        let slots = TABLES.iter().find(|(most, _)| told.len() <= *most);
        let wanted = |service: &Service| {
            let mode = match service.chosen.mode {
                true => service.elsewhere,
                false => Mode::Dsr,
            };
            match slots.filter(|_| !service.chosen.algorithm) {
                Some((_, slots)) => (mode, Algorithm::Maglev, service.maglev_slots.min(*slots)),
                None => (mode, service.algorithm, service.maglev_slots),
            }
        };
        self.services.change(
            |name, it| {
                let now = (it.elsewhere, it.algorithm, it.maglev_slots);
                told.contains(name) && wanted(it) != now
            },
            |_, it| (it.elsewhere, it.algorithm, it.maglev_slots) = wanted(it),
        );
    }

    /// Whether routers are told of an address of a service.
    pub fn is_told(&self, service: &Service) -> bool {
        let mut frontends = service.frontends.iter();
        let is_told = |it: &Frontend| self.routes_of(it.addr.ip()).next().is_some();
        !self.routers.is_empty() && frontends.any(is_told)
    }
}

/// A password, which no log shows.
#[derive(Clone, PartialEq, Eq)]
pub struct Password(pub String);

impl fmt::Debug for Password {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("…")
    }
}

/// How addresses of some pools are told to routers (BGPAdvertisement).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RouteAdvertisement {
    /// The pools by name, selectors already resolved.
    pub pools: BTreeSet<String>,
    /// Whether it is about addresses of no pool, too.
    pub unpooled: bool,
    /// The nodes that tell; none: all.
    pub node_selectors: Vec<Selector>,
    /// The Services whose addresses it is about; none: all.
    pub service_selectors: Vec<Selector>,
    /// The routers by name; none: all.
    pub routers: BTreeSet<String>,
    /// Bits of the networks that are told, of IPv4 and of IPv6.
    pub lengths: [u8; 2],
    /// What is told beside them.
    pub attributes: RouteAttributes,
}

/// What is told of a route beside where it leads.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct RouteAttributes {
    /// How much routers of the same autonomous system prefer it.
    pub local_pref: Option<u32>,
    /// How many more times the AS path has the nodes' ASN, so that other routes are preferred.
    pub prepends: u8,
    /// Marks that routers go by.
    pub communities: BTreeSet<RouteCommunity>,
}

/// A mark of a route.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RouteCommunity {
    /// RFC 1997.
    Standard(u32),
    /// RFC 8092.
    Large([u32; 3]),
}

#[cfg(test)]
mod tests {
    use super::{super::Chosen, *};

    fn router() -> Router {
        Router {
            interface: None,
            vrf: None,
            address: SocketAddr::from(([192, 168, 56, 1], 179)),
            asn: Asn::External,
            local_asn: 64_512,
            source: None,
            id: None,
            hold_time: Duration::from_secs(90),
            keepalive: None,
            retry: Duration::from_secs(10),
            password: None,
            multihop: false,
            restarts_gracefully: false,
            one_family: false,
            detection: None,
            node_selectors: Vec::new(),
        }
    }

    fn told(services: u16, chosen: Chosen) -> Desired {
        let service = |n: u16| {
            let frontend = Frontend {
                addr: SocketAddr::from(([10, 99, 7, 0], 1 + n)),
                protocol: lb_common::Protocol::Tcp,
            };
            let service = Service {
                frontends: [frontend].into(),
                chosen,
                ..Service::default()
            };
            (ServiceName(format!("test/{n}:port")), service)
        };
        let unpooled = RouteAdvertisement {
            unpooled: true,
            ..RouteAdvertisement::default()
        };
        let mut desired = Desired {
            services: (0..services).map(service).collect(),
            routers: [("router".to_owned(), router())].into(),
            routes: [("all".to_owned(), unpooled)].into(),
            ..Desired::default()
        };
        desired.serve_alike();
        desired
    }

    fn first(desired: &Desired) -> (Mode, Algorithm, u32) {
        let mut services = desired.services.values();
        let it = services.next().expect("a service");
        (it.elsewhere, it.algorithm, it.maglev_slots)
    }

    #[test]
    fn all_nodes_serve_alike_what_routers_are_told_of() {
        let nothing = Chosen::default();
        let slots = |services| {
            let (mode, algorithm, slots) = first(&told(services, nothing));
            assert_eq!(mode, Mode::Dsr);
            (algorithm == Algorithm::Maglev).then_some(slots)
        };
        let found = [1, 192, 193, 768, 769].map(slots);
        let [large, small] = TABLES.map(|(_, slots)| Some(slots));
        assert_eq!(found, [large, large, small, small, None]);
        let all = Chosen {
            algorithm: true,
            mode: true,
        };
        assert_eq!(first(&told(1, all)).0, Mode::Nat);
        assert_eq!(first(&told(1, all)).1, Algorithm::RoundRobin);
    }
}
