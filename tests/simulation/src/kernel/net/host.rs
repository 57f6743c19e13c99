//! The configuration of a host: its cards, its addresses, and the routes that follow from them.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{Ipv4Addr, SocketAddrV4},
    path::PathBuf,
    time::Duration,
};

use ipnet::Ipv4Net;
use rtnetlink::packet_route::address::AddressAttribute;

use super::{Mac, neighbours::Neighbour, tcp::Connection};
use crate::kernel::{FileId, HostId, Kernel, ProcessId, SwitchId, TimerId, disk::Disk};

pub(crate) const LOOPBACK: u32 = 1;
/// The index of a host's first card.
pub(crate) const UPLINK: u32 = 2;

#[derive(Default)]
pub(crate) struct HostState {
    pub(crate) name: String,
    /// The directory with the host's `/proc` and `/sys`, and with the files of its agent.
    pub(crate) root: PathBuf,
    pub(crate) disk: Disk,
    pub(crate) cards: BTreeMap<u32, Card>,
    pub(crate) addresses: Vec<Address>,
    pub(crate) gateway: Option<Ipv4Addr>,
    pub(crate) neighbours: BTreeMap<(u32, Ipv4Addr), Neighbour>,
    pub(crate) sockets: Vec<FileId>,
    /// The TCP connections, by local and remote address.
    pub(crate) connections: BTreeMap<(SocketAddrV4, SocketAddrV4), Connection>,
    /// The TCP and UDP ports on which a server answers all data with the last byte of the host's address.
    pub(crate) served_ports: BTreeSet<u16>,
    /// The ports to which a firewall lets no packet pass, in either direction.
    pub(crate) blocked_ports: BTreeSet<u16>,
    /// The sources and destination ports of the incoming packets that a firewall drops.
    pub(crate) blocked_sources: BTreeSet<(Ipv4Addr, u16)>,
    pub(crate) agent: Option<ProcessId>,
    pub(crate) is_off: bool,
    pub(crate) power_loss_count: u64,
    /// Whether the whole machine stands still, like a paused virtual machine.
    pub(crate) is_frozen: bool,
    pub(crate) is_disk_full: bool,
    pub(crate) failing_map_write_percent: u8,
    /// The number of calls of `bpf(2)` after which the agent is killed.
    pub(crate) bpf_calls_until_kill: Option<u32>,
    /// The number of replaced programs after which the agent is killed.
    pub(crate) link_updates_until_kill: Option<u32>,
}

#[derive(Default)]
pub(crate) struct Card {
    pub(crate) mac: Mac,
    pub(crate) switch: SwitchId,
    /// The part of a split switch that the card is in.
    pub(crate) side: u8,
    pub(crate) is_unplugged: bool,
    pub(crate) carrier_changes: u32,
    pub(crate) received_packets: u64,
    /// The time at which the latest frame arrives, which later ones do not overtake on a sound switch.
    pub(crate) latest_arrival: Duration,
    /// The TCX links at ingress and at egress.
    pub(crate) tcx_links: [Vec<FileId>; 2],
}

#[derive(Clone)]
pub(crate) struct Address {
    pub(crate) ifindex: u32,
    pub(crate) network: Ipv4Net,
    /// The attributes with which a program has added the address.
    pub(crate) attributes: Vec<AddressAttribute>,
    pub(crate) expiry: Option<TimerId>,
}

#[derive(Clone, Copy)]
pub(crate) enum Route {
    Local,
    Via { ifindex: u32, next_hop: Ipv4Addr },
}

pub(crate) fn interface_name(ifindex: u32) -> String {
    match ifindex {
        LOOPBACK => "lo".to_owned(),
        _ => format!("eth{}", ifindex - UPLINK),
    }
}

impl Address {
    pub(crate) const fn permanent(ifindex: u32, network: Ipv4Net) -> Self {
        Self {
            ifindex,
            network,
            attributes: Vec::new(),
            expiry: None,
        }
    }
}

impl HostState {
    pub(crate) fn list_interfaces(&self) -> impl Iterator<Item = u32> {
        [LOOPBACK].into_iter().chain(self.cards.keys().copied())
    }

    pub(crate) fn has_address(&self, ip: Ipv4Addr) -> bool {
        (self.addresses.iter()).any(|address| address.network.addr() == ip)
    }

    /// Returns the first address of an interface, which is the source of its packets.
    pub(crate) fn primary_address(&self, ifindex: u32) -> Ipv4Addr {
        let address = self
            .addresses
            .iter()
            .find(|address| address.ifindex == ifindex);
        address.map_or(Ipv4Addr::UNSPECIFIED, |address| address.network.addr())
    }

    pub(crate) fn find_subnet(&self, ip: Ipv4Addr) -> Option<&Address> {
        (self.addresses.iter())
            .find(|address| address.ifindex != LOOPBACK && address.network.contains(&ip))
    }

    pub(crate) fn find_route(&self, destination: Ipv4Addr) -> Option<Route> {
        if self.has_address(destination) || destination.is_loopback() {
            return Some(Route::Local);
        }
        [destination]
            .into_iter()
            .chain(self.gateway)
            .find_map(|next_hop| {
                let ifindex = self.find_subnet(next_hop)?.ifindex;
                Some(Route::Via { ifindex, next_hop })
            })
    }

    pub(crate) fn select_source(&self, destination: Ipv4Addr) -> Option<Ipv4Addr> {
        Some(match self.find_route(destination)? {
            Route::Local => destination,
            Route::Via { ifindex, .. } => self.primary_address(ifindex),
        })
    }
}

impl Kernel {
    pub(crate) fn set_unplugged(&mut self, (host, ifindex): (HostId, u32), is_unplugged: bool) {
        let card = self.hosts[host].cards.get_mut(&ifindex).unwrap();
        if std::mem::replace(&mut card.is_unplugged, is_unplugged) != is_unplugged {
            card.carrier_changes += 1;
            if is_unplugged {
                self.flush_neighbours(host, ifindex);
            }
            self.announce_link_change(host, ifindex);
        }
    }

    /// Ends all that a host has in memory. Its cards, its permanent addresses and its servers remain.
    pub(crate) fn cut_power(&mut self, id: HostId) {
        self.hosts[id].is_off = true;
        if let Some(agent) = self.hosts[id].agent {
            self.kill(agent);
        }
        let host = &mut self.hosts[id];
        (host.power_loss_count, host.is_frozen) = (host.power_loss_count + 1, false);
        host.addresses.retain(|address| address.expiry.is_none());
        host.neighbours.clear();
        host.connections.clear();
        host.disk.discard_unsynced_changes(&host.root);
        for card in host.cards.values_mut() {
            card.tcx_links = Default::default();
        }
    }
}
