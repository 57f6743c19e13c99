//! The addresses that no Service may be assigned: those of foreign hosts, the network and broadcast
//! addresses of this host's subnets, and the host's own.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use lb_group::ownership::Ownership;
use lb_linux::net::NetworkSnapshot;
use lb_model::DesiredState;

use crate::peers::members::GossipState;

/// The addresses that no Service may get because of this host's interfaces: the host's own, and the
/// network and broadcast addresses of its subnets.
#[derive(Default)]
pub(crate) struct UnusableAddresses {
    /// The network and broadcast addresses of the host's subnets, each with a description for error
    /// messages.
    network_and_broadcast_addresses: BTreeMap<IpAddr, String>,
    pub(crate) host_addresses: BTreeSet<IpAddr>,
}

impl UnusableAddresses {
    pub(crate) fn from_snapshot(snapshot: &NetworkSnapshot) -> Self {
        Self {
            network_and_broadcast_addresses: snapshot.network_and_broadcast_addresses(),
            host_addresses: snapshot.host_addresses(),
        }
    }

    /// Returns the addresses that this node has found unusable on its LAN, each with the reason.
    pub(crate) fn list_locally_unusable(
        &self,
        ownership: &Ownership,
    ) -> impl Iterator<Item = (IpAddr, String)> {
        let in_use = ownership.list_addresses_of_foreign_hosts().into_iter();
        let in_use = in_use.map(|(ip, mac)| (ip, describe_conflicting_host(&mac.to_string())));
        in_use.chain(self.network_and_broadcast_addresses.clone())
    }

    /// Stores in the desired state this host's addresses, and the addresses that any node has found
    /// unusable. Returns whether they have changed.
    pub(crate) fn store_in_desired_state(
        &self,
        desired: &mut DesiredState,
        ownership: &Ownership,
        gossip: &GossipState,
    ) -> bool {
        let members = gossip.other_members();
        let gossiped = members.flat_map(|(_, member)| &member.state.conflicting_host_mac_by_vip);
        let gossiped = gossiped.map(|(ip, mac)| (*ip, describe_conflicting_host(mac)));
        let unusable = gossiped
            .chain(self.list_locally_unusable(ownership))
            .collect();
        let has_changed = desired.unallocatable_addresses != unusable
            || desired.host_addresses != self.host_addresses;
        desired.unallocatable_addresses = unusable;
        desired.host_addresses.clone_from(&self.host_addresses);
        has_changed
    }
}

fn describe_conflicting_host(mac: &str) -> String {
    format!("the host with the hardware address {mac} uses it")
}
