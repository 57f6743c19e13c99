//! Detects an interface that has a carrier but receives nothing, as happens behind a failed switch.
//!
//! An idle link also receives nothing, so the interface's neighbours are first probed by ARP or NDP.
//! Missing answers from other Naru nodes alone prove nothing: those nodes may have failed, and this
//! node must then keep serving.
//!
//! If gossip runs on another link, the nodes still hear each other, so no node takes over. The owner of
//! an address must then release it by itself. But if the whole switch fails, no address should move,
//! even though the nodes notice the failure and the recovery in different ticks. To ensure that, a
//! standby node counts as cut off from the clients earlier, and for longer, than an address's owner.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::IpAddr,
};

use lb_findings::{Finding, FindingId};
use lb_linux::{
    announce::{HostProber, LocalSubnet},
    net::{self, Link, LinkKind, NetlinkClient, NetworkSnapshot},
};
use lb_model::Mac;

/// The number of ticks with unanswered probes after which an interface counts as silent.
const UNANSWERED_TICKS_BEFORE_SILENT: usize = 2;
/// The number of ticks with unanswered ARP or NDP probes after which this node counts as cut off from
/// the clients of the addresses that it owns.
const UNANSWERED_TICKS_BEFORE_OWNER_YIELDS: usize = 3;
/// The number of ticks after an unanswered ARP or NDP probe during which this node counts as cut off
/// from the clients of the addresses for which it is only a standby.
const TICKS_OF_DOUBT: usize = 3;
/// The number of neighbours that are probed in one tick.
const PROBES_PER_TICK: usize = 8;
/// The number of ticks in which a node that has found its peers asks whether its default gateways exist.
const TICKS_OF_GATEWAY_SEARCH: usize = 4;

/// Detects attached interfaces that have a carrier but receive nothing, from their packet counters.
#[derive(Default)]
pub(crate) struct SilentInterfaceMonitor {
    activity_by_interface: BTreeMap<u32, InterfaceActivity>,
    /// The interfaces whose probes were recently not answered while this node heard other nodes.
    outage_by_interface: BTreeMap<u32, Outage>,
    /// The default gateways that have answered. They stand in on an interface without any known neighbour.
    answering_gateways: BTreeSet<IpAddr>,
    ticks_of_gateway_search: usize,
    prober: HostProber,
}

/// The recent unanswered probes of one interface.
#[derive(Clone, Copy, Default)]
struct Outage {
    /// The number of consecutive ticks with unanswered probes, or 0 if the interface receives again.
    ticks_with_unanswered_probes: usize,
    /// The remaining number of ticks during which this node counts as cut off from the clients on this
    /// interface, for the addresses that it does not own.
    standby_hold_down_ticks_left: usize,
}

/// Tracks whether one interface receives packets, and the probes of its neighbours while it does not.
#[derive(Default)]
struct InterfaceActivity {
    name: String,
    rx_packets_at_last_poll: u64,
    is_quiet: bool,
    /// The IP addresses that were in the interface's neighbour table when it stopped receiving. They
    /// are saved for probing, because the kernel soon drops their entries.
    neighbours: Vec<IpAddr>,
    /// The neighbours of the last outage. They stand in while the kernel has resolved none since.
    neighbours_of_last_outage: Vec<IpAddr>,
    /// The number of ticks in which probes were sent.
    ticks_with_probes_sent: usize,
    /// The name of a physical port of the bridge that has no carrier. The bridge itself keeps its
    /// carrier while guests are connected to it.
    port_without_carrier: Option<String>,
}

impl SilentInterfaceMonitor {
    /// Reads the receive counters of `interfaces`, and sends ARP or NDP probes to the neighbours of
    /// each interface that has received nothing since the last tick.
    ///
    /// `nodes` returns the addresses of Naru's nodes and VIPs, which are not probed as neighbours. The
    /// exceptions are the addresses in `live_peers`, because an answer from one shows that the link
    /// works.
    pub(crate) async fn poll(
        &mut self,
        interfaces: &BTreeSet<u32>,
        snapshot: &NetworkSnapshot,
        netlink: &NetlinkClient,
        nodes: impl Fn() -> BTreeSet<IpAddr>,
        live_peers: &BTreeSet<IpAddr>,
    ) -> anyhow::Result<()> {
        let mut previous = std::mem::take(&mut self.activity_by_interface);
        let responders = self.prober.drain_hosts_that_replied();
        if !live_peers.is_empty() && self.ticks_of_gateway_search < TICKS_OF_GATEWAY_SEARCH {
            self.ticks_of_gateway_search += 1;
            let gateways = &netlink.list_default_gateways().await? - &nodes();
            self.search_gateways(&gateways, &responders, snapshot);
        }
        let links = interfaces
            .iter()
            .filter_map(|index| snapshot.links.get(index));
        for link in links.filter(|link| link.carrier && !link.is_tunnel()) {
            let packets = count_packets_from_lan(link, snapshot)?;
            let mut reception = match previous.remove(&link.index) {
                Some(reception) if reception.is_still_quiet(packets, &responders) => reception,
                ended => {
                    let reception = InterfaceActivity {
                        name: link.name.clone(),
                        rx_packets_at_last_poll: packets,
                        neighbours_of_last_outage: ended
                            .map(|ended| ended.neighbours_of_last_outage)
                            .unwrap_or_default(),
                        ..InterfaceActivity::default()
                    };
                    self.activity_by_interface.insert(link.index, reception);
                    continue;
                }
            };
            (reception.rx_packets_at_last_poll, reception.is_quiet) = (packets, true);
            let cards = list_physical_ports(link, snapshot);
            let is_cut_off = cards.iter().all(|card| !card.carrier);
            let unplugged = cards.into_iter().find(|card| !card.carrier);
            reception.port_without_carrier = unplugged.map(|card| card.name.clone());
            // An answer that the counter has missed comes from a guest on this host's bridge.
            reception
                .neighbours
                .retain(|neighbour| !responders.contains(neighbour));
            if reception.neighbours.is_empty() && !is_cut_off {
                reception.ticks_with_probes_sent = 0;
                let neighbours = list_neighbours_other_than_nodes(link.index, &nodes())?;
                for (neighbour, mac) in &neighbours {
                    self.prober.suggest_mac_address(*neighbour, *mac);
                }
                reception.neighbours = neighbours.into_iter().map(|(ip, _)| ip).collect();
                match reception.neighbours.is_empty() {
                    true => (reception.neighbours).clone_from(&reception.neighbours_of_last_outage),
                    false => reception.neighbours_of_last_outage.clear(),
                }
                if reception.neighbours.is_empty() {
                    let gateways = self.answering_gateways.iter().copied();
                    reception
                        .neighbours
                        .extend(gateways.filter(|ip| snapshot.is_on_link(link.index, *ip)));
                }
                self.prober
                    .set_subnets(&LocalSubnet::list_in_snapshot(snapshot));
                reception
                    .neighbours
                    .retain(|neighbour| self.prober.is_on_link(*neighbour));
                if !reception.neighbours.is_empty() {
                    let peers = live_peers.iter().copied();
                    let on_link = peers.filter(|peer| snapshot.is_on_link(link.index, *peer));
                    reception
                        .neighbours
                        .splice(..0, on_link.take(PROBES_PER_TICK / 2));
                }
            }
            // The known neighbours may all be guests of a node that has failed.
            if reception.ticks_with_probes_sent == 1 {
                let mut gateways = netlink.list_default_gateways().await?;
                gateways.retain(|ip| {
                    snapshot.is_on_link(link.index, *ip) && !reception.neighbours.contains(ip)
                });
                reception.neighbours.splice(..0, gateways);
                (reception.neighbours_of_last_outage).clone_from(&reception.neighbours);
            }
            reception.probe_neighbours(&mut self.prober, is_cut_off);
            self.activity_by_interface.insert(link.index, reception);
        }
        self.update_outages(!live_peers.is_empty());
        Ok(())
    }

    /// Probes the `gateways`, and notes those that answer. A standby that has never talked to a neighbour would
    /// otherwise miss an outage of the switch, and take the addresses over. A gateway must answer first, because
    /// a default route may name a host that does not exist.
    fn search_gateways(
        &mut self,
        gateways: &BTreeSet<IpAddr>,
        responders: &BTreeSet<IpAddr>,
        snapshot: &NetworkSnapshot,
    ) {
        self.answering_gateways.extend(gateways & responders);
        self.prober
            .set_subnets(&LocalSubnet::list_in_snapshot(snapshot));
        for gateway in gateways - &self.answering_gateways {
            if self.prober.is_on_link(gateway)
                && let Err(error) = self.prober.send_probe(gateway, None)
            {
                tracing::debug!("probing the gateway {gateway}: {error}");
            }
        }
    }

    /// Advances each interface's outage record by one tick. Drops all records if this node has no live
    /// peer: the other nodes then take over its addresses anyway, and must not be told of an outdated
    /// outage once they hear this node again.
    fn update_outages(&mut self, has_live_peers: bool) {
        let previous = std::mem::take(&mut self.outage_by_interface);
        let outages = self
            .activity_by_interface
            .iter()
            .filter_map(|(index, activity)| {
                let outage = previous.get(index).copied().unwrap_or_default();
                let outage = match activity.ticks_with_probes_sent > 1 {
                    true => Outage {
                        ticks_with_unanswered_probes: outage.ticks_with_unanswered_probes + 1,
                        standby_hold_down_ticks_left: TICKS_OF_DOUBT,
                    },
                    false => Outage {
                        ticks_with_unanswered_probes: 0,
                        standby_hold_down_ticks_left: outage
                            .standby_hold_down_ticks_left
                            .checked_sub(1)?,
                    },
                };
                has_live_peers.then_some((*index, outage))
            });
        self.outage_by_interface = outages.collect();
    }

    /// Returns the indices of the interfaces on which this node counts as cut off from the clients.
    /// `is_owner` selects the threshold: an address's owner needs more unanswered probes than a
    /// standby.
    pub(crate) fn list_interfaces_cut_off_from_clients(&self, is_owner: bool) -> BTreeSet<u32> {
        let outages = self.outage_by_interface.iter().filter(|(_, outage)| {
            !is_owner || outage.ticks_with_unanswered_probes >= UNANSWERED_TICKS_BEFORE_OWNER_YIELDS
        });
        outages.map(|(index, _)| *index).collect()
    }

    /// Returns whether an interface has received a packet between the last two polls.
    pub(crate) fn has_received_packets(&self) -> bool {
        self.activity_by_interface
            .values()
            .any(|reception| !reception.is_quiet)
    }

    /// Returns a finding for each silent interface.
    pub(crate) fn list_findings(&self) -> impl Iterator<Item = Finding> {
        let receptions = self.activity_by_interface.values();
        let silent = receptions
            .filter(|reception| reception.ticks_with_probes_sent > UNANSWERED_TICKS_BEFORE_SILENT);
        silent.map(InterfaceActivity::report_silence)
    }
}

/// Returns the devices that connect `link` to the LAN: the physical ports if it is a bridge, or else
/// `link` itself. A bridge's own counters would include packets from local VMs and containers.
fn list_physical_ports<'a>(link: &'a Link, snapshot: &'a NetworkSnapshot) -> Vec<&'a Link> {
    let is_card = |port: &&Link| {
        port.master == Some(link.index)
            && !matches!(port.kind, LinkKind::Veth | LinkKind::TapOrNetkit)
    };
    let mut cards: Vec<&Link> = match link.kind {
        LinkKind::Bridge => snapshot.links.values().filter(is_card).collect(),
        _ => Vec::new(),
    };
    if cards.is_empty() {
        cards.push(link);
    }
    cards
}

fn count_packets_from_lan(link: &Link, snapshot: &NetworkSnapshot) -> io::Result<u64> {
    let counts = list_physical_ports(link, snapshot)
        .into_iter()
        .map(|link| net::count_received_packets(link.index));
    counts.map(|count| Ok(count?.unwrap_or_default())).sum()
}

/// Returns the addresses of the resolved neighbours on `interface`, except those that have the same
/// MAC address as one of the IP addresses in `nodes`.
fn list_neighbours_other_than_nodes(
    interface: u32,
    nodes: &BTreeSet<IpAddr>,
) -> anyhow::Result<Vec<(IpAddr, Mac)>> {
    let neighbours = net::list_resolved_neighbours(&[interface].into())?;
    let of_nodes = neighbours.iter().filter(|(_, ip, _)| nodes.contains(ip));
    let node_macs: BTreeSet<_> = of_nodes.map(|(.., mac)| mac).collect();
    let others = neighbours
        .iter()
        .filter(|(.., mac)| !node_macs.contains(mac));
    Ok(others.map(|(_, ip, mac)| (*ip, *mac)).collect())
}

impl InterfaceActivity {
    /// Returns whether the interface has received nothing since the last tick. A single frame is
    /// ignored unless a probed neighbour has answered: a switch that forwards nothing may still send
    /// frames of its own, as for the spanning tree.
    fn is_still_quiet(&self, packets: u64, responders: &BTreeSet<IpAddr>) -> bool {
        let has_answer = self
            .neighbours
            .iter()
            .any(|neighbour| responders.contains(neighbour));
        packets.wrapping_sub(self.rx_packets_at_last_poll) <= u64::from(!has_answer)
    }

    /// Sends ARP or NDP probes to the next few neighbours. `is_cut_off` says that no physical port has a
    /// carrier, which counts as unanswered probes. The probes are unicast until none is answered, so that
    /// an idle node does not wake up every host on the LAN.
    fn probe_neighbours(&mut self, prober: &mut HostProber, is_cut_off: bool) {
        let count = self.neighbours.len().min(PROBES_PER_TICK);
        for neighbour in &self.neighbours[..count] {
            // The last probe may have gone to a card that has been replaced.
            if self.ticks_with_probes_sent > 0 {
                prober.forget_mac_address(*neighbour);
            }
            if let Err(error) = prober.send_probe(*neighbour, None) {
                tracing::debug!("probing {neighbour} on {}: {error}", self.name);
            }
        }
        self.neighbours.rotate_left(count);
        self.ticks_with_probes_sent += usize::from(count > 0 || is_cut_off);
    }

    fn report_silence(&self) -> Finding {
        let (name, count) = (&self.name, self.neighbours.len());
        let cause =
            format!("{name} is up but receives nothing, so no client or backend is reached there");
        let finding = Finding::new(FindingId::LinkSilent, name, cause)
            .with_evidence(format!("none of its {count} known neighbours answers"));
        match &self.port_without_carrier {
            Some(card) => {
                finding.with_remedy(format!("its port {card} has no carrier: check the cable"))
            }
            None => finding,
        }
    }
}
