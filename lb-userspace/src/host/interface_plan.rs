//! Decides how the agent uses the host's interfaces. Performs no I/O.
//!
//! The plan depends on the host's present state, so a running agent and a new one make the same. The
//! previous plan adds only interfaces that would otherwise be dropped too early, see [`PreviousRoles`].
//!
//! An interface that is no longer needed stays attached for its open connections, until it is
//! deleted or becomes a port of a bridge or bond.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

use ipnet::IpNet;
use lb_datapath::AttachMode;
use lb_linux::net::{Link, NetworkSnapshot};

use super::{
    attach_mode::{HookPolicy, WantedHook, is_card},
    discovery::{self, InterfaceDiscoveryInputs, InterfaceRole, Roles},
    side_interfaces,
};
use crate::options::{
    gossip::GossipOptions,
    interfaces::{InterfaceSelector, is_discovery_enabled},
};

/// The options of the agent that a plan depends on.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PlanOptions<'a> {
    pub(crate) selectors: &'a [InterfaceSelector],
    pub(crate) attach_mode: AttachMode,
    pub(crate) gossip: Option<&'a GossipOptions>,
}

/// The roles of the interfaces in the previous plan, by index. They have two effects, and no new client
/// notices either:
///
/// - An interface that is no longer needed stays attached, because the replies of open connections may
///   arrive there.
/// - An interface without a carrier keeps its role, so that findings can name it. The kernel or the
///   network manager removes its routes and addresses, from which the role follows.
pub(crate) type PreviousRoles = BTreeMap<u32, InterfaceRole>;

/// The agent's use of the host's interfaces and addresses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct InterfacePlan {
    /// The interfaces that get the programs and an entry in `DEVICES`, by index.
    pub(crate) interfaces: BTreeMap<u32, PlannedInterface>,
    /// The indices of the interfaces that get the TC programs only because clients may be behind them,
    /// such as a VPN. See [`side_interfaces`].
    pub(crate) side_interfaces: BTreeSet<u32>,
    /// The host's addresses on the side interfaces that have backends behind them. They are the SNAT addresses
    /// for the backends' neighbours.
    pub(crate) guest_subnets: BTreeSet<IpNet>,
    /// The subnets of `interfaces`, and the prefixes that pools lease there, each with its interface index.
    /// Pod overlays are excluded.
    pub(crate) subnets: Vec<(u32, IpNet)>,
    /// The names of the interfaces that `--interface` names and that do not exist.
    pub(crate) missing_interfaces: Vec<String>,
    /// The address to gossip from. `None` on a standalone node, and if the host has no suitable address.
    pub(crate) gossip_address: Option<SocketAddr>,
}

/// The agent's use of one interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PlannedInterface {
    pub(crate) role: InterfaceRole,
    /// The reason for the role, for the log.
    pub(crate) reason: &'static str,
    pub(crate) hook: WantedHook,
    /// Whether the interface would be a side interface if it led to no backend and had no default
    /// route. Its clients are served in the same way.
    pub(crate) is_side_network: bool,
}

impl InterfacePlan {
    pub(crate) fn list_roles(&self) -> PreviousRoles {
        let interfaces = self.interfaces.iter();
        interfaces
            .map(|(index, planned)| (*index, planned.role))
            .collect()
    }
}

/// Makes the plan for the host in `snapshot`.
pub(crate) fn plan_interfaces(
    options: PlanOptions<'_>,
    snapshot: &NetworkSnapshot,
    mut inputs: InterfaceDiscoveryInputs<'_>,
    previous: &PreviousRoles,
) -> InterfacePlan {
    let selectors = options.selectors;
    let gossip_address = options.gossip.and_then(|gossip| {
        let uplinks = discovery::list_uplinks(
            selectors,
            snapshot,
            &inputs.default_routes.list_interfaces(),
        );
        let address = gossip.select_address(
            inputs.node_addresses.first().copied(),
            snapshot,
            &uplinks,
            !selectors.is_empty(),
        );
        address.filter(|address| snapshot.has_address(address.ip()))
    });
    // Without configured addresses, the other nodes forward connections to the gossip address.
    if inputs.node_addresses.is_empty() {
        let on_card = gossip_address.filter(|address| is_on_card(snapshot, *address));
        inputs
            .node_addresses
            .extend(on_card.map(|address| address.ip()));
    }
    let mut roles = discovery::select_interfaces(selectors, snapshot, &inputs);
    let has_side_interfaces = is_discovery_enabled(selectors) && !inputs.serves_only_api_server_vip;
    let mut side_networks = match has_side_interfaces {
        true => list_side_networks(snapshot, &roles, &inputs),
        false => BTreeSet::new(),
    };
    let may_keep = |link: &Link| {
        is_discovery_enabled(selectors) || inputs.serves_internal_clients && link.is_tunnel()
    };
    keep_previous_interfaces(&mut roles, snapshot, previous, may_keep);
    side_networks.retain(|index| !faces_clients(&roles, *index));
    if is_discovery_enabled(selectors) {
        side_networks.extend(add_vpns_as_uplinks(
            &mut roles,
            snapshot,
            &inputs.default_routes.vpns,
        ));
    }

    let policy = HookPolicy {
        requested: options.attach_mode,
        has_calico: snapshot.has_calico(),
    };
    // A request for native XDP must take effect on an uplink. A bond or a VLAN beside a card uses TC.
    let mut uplinks = roles
        .iter()
        .filter(|(_, (role, _))| *role == InterfaceRole::Uplink);
    let has_card_as_uplink =
        uplinks.any(|(index, _)| snapshot.links.get(index).is_some_and(is_card));
    let interfaces = roles.iter().filter_map(|(&index, &(role, reason))| {
        let planned = PlannedInterface {
            role,
            reason,
            hook: policy.select_hook(
                snapshot.links.get(&index)?,
                role == InterfaceRole::Uplink && !has_card_as_uplink,
            ),
            is_side_network: side_networks.contains(&index),
        };
        Some((index, planned))
    });
    let side_interfaces = match has_side_interfaces {
        false => BTreeSet::new(),
        true => side_interfaces::select_non_announcing_client_interfaces(
            snapshot,
            &roles.keys().copied().collect(),
            inputs.backend_routes,
            !inputs.has_pods,
            inputs.are_backends_pods,
        ),
    };
    let with_backends = side_interfaces.iter().copied().filter(|&index| {
        (inputs.backend_routes).has_backend_behind(index, snapshot.subnets(index))
    });
    let guest_subnets = with_backends.flat_map(|index| snapshot.subnets(index));
    let named = selectors.iter().filter_map(InterfaceSelector::exact_name);
    let missing = named.filter(|name| snapshot.link_named(name).is_err());
    InterfacePlan {
        interfaces: interfaces.collect(),
        guest_subnets: guest_subnets.collect(),
        side_interfaces,
        subnets: list_subnets(snapshot, &roles, &inputs.dhcp_leased_prefixes),
        missing_interfaces: missing.map(str::to_owned).collect(),
        gossip_address,
    }
}

fn faces_clients(roles: &Roles, index: u32) -> bool {
    roles
        .get(&index)
        .is_some_and(|(role, _)| *role > InterfaceRole::BackendsOnly)
}

/// Adds the `vpns`, which have the default route, to the uplinks. Returns those that would otherwise face no
/// clients while another interface does: the other nodes may have no route to their clients.
fn add_vpns_as_uplinks(roles: &mut Roles, snapshot: &NetworkSnapshot, vpns: &[u32]) -> Vec<u32> {
    let has_lan = roles.keys().any(|index| faces_clients(roles, *index));
    let mut side_networks = Vec::new();
    let links = vpns.iter().filter_map(|index| snapshot.links.get(index));
    for link in links.filter(|link| !link.is_host_only()) {
        side_networks.extend((has_lan && !faces_clients(roles, link.index)).then_some(link.index));
        roles.insert(
            link.index,
            (InterfaceRole::Uplink, "it has the default route"),
        );
    }
    side_networks
}

fn is_on_card(snapshot: &NetworkSnapshot, address: SocketAddr) -> bool {
    let matching = snapshot.addresses.iter();
    let matching = matching.filter(|candidate| candidate.addr == address.ip());
    let mut links = matching.filter_map(|address| snapshot.links.get(&address.interface));
    links.any(|link| !link.is_tunnel())
}

/// Returns the interfaces that may have clients, and share no subnet with one that faces clients.
fn list_side_networks(
    snapshot: &NetworkSnapshot,
    roles: &Roles,
    inputs: &InterfaceDiscoveryInputs<'_>,
) -> BTreeSet<u32> {
    let list_networks = |index: &u32| snapshot.subnets(*index).map(|subnet| subnet.trunc());
    let facing_clients = roles.iter();
    let facing_clients =
        facing_clients.filter(|(_, (role, _))| *role > InterfaceRole::BackendsOnly);
    let lans: BTreeSet<IpNet> = facing_clients
        .flat_map(|(index, _)| list_networks(index))
        .collect();
    let mut interfaces = side_interfaces::list_interfaces_to_possible_clients(
        snapshot,
        !inputs.has_pods,
        inputs.are_backends_pods,
    );
    interfaces.retain(|index| !list_networks(index).any(|network| lans.contains(&network)));
    interfaces
}

fn keep_previous_interfaces(
    roles: &mut Roles,
    snapshot: &NetworkSnapshot,
    previous: &PreviousRoles,
    may_keep: impl Fn(&Link) -> bool,
) {
    for (index, &previous_role) in previous {
        let link = snapshot.links.get(index);
        let Some(link) = link.filter(|link| may_keep(link) && !snapshot.is_port(link)) else {
            continue;
        };
        let kept = match link.carrier {
            true => (InterfaceRole::BackendsOnly, "open connections may need it"),
            false => (previous_role, "it was in use before it lost its carrier"),
        };
        if roles.get(index).is_none_or(|(role, _)| *role < kept.0) {
            roles.insert(*index, kept);
        }
    }
}

fn list_subnets(
    snapshot: &NetworkSnapshot,
    roles: &Roles,
    leased_prefixes: &[(&str, IpNet)],
) -> Vec<(u32, IpNet)> {
    let mut subnets = Vec::new();
    for (&index, &(role, _)) in roles {
        let Some(link) = snapshot.links.get(&index) else {
            continue;
        };
        if role > InterfaceRole::BackendsOnly || !link.is_vxlan_with_static_peers {
            subnets.extend(snapshot.subnets(index).map(|subnet| (index, subnet)));
        }
        let leased = leased_prefixes.iter().filter(|(name, prefix)| {
            *name == link.name
                && !snapshot
                    .subnets(index)
                    .any(|subnet| subnet.contains(prefix))
        });
        subnets.extend(leased.map(|(_, prefix)| (index, *prefix)));
    }
    subnets
}

#[cfg(test)]
mod tests;
