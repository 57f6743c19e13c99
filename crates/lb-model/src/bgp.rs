//! The BGP configuration: the peers, and the addresses to advertise to them.
//!
//! As in [`super::lan`], each field has the meaning of the corresponding MetalLB field.

use std::{
    collections::BTreeSet,
    fmt,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    time::Duration,
};

use kube_core::Selector;
use lb_common::{Algorithm, ForwardingMode};

use super::{DesiredState, Frontend, Service, ServiceName};

/// A router that some nodes open a BGP session with (MetalLB's BGPPeer).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BgpPeerConfig {
    /// The peer's address and port. Only the port is used if the peer is identified by `interface`.
    pub address: SocketAddr,
    /// The interface that leads to the peer, if its address is not configured (BGP unnumbered).
    pub interface: Option<String>,
    /// The AS number that the peer must have.
    pub asn: PeerAsn,
    /// The AS number of the nodes.
    pub local_asn: u32,
    /// The VRF that the peer is reached through. `None` means the default VRF.
    pub vrf: Option<String>,
    /// The session's local address. `None` means the source address of the route to the peer.
    pub source_address: Option<IpAddr>,
    /// The node's BGP router ID. `None` means the node's IPv4 address.
    pub router_id: Option<Ipv4Addr>,
    /// The BGP hold time: how long the peer may be silent before the session is closed. Zero
    /// disables the hold timer.
    pub hold_time: Duration,
    /// The interval between KEEPALIVE messages. `None` means a third of the hold time.
    pub keepalive: Option<Duration>,
    /// The time to wait before reconnecting after a failure.
    pub connect_retry: Duration,
    /// The TCP MD5 signature key (RFC 2385).
    pub password: Option<Password>,
    /// Whether the peer may be more than one hop away (eBGP multihop).
    pub multihop: bool,
    /// The user's choice of graceful restart (RFC 4724). With `true`, the peer keeps all routes while the
    /// agent is away. Without a choice, it keeps those that no other node can advertise.
    pub graceful_restart: Option<bool>,
    /// Whether only routes of the session's own address family are advertised.
    pub advertise_only_session_family: bool,
    /// The BFD settings for this peer. Without BFD, a failed peer is detected when the hold time
    /// expires.
    pub bfd: Option<BfdConfig>,
    /// Selects the nodes that peer with this router. Empty means all nodes.
    pub node_selectors: Vec<Selector>,
}

impl BgpPeerConfig {
    /// Returns the seconds for which the peer is asked to keep the routes after a session has ended
    /// without a NOTIFICATION, or `None` if graceful restart is not offered. BFD would remove the routes at
    /// once, so it is offered beside BFD only if the user has asked for that.
    ///
    /// A router cannot tell a killed agent from a node that was reset and forwards nothing. The default
    /// for a node that `is_replaceable` by others is therefore only the time to open a new session.
    pub const fn graceful_restart_secs(&self, is_replaceable: bool) -> Option<u16> {
        match (self.graceful_restart, &self.bfd) {
            (Some(true), _) => Some(120),
            (None, None) if is_replaceable => Some(3),
            (None, None) => Some(30),
            (Some(false), _) | (None, Some(_)) => None,
        }
    }

    /// Returns whether the OPEN message offers graceful restart.
    pub const fn offers_graceful_restart(&self) -> bool {
        self.graceful_restart_secs(false).is_some()
    }

    /// Returns the peer's interface name or, without one, its address, for logs and status output.
    pub fn display_address(&self) -> String {
        let address = || self.address.to_string();
        self.interface.clone().unwrap_or_else(address)
    }

    /// Returns the device to bind the session's sockets to: the interface or the VRF. `None` leaves
    /// the choice to the routing table.
    pub fn bind_device(&self) -> Option<&String> {
        self.interface.as_ref().or(self.vrf.as_ref())
    }
}

/// The parameters of a BFD session (MetalLB's BFDProfile).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BfdConfig {
    /// The desired minimum interval between transmitted control packets.
    pub min_tx_interval: Duration,
    /// The required minimum interval between received control packets.
    pub min_rx_interval: Duration,
    /// The number of consecutive missed packets after which the session is declared down.
    pub detect_multiplier: u8,
    /// Whether the node waits for the peer to send the first packet.
    pub passive: bool,
    /// The minimum TTL of packets that a multihop session accepts.
    pub minimum_ttl: u8,
}

/// The AS number that a BGP peer must have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerAsn {
    /// The peer must have exactly this AS number.
    Number(u32),
    /// The peer must be in the nodes' AS (iBGP).
    Internal,
    /// The peer may be in any AS except the nodes' AS (eBGP).
    External,
}

/// The maximum Maglev table size for a service that uses Maglev only because that is the default for
/// services advertised by BGP. It is small because that default applies to many services.
const BGP_MAGLEV_SLOTS: u32 = 4_093;

impl DesiredState {
    /// Makes DSR and Maglev the defaults for services advertised by BGP. ECMP may move a connection
    /// to another node at any time, so every node must pick the same pod. Explicit settings are
    /// kept.
    pub fn default_bgp_services_to_dsr_and_maglev(&mut self) {
        if self.bgp_peers.is_empty() {
            return;
        }
        let services = self.services.iter();
        let advertised: BTreeSet<ServiceName> = services
            .filter(|(_, service)| !service.is_announced_only && self.is_advertised_by_bgp(service))
            .map(|(name, _)| name.clone())
            .collect();
        let ecmp_settings = |service: &Service| {
            let mode = match service.set_by_user.forwarding_mode_is_set {
                true => service.remote_forwarding_mode,
                false => ForwardingMode::Dsr,
            };
            match service.set_by_user.algorithm_is_set {
                true => (mode, service.algorithm, service.maglev_slots),
                false => (
                    mode,
                    Algorithm::Maglev,
                    service.maglev_slots.min(BGP_MAGLEV_SLOTS),
                ),
            }
        };
        self.services.update_where(
            |name, service| {
                let current = (
                    service.remote_forwarding_mode,
                    service.algorithm,
                    service.maglev_slots,
                );
                advertised.contains(name) && ecmp_settings(service) != current
            },
            |_, service| {
                (
                    service.remote_forwarding_mode,
                    service.algorithm,
                    service.maglev_slots,
                ) = ecmp_settings(service);
            },
        );
    }

    /// Whether any frontend address of `service` is advertised by BGP.
    pub fn is_advertised_by_bgp(&self, service: &Service) -> bool {
        let mut frontends = service.frontends.iter();
        let is_advertised = |frontend: &Frontend| {
            self.bgp_advertisements_for(frontend.addr.ip())
                .next()
                .is_some()
        };
        !self.bgp_peers.is_empty() && frontends.any(is_advertised)
    }
}

/// The TCP MD5 key of a BGP session. It has no `Display` or `Serialize`, and its `Debug` output is
/// redacted, so that it appears in no message.
#[derive(Clone, PartialEq, Eq)]
pub struct Password(String);

/// The reason why TCP MD5 cannot use a password.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InvalidPassword {
    /// The password is empty, which the kernel takes as a request to delete the key.
    Empty,
    /// The password has more than [`Password::MAX_BYTES`].
    TooLong,
}

impl Password {
    /// The maximum length of a TCP MD5 key in the kernel.
    pub const MAX_BYTES: usize = 80;

    /// Wraps a password that TCP MD5 can use.
    pub fn new(text: String) -> Result<Self, InvalidPassword> {
        match text.len() {
            0 => Err(InvalidPassword::Empty),
            1..=Self::MAX_BYTES => Ok(Self(text)),
            _ => Err(InvalidPassword::TooLong),
        }
    }

    /// Returns the password itself, to pass it to the kernel.
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Password {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("…")
    }
}

/// Configures how the addresses of some pools are advertised by BGP (MetalLB's BGPAdvertisement).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BgpAdvertisementConfig {
    /// The names of the pools that this advertisement covers, with pool selectors already resolved.
    pub pools: BTreeSet<String>,
    /// Whether this advertisement also covers addresses outside all pools.
    pub covers_addresses_outside_pools: bool,
    /// Selects the nodes that advertise the routes. Empty means all nodes.
    pub node_selectors: Vec<Selector>,
    /// Selects the Services whose addresses are advertised. Empty means all Services.
    pub service_selectors: Vec<Selector>,
    /// The names of the BGP peers to advertise to. Empty means all peers.
    pub peers: BTreeSet<String>,
    /// The prefix lengths of the advertised routes, as [IPv4, IPv6].
    pub aggregation_lengths: [u8; 2],
    /// The BGP path attributes of the advertised routes.
    pub attributes: RouteAttributes,
}

/// The configurable BGP path attributes of a route.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct RouteAttributes {
    /// The LOCAL_PREF attribute, which is sent to iBGP peers.
    pub local_pref: Option<u32>,
    /// The number of extra copies of the nodes' ASN in the AS path, which make the route less
    /// preferred.
    pub as_path_prepends: u8,
    /// The BGP communities attached to the route.
    pub communities: BTreeSet<BgpCommunity>,
}

/// A BGP community.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum BgpCommunity {
    /// A 32-bit community (RFC 1997).
    Standard(u32),
    /// A large community (RFC 8092).
    Large([u32; 3]),
}

#[cfg(test)]
mod tests {
    use super::{super::ExplicitlySetOptions, *};

    fn bgp_peer() -> BgpPeerConfig {
        BgpPeerConfig {
            interface: None,
            vrf: None,
            address: SocketAddr::from(([192, 168, 56, 1], 179)),
            asn: PeerAsn::External,
            local_asn: 64_512,
            source_address: None,
            router_id: None,
            hold_time: Duration::from_secs(90),
            keepalive: None,
            connect_retry: Duration::from_secs(10),
            password: None,
            multihop: false,
            graceful_restart: None,
            advertise_only_session_family: false,
            bfd: None,
            node_selectors: Vec::new(),
        }
    }

    fn advertised_state(service_count: u16, explicit: ExplicitlySetOptions) -> DesiredState {
        let service = |n: u16| {
            let frontend = Frontend::new(
                SocketAddr::from(([10, 99, 7, 0], 1 + n)),
                lb_common::Protocol::Tcp,
            );
            let service = Service {
                frontends: [frontend].into(),
                set_by_user: explicit,
                ..Service::default()
            };
            (ServiceName(format!("test/{n}:port")), service)
        };
        let unpooled = BgpAdvertisementConfig {
            covers_addresses_outside_pools: true,
            ..BgpAdvertisementConfig::default()
        };
        let mut desired = DesiredState {
            services: (0..service_count).map(service).collect(),
            bgp_peers: [("router".to_owned(), bgp_peer())].into(),
            bgp_advertisements: [("all".to_owned(), unpooled)].into(),
            ..DesiredState::default()
        };
        desired.default_bgp_services_to_dsr_and_maglev();
        desired
    }

    fn first_service_settings(desired: &DesiredState) -> (ForwardingMode, Algorithm, u32) {
        let mut services = desired.services.values();
        let service = services.next().expect("a service");
        (
            service.remote_forwarding_mode,
            service.algorithm,
            service.maglev_slots,
        )
    }

    #[test]
    fn bgp_services_default_to_dsr_and_maglev_unless_set_explicitly() {
        let none_explicit = ExplicitlySetOptions::default();
        let slots = |services| {
            let (mode, algorithm, slots) =
                first_service_settings(&advertised_state(services, none_explicit));
            assert_eq!(mode, ForwardingMode::Dsr);
            (algorithm == Algorithm::Maglev).then_some(slots)
        };
        assert_eq!([1, 1_000].map(slots), [Some(BGP_MAGLEV_SLOTS); 2]);
        let all_explicit = ExplicitlySetOptions {
            algorithm_is_set: true,
            forwarding_mode_is_set: true,
        };
        assert_eq!(
            first_service_settings(&advertised_state(1, all_explicit)).0,
            ForwardingMode::Nat
        );
        assert_eq!(
            first_service_settings(&advertised_state(1, all_explicit)).1,
            Algorithm::RoundRobin
        );
    }
}
