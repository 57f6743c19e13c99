//! Asks another host's kernel whether it is up: by ARP or NDP on a shared link, and by ICMP echo
//! behind routers. The kernel answers these even if no process on that host is running.

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    io,
    net::{IpAddr, UdpSocket},
};

use etherparse::{IcmpEchoHeader, Icmpv4Header, Icmpv4Type, Icmpv6Header, Icmpv6Type, Ipv4Header};
use ipnet::IpNet;
use lb_common::Family;
use lb_model::Mac;
use socket2::{Domain, Protocol, Socket, Type};

use super::{
    discovery::{NeighbourProtocol, build_resolution_request},
    socket::LinkSocket,
};
use crate::net::NetworkSnapshot;

/// The identifier of the echo requests, which tells their replies from those of other programs.
const ECHO_HEADER: IcmpEchoHeader = IcmpEchoHeader {
    id: u16::from_be_bytes(*b"nr"),
    seq: 0,
};
/// The receive buffer size, which is larger than any reply of interest.
const REPLY_BUFFER_LEN: usize = 256;
/// Maximum number of packets read from one socket at a time, so that a flood cannot hold the caller.
const MAX_REPLIES_PER_READ: usize = 1024;

/// A subnet of this host on a link that supports ARP or NDP.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalSubnet {
    /// The index of the interface.
    pub ifindex: u32,
    /// This host's address, with the prefix length of the subnet.
    pub address: IpNet,
    interface_name: String,
    mac: Mac,
}

/// Sends probes to the kernels of other hosts and collects their replies. No method waits for the
/// network. Needs CAP_NET_RAW and a tokio runtime.
#[derive(Default)]
pub struct HostProber {
    subnets: Vec<LocalSubnet>,
    link_sockets: BTreeMap<(u32, NeighbourProtocol), (LinkSocket, Mac)>,
    echo_sockets: BTreeMap<Family, UdpSocket>,
    /// The hosts that have been probed on a link, each with the MAC address that answered.
    mac_by_probed_host: BTreeMap<IpAddr, Option<Mac>>,
}

impl LocalSubnet {
    /// Lists the subnets in which this host resolves its neighbours by ARP or NDP.
    pub fn list_in_snapshot(snapshot: &NetworkSnapshot) -> Vec<Self> {
        let addresses = snapshot.addresses.iter().filter(|address| address.global);
        let subnets = addresses.filter_map(|address| {
            let link = snapshot.links.get(&address.interface)?;
            let protocol = NeighbourProtocol::for_address(address.addr);
            let subnet = Self {
                ifindex: link.index,
                address: IpNet::new(address.addr, address.prefix_len).ok()?,
                interface_name: link.name.clone(),
                mac: link.mac?,
            };
            (!link.loopback && protocol.unsupported_reason(link).is_none()).then_some(subnet)
        });
        subnets.collect()
    }
}

impl HostProber {
    /// Sets the subnets whose hosts are probed by ARP or NDP.
    pub fn set_subnets(&mut self, subnets: &[LocalSubnet]) {
        self.subnets = subnets.to_vec();
        self.link_sockets.retain(|(ifindex, _), (_, mac)| {
            let is_same_link =
                |subnet: &LocalSubnet| (subnet.ifindex, subnet.mac) == (*ifindex, *mac);
            subnets.iter().any(is_same_link)
        });
    }

    /// Returns whether `host` is probed by ARP or NDP. Unlike ICMP, no firewall filters these.
    pub fn is_on_link(&self, host: IpAddr) -> bool {
        find_subnet(&self.subnets, host).is_some()
    }

    /// Opens the socket for probing an on-link `host` ahead of time, because binding a packet socket can take
    /// tens of milliseconds.
    ///
    /// # Errors
    ///
    /// Fails if the socket cannot be opened.
    pub fn open_probe_socket_if_on_link(&mut self, host: IpAddr) -> io::Result<()> {
        if let Some(subnet) = find_subnet(&self.subnets, host) {
            let protocol = NeighbourProtocol::for_address(host);
            if let Entry::Vacant(entry) = self.link_sockets.entry((subnet.ifindex, protocol)) {
                let filter = protocol.ether_type_and_reply_filter();
                let socket = LinkSocket::open(&subnet.interface_name, subnet.ifindex, filter)?;
                entry.insert((socket, subnet.mac));
            }
        }
        Ok(())
    }

    /// Sends one probe to `host`.
    ///
    /// A host on a shared link gets an ordinary ARP or NDP request with this host's address as the
    /// sender, because a conflict probe would make a booting host give up its address (RFC 5227,
    /// section 2.1.1). The request is unicast once a reply has shown the MAC address, because switches
    /// with ARP suppression answer broadcasts in the place of a dead host.
    ///
    /// An ICMP echo request is sent instead if `host` is behind a router, or if a proxy has answered
    /// for it: `host_macs` lists the host's real MAC addresses, and the one that replied is not among
    /// them.
    ///
    /// # Errors
    ///
    /// Fails if the probe cannot be sent, for example because the link is down.
    pub fn send_probe(
        &mut self,
        host: IpAddr,
        host_macs: Option<&BTreeSet<Mac>>,
    ) -> io::Result<()> {
        self.open_probe_socket_if_on_link(host)?;
        let known_mac = *self.mac_by_probed_host.entry(host).or_default();
        let is_proxied = known_mac
            .zip(host_macs)
            .is_some_and(|(mac, macs)| !macs.contains(&mac));
        let protocol = NeighbourProtocol::for_address(host);
        if let Some(subnet) = find_subnet(&self.subnets, host).filter(|_| !is_proxied)
            && let Some((socket, _)) = self.link_sockets.get(&(subnet.ifindex, protocol))
        {
            let mut frame = build_resolution_request(subnet.mac, subnet.address.addr(), host);
            if let (Some(Mac(mac)), Some(destination)) = (known_mac, frame.first_chunk_mut()) {
                *destination = mac;
            }
            return socket.send(&frame);
        }
        let socket = match self.echo_sockets.entry(Family::of(host)) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert(open_icmp_socket(host)?),
        };
        socket
            .send_to(&build_echo_request(host), (host, 0))
            .map(drop)
    }

    /// Makes the probes for `host` unicast to `mac`, unless a reply has shown another MAC address.
    pub fn suggest_mac_address(&mut self, host: IpAddr, mac: Mac) {
        let known_mac = self.mac_by_probed_host.entry(host).or_default();
        known_mac.get_or_insert(mac);
    }

    /// Forgets the MAC address of `host`, so that the next probe finds a replaced network card.
    pub fn forget_mac_address(&mut self, host: IpAddr) {
        self.mac_by_probed_host.remove(&host);
    }

    /// Returns the hosts that have answered an ARP, NDP or ICMP probe since the last call.
    pub fn drain_hosts_that_replied(&mut self) -> BTreeSet<IpAddr> {
        let mut responders = BTreeSet::new();
        let mut buffer = [0; REPLY_BUFFER_LEN];
        for ((_, protocol), (socket, own_mac)) in &self.link_sockets {
            for _ in 0..MAX_REPLIES_PER_READ {
                let Some(frame) = socket.receive_queued_frame(&mut buffer) else {
                    break;
                };
                if let Some((mac, host)) = protocol.parse_sender(*own_mac, frame)
                    && let Some(known_mac) = self.mac_by_probed_host.get_mut(&host)
                {
                    *known_mac = Some(mac);
                    responders.insert(host);
                }
            }
        }
        for socket in self.echo_sockets.values() {
            for _ in 0..MAX_REPLIES_PER_READ {
                let Ok((length, from)) = socket.recv_from(&mut buffer) else {
                    break;
                };
                if is_echo_reply(from.ip(), &buffer[..length]) {
                    responders.insert(from.ip());
                }
            }
        }
        responders
    }
}

fn find_subnet(subnets: &[LocalSubnet], host: IpAddr) -> Option<&LocalSubnet> {
    let containing = subnets
        .iter()
        .filter(|subnet| subnet.address.contains(&host));
    containing.min_by_key(|subnet| std::cmp::Reverse(subnet.address.prefix_len()))
}

fn open_icmp_socket(host: IpAddr) -> io::Result<UdpSocket> {
    let (domain, protocol) = match host {
        IpAddr::V4(_) => (Domain::IPV4, Protocol::ICMPV4),
        IpAddr::V6(_) => (Domain::IPV6, Protocol::ICMPV6),
    };
    let socket = Socket::new(domain, Type::RAW, Some(protocol))?;
    socket.set_nonblocking(true)?;
    // The type of the standard library can receive into an initialised buffer.
    Ok(socket.into())
}

fn build_echo_request(host: IpAddr) -> Vec<u8> {
    match host {
        IpAddr::V4(_) => {
            let header = Icmpv4Header::with_checksum(Icmpv4Type::EchoRequest(ECHO_HEADER), &[]);
            header.to_bytes().to_vec()
        }
        // The kernel computes ICMPv6 checksums (RFC 3542, section 3.1).
        IpAddr::V6(_) => {
            let header = Icmpv6Header::new(Icmpv6Type::EchoRequest(ECHO_HEADER));
            header.to_bytes().to_vec()
        }
    }
}

/// Returns whether `packet` is the ICMP reply to one of this module's echo requests. A packet from a
/// raw socket starts with the IP header only for IPv4.
fn is_echo_reply(from: IpAddr, packet: &[u8]) -> bool {
    match from {
        IpAddr::V4(_) => Ipv4Header::from_slice(packet).is_ok_and(|(_, message)| {
            Icmpv4Header::from_slice(message)
                .is_ok_and(|(header, _)| header.icmp_type == Icmpv4Type::EchoReply(ECHO_HEADER))
        }),
        IpAddr::V6(_) => Icmpv6Header::from_slice(packet)
            .is_ok_and(|(header, _)| header.icmp_type == Icmpv6Type::EchoReply(ECHO_HEADER)),
    }
}
