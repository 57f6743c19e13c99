//! The state that each member publishes, and its encoding as gossip keys and values.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

use lb_findings::ReportedFinding;
use lb_ipam::{DhcpLease, GossipedAllocations};
use lb_model::{Frontend, InterfacePrefixes, Mac, OLDEST_SUPPORTED_VERSION};
use serde_json::json;

use super::{
    features::ForwardingFeatures,
    obstacle::Obstacle,
    service_digests::{ServiceDigest, ServiceDigests},
};
use crate::{
    drain::{DrainProgress, DrainTarget, GroupDrains},
    election::MemberElectionState,
};

const READY_KEY: &str = "ready";
const LEAVING_KEY: &str = "leaving";
const REJOIN_HOLD_DOWN_KEY: &str = "held";
const MAINTENANCE_KEY: &str = "maintenance";
/// The gossip key of a member that runs with `--no-announce`.
const NO_ANNOUNCE_KEY: &str = "no-announce";
const VERSION_KEY: &str = "version";
const FEATURE_PREFIX: &str = "feature/";
const MAC_PREFIX: &str = "mac/";
/// Gossip key prefix for an IP address of the member's host.
const ADDRESS_PREFIX: &str = "address/";
/// Gossip key prefix for a subnet of the member, followed by `INTERFACE/CIDR`.
const SUBNET_PREFIX: &str = "subnet/";
/// Gossip key prefix for VIPs that the member cannot serve. The value is its [`Obstacle`], or empty.
const UNAVAILABLE_VIP_PREFIX: &str = "withheld/";
/// Gossip key prefix for VIPs that fail the member's self-test (its probes of the
/// backends). The value is its [`Obstacle`], or empty.
const VIP_FAILING_SELF_TEST_PREFIX: &str = "doubted/";
/// Gossip key prefix for VIPs that the member would announce without a backend.
const LINGERING_VIP_PREFIX: &str = "lingering/";
/// Gossip key prefix for the result of the member's self-test (its probes of the backends)
/// for a VIP. The value is [`PASSED`] or [`FAILED`].
const SELF_TEST_PREFIX: &str = "selftest/";
const PASSED: &str = "passed";
const FAILED: &str = "failed";
const VACANT_VIP_PREFIX: &str = "vacant/";
const ANNOUNCED_VIP_PREFIX: &str = "claim/";
/// Gossip key prefix for a floating address in the member's configuration. The value is the member's
/// priority.
const FLOATING_PREFIX: &str = "floating/";
const FLOATING_ENTRY_PREFIX: &str = "floating-entry/";
const FLOATING_CONFLICT_RANK_PREFIX: &str = "floating-standing/";
const GAIN_COUNT_PREFIX: &str = "gains/";
const ALLOCATION_PREFIX: &str = "allocation/";
/// Gossip key prefix for the address allocations of Services that are not in the member's
/// configuration. They do not count as in use.
const UNCONFIGURED_SERVICE_ALLOCATION_PREFIX: &str = "unwanted/";
const FOREIGN_HOST_PREFIX: &str = "station/";
const IPV6_PREFIXES_PREFIX: &str = "prefixes/";
const NO_CARRIER_PREFIX: &str = "no-carrier/";
const DHCP_LEASE_PREFIX: &str = "lease/";
/// Gossip key prefix for a finding, followed by its position. Positions are reused, so passing findings
/// leave few deleted keys behind.
const FINDING_PREFIX: &str = "finding/";
/// Gossip key prefix for a frontend for which the member accepts DSR.
const DSR_FRONTEND_PREFIX: &str = "dsr/";
/// Gossip key prefix for a frontend in the member's files. The value is its [`ServiceDigest`].
const CONFIG_PREFIX: &str = "config/";
/// Gossip key that is present if the member publishes its configuration. It travels after those keys.
const CONFIGURED_KEY: &str = "configured";
/// Gossip key prefix for an address that the member advertises by BGP.
const ROUTE_PREFIX: &str = "route/";
const UNROUTED_CLIENT_PREFIX: &str = "unrouted/";
const DRAIN_PREFIX: &str = "drain/";
const DRAIN_PROGRESS_PREFIX: &str = "draining/";

/// The state that a member publishes to all other members by gossip.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberState {
    /// The member's readiness and the VIPs that it announces, as input to the election of each
    /// VIP's owner.
    pub vip_election_state: MemberElectionState,
    /// The reasons for the addresses that the member cannot serve, or for which it fails its self-test.
    pub obstacle_by_address: BTreeMap<IpAddr, Obstacle>,
    /// The member's version and commit, as in `0.6.0 (978c2df5)`.
    pub version: Option<String>,
    /// The address allocations of Services that the member knows.
    pub address_allocations: GossipedAllocations,
    /// The VIPs that a host outside the gossip group answers ARP or NDP for, each with that host's
    /// MAC address.
    pub conflicting_host_mac_by_vip: BTreeMap<IpAddr, String>,
    /// Whether this member's self-test (its probes of the backends) passes, for each VIP
    /// that fails that test on some node.
    pub forwarding_self_test_passed_by_vip: BTreeMap<IpAddr, bool>,
    /// The VIPs that no node announces although this member's election has a winner for them. A node
    /// whose own configuration rules out such a VIP reacts by gossiping that it declines the VIP, so
    /// that another node is elected.
    pub vips_unannounced_by_elected_node: BTreeSet<IpAddr>,
    /// The forwarding features that peers may use towards the member.
    pub forwarding_features: ForwardingFeatures,
    /// The MAC addresses of the member's attached interfaces.
    pub interface_macs: BTreeSet<Mac>,
    /// The IP addresses of the member's host. A backend at one of them runs on that host.
    pub host_addresses: BTreeSet<IpAddr>,
    /// The IPv6 prefixes of the member's interfaces that pools take their prefix from.
    pub interface_ipv6_prefixes: InterfacePrefixes,
    /// The names of the interfaces in `interface_ipv6_prefixes` that have no carrier.
    pub interfaces_without_carrier: BTreeSet<String>,
    /// The DHCP leases that the member knows, by DHCP client name.
    pub dhcp_leases: BTreeMap<String, DhcpLease>,
    /// The floating addresses on the member's interfaces, each with a rank that decides which host
    /// keeps the address if several have it after a network outage. Unlike the announced VIPs, they are
    /// also published while the member is still discovering its peers.
    pub conflict_rank_by_floating_address: BTreeMap<IpAddr, u8>,
    /// The number of times that the member's agent has gained each address. Only agents with `--notify` count.
    pub gain_count_by_address: BTreeMap<IpAddr, u64>,
    /// The member's most important findings.
    pub findings: Vec<ReportedFinding>,
    /// The frontends whose packets peers may forward to the member by DSR.
    pub dsr_frontends: Arc<BTreeSet<Frontend>>,
    /// Some clients of those frontends to which the member has no route.
    pub unrouted_clients: BTreeSet<IpAddr>,
    /// The addresses that the member advertises by BGP, if its services come from a file or flags.
    pub advertised_vips: BTreeSet<IpAddr>,
    /// The member's services, if it reads them from files of its own.
    pub service_digests: Option<Arc<ServiceDigests>>,
    /// The drains of the group, as far as the member knows them.
    pub drains: GroupDrains,
    /// The connections that the member still has to each drained backend.
    pub progress_by_drain: BTreeMap<DrainTarget, DrainProgress>,
}

// === impl MemberState ===

impl MemberState {
    /// Returns the version of Naru that the member runs, with its commit if that is known.
    pub fn describe_version(&self) -> &str {
        self.version.as_deref().unwrap_or("0.1.0")
    }

    /// Returns whether the member's version is too old to work in one group with this one.
    pub fn is_too_old(&self) -> bool {
        let list_numbers = |version: &str| -> Vec<u32> {
            let parts = version.split(['.', '-', ' ']);
            parts.map_while(|part| part.parse().ok()).collect()
        };
        list_numbers(self.describe_version()) < list_numbers(OLDEST_SUPPORTED_VERSION)
    }

    /// Encodes the state as gossip keys and values.
    pub fn to_key_values(&self) -> BTreeMap<String, String> {
        let mut pairs = BTreeMap::new();
        if !self.vip_election_state.starting {
            pairs.insert(READY_KEY.to_owned(), String::new());
        }
        if self.vip_election_state.leaving {
            pairs.insert(LEAVING_KEY.to_owned(), String::new());
        }
        if self.vip_election_state.in_rejoin_hold_down {
            pairs.insert(REJOIN_HOLD_DOWN_KEY.to_owned(), String::new());
        }
        if self.vip_election_state.announces_nothing {
            pairs.insert(NO_ANNOUNCE_KEY.to_owned(), String::new());
        }
        if self.vip_election_state.in_maintenance {
            pairs.insert(MAINTENANCE_KEY.to_owned(), String::new());
        }
        if let Some(version) = &self.version {
            pairs.insert(VERSION_KEY.to_owned(), version.clone());
        }
        let features = self.forwarding_features.0.iter();
        pairs.extend(features.map(|name| (format!("{FEATURE_PREFIX}{name}"), String::new())));
        let macs = self.interface_macs.iter();
        pairs.extend(macs.map(|mac| (format!("{MAC_PREFIX}{mac}"), String::new())));
        // Use one key per address, because a value must fit into a datagram.
        let addresses = self.host_addresses.iter();
        pairs.extend(addresses.map(|ip| (format!("{ADDRESS_PREFIX}{ip}"), String::new())));
        for (interface, subnet) in &self.vip_election_state.subnets {
            pairs.insert(
                format!("{SUBNET_PREFIX}{interface}/{subnet}"),
                String::new(),
            );
        }
        let election = &self.vip_election_state;
        for (prefix, addresses) in [
            (UNAVAILABLE_VIP_PREFIX, &election.unservable_vips),
            (
                VIP_FAILING_SELF_TEST_PREFIX,
                &election.vips_failing_self_test,
            ),
        ] {
            pairs.extend(addresses.iter().map(|ip| {
                let obstacle = self.obstacle_by_address.get(ip);
                let value = obstacle.map(|obstacle| json!(obstacle).to_string());
                (format!("{prefix}{ip}"), value.unwrap_or_default())
            }));
        }
        let lingering = self.vip_election_state.lingering_vips.iter();
        pairs.extend(lingering.map(|ip| (format!("{LINGERING_VIP_PREFIX}{ip}"), String::new())));
        let vacant = self.vips_unannounced_by_elected_node.iter();
        pairs.extend(vacant.map(|ip| (format!("{VACANT_VIP_PREFIX}{ip}"), String::new())));
        let claims = self.vip_election_state.announced_vips.iter();
        pairs.extend(claims.map(|ip| (format!("{ANNOUNCED_VIP_PREFIX}{ip}"), String::new())));
        for (ip, priority) in &self.vip_election_state.priority_by_floating_address {
            pairs.insert(format!("{FLOATING_PREFIX}{ip}"), priority.to_string());
        }
        for (ip, first_ip_of_group) in &self.vip_election_state.floating_group_by_address {
            pairs.insert(
                format!("{FLOATING_ENTRY_PREFIX}{ip}"),
                first_ip_of_group.to_string(),
            );
        }
        for (ip, count) in &self.gain_count_by_address {
            pairs.insert(format!("{GAIN_COUNT_PREFIX}{ip}"), count.to_string());
        }
        for (ip, rank) in &self.conflict_rank_by_floating_address {
            pairs.insert(
                format!("{FLOATING_CONFLICT_RANK_PREFIX}{ip}"),
                rank.to_string(),
            );
        }
        for (ip, &passed) in &self.forwarding_self_test_passed_by_vip {
            let result = if passed { PASSED } else { FAILED };
            pairs.insert(format!("{SELF_TEST_PREFIX}{ip}"), result.to_owned());
        }
        let foreign_hosts = self.conflicting_host_mac_by_vip.iter();
        pairs.extend(
            foreign_hosts.map(|(ip, mac)| (format!("{FOREIGN_HOST_PREFIX}{ip}"), mac.clone())),
        );
        for (interface, prefixes) in &self.interface_ipv6_prefixes {
            pairs.insert(
                format!("{IPV6_PREFIXES_PREFIX}{interface}"),
                json!(prefixes).to_string(),
            );
        }
        let unplugged = self.interfaces_without_carrier.iter();
        pairs.extend(unplugged.map(|name| (format!("{NO_CARRIER_PREFIX}{name}"), String::new())));
        for (client, lease) in &self.dhcp_leases {
            pairs.insert(
                format!("{DHCP_LEASE_PREFIX}{client}"),
                json!(lease).to_string(),
            );
        }
        for (position, finding) in self.findings.iter().enumerate() {
            pairs.insert(
                format!("{FINDING_PREFIX}{position:02}"),
                json!(finding).to_string(),
            );
        }
        for frontend in self.dsr_frontends.iter() {
            pairs.insert(format!("{DSR_FRONTEND_PREFIX}{frontend}"), String::new());
        }
        for ip in &self.advertised_vips {
            pairs.insert(format!("{ROUTE_PREFIX}{ip}"), String::new());
        }
        for client in &self.unrouted_clients {
            pairs.insert(format!("{UNROUTED_CLIENT_PREFIX}{client}"), String::new());
        }
        if let Some(digests) = &self.service_digests {
            pairs.insert(CONFIGURED_KEY.to_owned(), String::new());
            for (frontend, digest) in digests.iter() {
                pairs.insert(format!("{CONFIG_PREFIX}{frontend}"), digest.to_string());
            }
        }
        for (target, record) in self.drains.iter() {
            pairs.insert(format!("{DRAIN_PREFIX}{target}"), json!(record).to_string());
        }
        for (target, progress) in &self.progress_by_drain {
            pairs.insert(
                format!("{DRAIN_PROGRESS_PREFIX}{target}"),
                json!(progress).to_string(),
            );
        }
        let GossipedAllocations {
            of_configured_services,
            of_unconfigured_services,
        } = &self.address_allocations;
        for (prefix, entries) in [
            (ALLOCATION_PREFIX, of_configured_services),
            (
                UNCONFIGURED_SERVICE_ALLOCATION_PREFIX,
                of_unconfigured_services,
            ),
        ] {
            let entries = entries.iter();
            pairs.extend(entries.map(|(name, entry)| (format!("{prefix}{name}"), entry.clone())));
        }
        pairs
    }

    /// Decodes a member's state from its gossip keys and values. Unknown keys and unparsable
    /// values, which a later release may send, are ignored.
    pub fn from_key_values<'a>(pairs: impl Iterator<Item = (&'a str, &'a str)>) -> Self {
        let mut state = Self::default();
        state.vip_election_state.starting = true;
        let mut is_configured = false;
        let (mut dsr_frontends, mut service_digests) = (BTreeSet::new(), ServiceDigests::new());
        let mut drains = BTreeMap::new();
        for (key, value) in pairs {
            let election = &mut state.vip_election_state;
            match key {
                READY_KEY => election.starting = false,
                LEAVING_KEY => election.leaving = true,
                REJOIN_HOLD_DOWN_KEY => election.in_rejoin_hold_down = true,
                NO_ANNOUNCE_KEY => election.announces_nothing = true,
                MAINTENANCE_KEY => election.in_maintenance = true,
                VERSION_KEY => state.version = Some(value.to_owned()),
                CONFIGURED_KEY => is_configured = true,
                _ => {
                    if let Some(ip) = key.strip_prefix(ANNOUNCED_VIP_PREFIX) {
                        election.announced_vips.extend(ip.parse::<IpAddr>().ok());
                    } else if let Some(ip) = key.strip_prefix(UNAVAILABLE_VIP_PREFIX) {
                        let ip = ip.parse::<IpAddr>().ok();
                        election.unservable_vips.extend(ip);
                        (state.obstacle_by_address)
                            .extend(ip.zip(serde_json::from_str(value).ok()));
                    } else if let Some(ip) = key.strip_prefix(VIP_FAILING_SELF_TEST_PREFIX) {
                        let ip = ip.parse::<IpAddr>().ok();
                        election.vips_failing_self_test.extend(ip);
                        (state.obstacle_by_address)
                            .extend(ip.zip(serde_json::from_str(value).ok()));
                    } else if let Some(ip) = key.strip_prefix(LINGERING_VIP_PREFIX) {
                        election.lingering_vips.extend(ip.parse::<IpAddr>().ok());
                    } else if let Some(ip) = key.strip_prefix(VACANT_VIP_PREFIX) {
                        state
                            .vips_unannounced_by_elected_node
                            .extend(ip.parse::<IpAddr>().ok());
                    } else if let Some(ip) = key.strip_prefix(FLOATING_PREFIX) {
                        let entry = ip.parse::<IpAddr>().ok().zip(value.parse::<u32>().ok());
                        election.priority_by_floating_address.extend(entry);
                    } else if let Some(ip) = key.strip_prefix(FLOATING_ENTRY_PREFIX) {
                        let entry = ip.parse::<IpAddr>().ok().zip(value.parse::<IpAddr>().ok());
                        election.floating_group_by_address.extend(entry);
                    } else if let Some(ip) = key.strip_prefix(FLOATING_CONFLICT_RANK_PREFIX) {
                        let entry = ip.parse::<IpAddr>().ok().zip(value.parse::<u8>().ok());
                        state.conflict_rank_by_floating_address.extend(entry);
                    } else if let Some(ip) = key.strip_prefix(GAIN_COUNT_PREFIX) {
                        let entry = ip.parse::<IpAddr>().ok().zip(value.parse::<u64>().ok());
                        state.gain_count_by_address.extend(entry);
                    } else if let Some(name) = key.strip_prefix(ALLOCATION_PREFIX) {
                        let wanted = &mut state.address_allocations.of_configured_services;
                        wanted.insert(name.to_owned(), value.to_owned());
                    } else if let Some(ip) = key.strip_prefix(SELF_TEST_PREFIX) {
                        let ip = ip.parse::<IpAddr>().ok();
                        state
                            .forwarding_self_test_passed_by_vip
                            .extend(ip.map(|ip| (ip, value == PASSED)));
                    } else if let Some(ip) = key.strip_prefix(FOREIGN_HOST_PREFIX) {
                        let ip = ip.parse::<IpAddr>().ok();
                        state
                            .conflicting_host_mac_by_vip
                            .extend(ip.map(|ip| (ip, value.to_owned())));
                    } else if let Some(name) = key.strip_prefix(IPV6_PREFIXES_PREFIX) {
                        let parsed = serde_json::from_str(value);
                        state
                            .interface_ipv6_prefixes
                            .extend(parsed.map(|prefixes| (name.to_owned(), prefixes)));
                    } else if let Some(name) = key.strip_prefix(NO_CARRIER_PREFIX) {
                        state.interfaces_without_carrier.insert(name.to_owned());
                    } else if let Some(name) = key.strip_prefix(DHCP_LEASE_PREFIX) {
                        let parsed = serde_json::from_str(value);
                        state
                            .dhcp_leases
                            .extend(parsed.map(|lease| (name.to_owned(), lease)));
                    } else if let Some(name) =
                        key.strip_prefix(UNCONFIGURED_SERVICE_ALLOCATION_PREFIX)
                    {
                        let unwanted = &mut state.address_allocations.of_unconfigured_services;
                        unwanted.insert(name.to_owned(), value.to_owned());
                    } else if let Some(frontend) = key.strip_prefix(DSR_FRONTEND_PREFIX) {
                        dsr_frontends.extend(Frontend::parse(frontend));
                    } else if let Some(ip) = key.strip_prefix(ROUTE_PREFIX) {
                        state.advertised_vips.extend(ip.parse::<IpAddr>().ok());
                    } else if let Some(ip) = key.strip_prefix(UNROUTED_CLIENT_PREFIX) {
                        state.unrouted_clients.extend(ip.parse::<IpAddr>().ok());
                    } else if let Some(frontend) = key.strip_prefix(CONFIG_PREFIX) {
                        service_digests
                            .extend(Frontend::parse(frontend).zip(ServiceDigest::parse(value)));
                    } else if let Some(target) = key.strip_prefix(DRAIN_PREFIX) {
                        drains.extend(target.parse().ok().zip(serde_json::from_str(value).ok()));
                    } else if let Some(target) = key.strip_prefix(DRAIN_PROGRESS_PREFIX) {
                        let progress = serde_json::from_str(value).ok();
                        (state.progress_by_drain).extend(target.parse().ok().zip(progress));
                    } else if key.starts_with(FINDING_PREFIX) {
                        state.findings.extend(serde_json::from_str(value).ok());
                    } else if let Some(name) = key.strip_prefix(FEATURE_PREFIX) {
                        state.forwarding_features.0.insert(name.to_owned());
                    } else if let Some(mac) = key.strip_prefix(MAC_PREFIX) {
                        state.interface_macs.extend(Mac::parse(mac));
                    } else if let Some(ip) = key.strip_prefix(ADDRESS_PREFIX) {
                        state.host_addresses.extend(ip.parse::<IpAddr>().ok());
                    } else if let Some(rest) = key.strip_prefix(SUBNET_PREFIX)
                        && let Some((interface, subnet)) = rest.split_once('/')
                        && let Ok(subnet) = subnet.parse()
                    {
                        election.subnets.insert((interface.to_owned(), subnet));
                    }
                }
            }
        }
        state.dsr_frontends = Arc::new(dsr_frontends);
        state.service_digests = is_configured.then(|| Arc::new(service_digests));
        state.drains = drains.into();
        state
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn round_trip(state: &MemberState) -> MemberState {
        let pairs = state.to_key_values();
        MemberState::from_key_values(
            pairs
                .iter()
                .map(|(key, value)| (key.as_str(), value.as_str())),
        )
    }

    fn arb_addresses() -> impl Strategy<Value = BTreeSet<IpAddr>> {
        prop::collection::btree_set(any::<IpAddr>(), 0..6)
    }

    fn arb_allocations() -> impl Strategy<Value = BTreeMap<String, String>> {
        prop::collection::btree_map("[a-z]{1,5}/[a-z]{1,5}", ".{0,20}", 0..5)
    }

    #[test]
    fn a_member_is_too_old_below_the_oldest_supported_version_or_without_one() {
        for (version, is_too_old) in [
            (None, true),
            (Some("0.5.0 (683da25c)"), true),
            (Some(OLDEST_SUPPORTED_VERSION), false),
            (Some(env!("CARGO_PKG_VERSION")), false),
            (Some("0.100.0-rc.1 (unknown)"), false),
        ] {
            let state = MemberState {
                version: version.map(str::to_owned),
                ..MemberState::default()
            };
            assert_eq!(state.is_too_old(), is_too_old, "{version:?}");
        }
    }

    #[test]
    fn golden_gossip_keys_and_values_survive_a_round_trip() {
        let golden = include_str!("../../../../tests/formats/gossip.json");
        let golden: BTreeMap<String, String> = serde_json::from_str(golden).unwrap();
        let parsed =
            MemberState::from_key_values(golden.iter().map(|(key, value)| (&**key, &**value)));
        assert_eq!(parsed.to_key_values(), golden);
    }

    proptest! {
        #[test]
        fn member_state_round_trips_through_gossip_key_values(
            (leaving, held_down, starting) in any::<(bool, bool, bool)>(),
            features in prop::collection::btree_set("gue|bgp-dsr|[a-z]{1,5}", 0..4).prop_map(ForwardingFeatures),
            macs in prop::collection::btree_set(any::<[u8; 6]>().prop_map(Mac), 0..3),
            [claims, host_addresses] in [arb_addresses(), arb_addresses()],
            subnets in prop::collection::btree_set(("[a-z.]{1,5}", any::<IpAddr>().prop_map(ipnet::IpNet::from)), 0..3),
            [unavailable_vips, degraded_vips] in [arb_addresses(), arb_addresses()],
            [wanted, unwanted] in [arb_allocations(), arb_allocations()],
            (self_tests, priority_by_floating_address) in (prop::collection::btree_map(any::<IpAddr>(), any::<bool>(), 0..3), prop::collection::btree_map(any::<IpAddr>(), any::<u32>(), 0..3)),
            foreign_hosts in prop::collection::btree_map(any::<IpAddr>(), ".{0,20}", 0..3),
            prefixes in prop::collection::btree_map("[a-z]{1,5}", prop::collection::vec(any::<std::net::Ipv6Addr>(), 0..3), 0..3),
        ) {
            let floating_entries = priority_by_floating_address.keys().copied().zip(claims.clone()).collect();
            let floating_standings = claims.iter().copied().zip(0..).collect();
            let election = MemberElectionState { starting, leaving, in_maintenance: leaving != starting, announces_nothing: held_down != starting, in_rejoin_hold_down: held_down, lingering_vips: &unavailable_vips - &claims, unservable_vips: unavailable_vips, vips_failing_self_test: degraded_vips, announced_vips: claims, subnets, priority_by_floating_address, floating_group_by_address: floating_entries };
            let leases = wanted.keys().map(|client| (client.clone(), DhcpLease::default())).collect();
            let allocations = GossipedAllocations { of_configured_services: wanted, of_unconfigured_services: unwanted };
            let state = MemberState { gain_count_by_address: election.announced_vips.iter().copied().zip(1..).collect(), interfaces_without_carrier: prefixes.keys().cloned().collect(), vips_unannounced_by_elected_node: election.lingering_vips.clone(), vip_election_state: election, version: leaving.then(|| "0.2.0 (unknown)".to_owned()), address_allocations: allocations, conflicting_host_mac_by_vip: foreign_hosts, forwarding_self_test_passed_by_vip: self_tests, forwarding_features: features, interface_macs: macs, host_addresses, interface_ipv6_prefixes: prefixes, dhcp_leases: leases, conflict_rank_by_floating_address: floating_standings, ..MemberState::default() };
            prop_assert_eq!(round_trip(&state), state);
        }

        #[test]
        fn decoding_arbitrary_key_values_does_not_panic(
            pairs in prop::collection::vec(("(claim/|withheld/|allocation/|unwanted/|station/|prefixes/|lease/|feature/|mac/|address/|subnet/|floating/|finding/|dsr/|config/|drain/|draining/)?.{0,20}", ".{0,40}"), 0..8)
        ) {
            MemberState::from_key_values(pairs.iter().map(|(key, value)| (key.as_str(), value.as_str())));
        }
    }
}
