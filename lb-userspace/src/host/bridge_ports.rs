//! Keeps TC ingress attached to the ports of the attached bridges.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Instant,
};

use lb_datapath::Datapath;
use lb_linux::net::{self, NetlinkClient, NetworkSnapshot};
use lb_model::TcMechanism;

use super::pods::CLSACT_MIN_VETH_AGE;

/// The ports of the attached bridges, as of the last scan.
#[derive(Default)]
pub(crate) struct BridgePorts {
    /// The time from which each port may get the program, by interface index. `None` before the
    /// first scan.
    earliest_attach_time_by_ifindex: Option<BTreeMap<u32, Instant>>,
    /// Whether the last scan has postponed attaching to a new port, whose creator may still add a
    /// qdisc.
    is_any_port_awaiting_attach: bool,
    /// The reasons why ports lack the program.
    pub(crate) problems: Vec<String>,
}

impl BridgePorts {
    /// Returns whether the last scan has left a port without the program.
    pub(crate) fn is_scan_due(&self) -> bool {
        self.is_any_port_awaiting_attach || !self.problems.is_empty()
    }

    /// Attaches the program to the ports that lead to one of the `attached` interfaces, and detaches
    /// it from all others.
    pub(crate) async fn sync_attachments(
        &mut self,
        snapshot: &NetworkSnapshot,
        attached: &BTreeSet<u32>,
        network: &NetlinkClient,
        datapath: &mut Datapath,
    ) {
        self.problems = self
            .attach_to_ports(snapshot, attached, network, datapath)
            .await
            .unwrap_or_else(|error| vec![format!("attaching to bridge ports failed: {error:#}")]);
    }

    /// Returns a message for each port that did not get the program.
    async fn attach_to_ports(
        &mut self,
        snapshot: &NetworkSnapshot,
        attached: &BTreeSet<u32>,
        network: &NetlinkClient,
        datapath: &mut Datapath,
    ) -> anyhow::Result<Vec<String>> {
        let mut ports = network
            .find_bridge_ports_of_attached_interfaces(snapshot, attached)
            .await?;
        let now = Instant::now();
        // Whoever creates a guest's port may still add an ingress qdisc to it.
        let new_port_time = match (
            &self.earliest_attach_time_by_ifindex,
            datapath.links.tc_mechanism(),
        ) {
            (Some(_), TcMechanism::Clsact) => now + CLSACT_MIN_VETH_AGE,
            _ => now,
        };
        let times = self.earliest_attach_time_by_ifindex.get_or_insert_default();
        times.retain(|index, _| ports.contains_key(index));
        ports.retain(|index, _| *times.entry(*index).or_insert(new_port_time) <= now);
        self.is_any_port_awaiting_attach = ports.len() < times.len();
        let failures = datapath.attach_to_bridge_ports(&ports)?.into_iter();
        Ok(failures
            .map(|error| {
                format!("{error}; with br_netfilter, clients on this port may get no answer")
            })
            .collect())
    }

    /// Updates netfilter conntrack, in the background, for the connections of a bridge's guests to the
    /// VIPs that this node has `gained`. Those connections could otherwise hang when a VIP leaves this
    /// node.
    pub(crate) fn prepare_conntrack_for_bridge_guests(&self, gained: &BTreeSet<IpAddr>) {
        if gained.is_empty()
            || self
                .earliest_attach_time_by_ifindex
                .as_ref()
                .is_none_or(BTreeMap::is_empty)
        {
            return;
        }
        let vips = gained.clone();
        tokio::task::spawn_blocking(move || {
            if let Err(error) = net::relax_conntrack_for_bridged_connections(&vips) {
                tracing::warn!(
                    "updating conntrack: {error}; the connections of the bridge's guests may hang \
                     when an address leaves this node (the kernel needs the module nf_conntrack_netlink)"
                );
            }
        });
    }
}
