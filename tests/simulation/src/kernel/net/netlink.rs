//! Answers rtnetlink, and sends its notifications. The dumps of all other netlink families are empty.

use std::{
    net::{IpAddr, Ipv4Addr},
    num::NonZeroI32,
    time::Duration,
};

use ipnet::Ipv4Net;
use nix::{errno::Errno, libc};
use rtnetlink::{
    packet_core::{
        DoneMessage, ErrorMessage, NLM_F_ACK, NLM_F_DUMP, NLM_F_MULTIPART, NetlinkBuffer,
        NetlinkHeader, NetlinkMessage, NetlinkPayload,
    },
    packet_route::{
        AddressFamily, RouteNetlinkMessage as Message,
        address::{AddressAttribute, AddressMessage, AddressScope},
        link::{LinkAttribute, LinkFlags, LinkLayerType, LinkMessage, Stats64},
        neighbour::{
            NeighbourAddress, NeighbourAttribute, NeighbourExtFlags, NeighbourFlags,
            NeighbourMessage, NeighbourState,
        },
        route::{RouteAddress, RouteAttribute, RouteFlags, RouteHeader, RouteMessage, RouteType},
    },
};

use super::{
    MTU,
    host::{Address, LOOPBACK, Route, interface_name},
    neighbours::NeighbourKey,
    socket::{Endpoint, SocketAddress},
};
use crate::kernel::{CallResult, FileId, HostId, Kernel};

fn serialize(sequence_number: u32, flags: u16, payload: NetlinkPayload<Message>) -> Vec<u8> {
    let mut header = NetlinkHeader::default();
    (header.sequence_number, header.flags) = (sequence_number, flags);
    let mut message = NetlinkMessage::new(header, payload);
    message.finalize();
    let mut bytes = vec![0; message.buffer_len()];
    message.serialize(&mut bytes);
    bytes
}

fn describe_address(address: &Address) -> AddressMessage {
    let (mut message, ip) = (AddressMessage::default(), address.network.addr());
    let header = &mut message.header;
    (header.family, header.index, header.prefix_len) = (
        AddressFamily::Inet,
        address.ifindex,
        address.network.prefix_len(),
    );
    header.scope = if ip.is_loopback() {
        AddressScope::Host
    } else {
        AddressScope::Universe
    };
    message.attributes = match address.attributes.is_empty() {
        true => vec![
            AddressAttribute::Local(ip.into()),
            AddressAttribute::Address(ip.into()),
        ],
        false => address.attributes.clone(),
    };
    message
}

fn parse_address(message: &AddressMessage) -> CallResult<(u32, Ipv4Net)> {
    let ip = message
        .attributes
        .iter()
        .find_map(|attribute| match attribute {
            AddressAttribute::Local(IpAddr::V4(ip)) => Some(*ip),
            _ => None,
        });
    let network = Ipv4Net::new_assert(ip.ok_or(Errno::EAFNOSUPPORT)?, message.header.prefix_len);
    Ok((message.header.index, network))
}

fn parse_neighbour(host: HostId, message: &NeighbourMessage) -> CallResult<NeighbourKey> {
    let key = message
        .attributes
        .iter()
        .find_map(|attribute| match attribute {
            NeighbourAttribute::Destination(NeighbourAddress::Inet(ip)) => {
                Some((host, message.header.ifindex, *ip))
            }
            _ => None,
        });
    key.ok_or(Errno::EAFNOSUPPORT)
}

impl Kernel {
    /// Queues the answers to all requests in `datagram`.
    pub(super) fn answer_netlink(
        &mut self,
        (host, socket): (HostId, FileId),
        protocol: i32,
        mut datagram: &[u8],
    ) {
        while let Ok(request) = NetlinkBuffer::new_checked(datagram) {
            let (sequence_number, flags) = (request.sequence_number(), request.flags());
            let (bytes, is_dump) = (
                &datagram[..request.length() as usize],
                flags & NLM_F_DUMP == NLM_F_DUMP,
            );
            datagram = datagram
                .get(bytes.len().next_multiple_of(4)..)
                .unwrap_or_default();
            let answers = match protocol {
                libc::NETLINK_ROUTE => match NetlinkMessage::deserialize(bytes).unwrap().payload {
                    NetlinkPayload::InnerMessage(request) => {
                        self.handle_request(host, request, is_dump)
                    }
                    _ => Err(Errno::EINVAL),
                },
                _ if is_dump => Ok(Vec::new()),
                _ => Err(Errno::EOPNOTSUPP),
            };
            let mut acknowledgement = ErrorMessage::default();
            acknowledgement.code = answers
                .as_ref()
                .err()
                .and_then(|errno| NonZeroI32::new(-(*errno as i32)));
            acknowledgement.header = bytes.to_vec();
            let end = match answers.is_ok() {
                true if is_dump => Some(NetlinkPayload::Done(DoneMessage::default())),
                true if flags & NLM_F_ACK == 0 => None,
                _ => Some(NetlinkPayload::Error(acknowledgement)),
            };
            let flags = if is_dump { NLM_F_MULTIPART } else { 0 };
            for payload in answers
                .into_iter()
                .flatten()
                .map(NetlinkPayload::InnerMessage)
                .chain(end)
            {
                let answer = serialize(sequence_number, flags, payload);
                self.queue_message(socket, &answer, SocketAddress::Netlink { groups: 0 });
            }
        }
    }

    fn handle_request(
        &mut self,
        host: HostId,
        request: Message,
        is_dump: bool,
    ) -> CallResult<Vec<Message>> {
        let state = &self.hosts[host];
        Ok(match request {
            Message::GetLink(link) => {
                let indices = state
                    .list_interfaces()
                    .filter(|index| is_dump || *index == link.header.index);
                indices
                    .map(|index| self.describe_link(host, index))
                    .collect()
            }
            Message::GetAddress(_) => state
                .addresses
                .iter()
                .map(describe_address)
                .map(Message::NewAddress)
                .collect(),
            Message::NewAddress(address) => self.add_address(host, address).map(|()| Vec::new())?,
            Message::DelAddress(address) => self
                .remove_address(host, parse_address(&address)?)
                .map(|()| Vec::new())?,
            Message::GetRoute(route) if !is_dump => vec![self.describe_route(host, &route)?],
            Message::GetNeighbour(_) if is_dump => {
                let keys = state
                    .neighbours
                    .keys()
                    .map(|&(ifindex, ip)| (host, ifindex, ip));
                keys.filter_map(|key| self.describe_neighbour(key))
                    .collect()
            }
            Message::GetNeighbour(neighbour) => {
                vec![
                    self.describe_neighbour(parse_neighbour(host, &neighbour)?)
                        .ok_or(Errno::ENOENT)?,
                ]
            }
            Message::NewNeighbour(neighbour) => self
                .update_neighbour(host, &neighbour)
                .map(|()| Vec::new())?,
            _ if is_dump => Vec::new(),
            request => panic!("{request:?} is not simulated"),
        })
    }

    fn announce(&mut self, host: HostId, group: u32, message: Message) {
        let has_joined = |endpoint: &Endpoint| matches!(endpoint, Endpoint::Netlink { protocol: libc::NETLINK_ROUTE, groups } if groups >> (group - 1) & 1 == 1);
        let bytes = serialize(0, 0, NetlinkPayload::InnerMessage(message));
        for socket in self.select_sockets(host, has_joined) {
            self.queue_message(socket, &bytes, SocketAddress::Netlink { groups: 0 });
        }
    }

    pub(super) fn announce_link_change(&mut self, host: HostId, ifindex: u32) {
        self.announce(host, libc::RTNLGRP_LINK, self.describe_link(host, ifindex));
    }

    pub(super) fn announce_neighbour_change(&mut self, key: NeighbourKey) {
        self.announce(
            key.0,
            libc::RTNLGRP_NEIGH,
            self.describe_neighbour(key).unwrap(),
        );
    }

    fn describe_link(&self, host: HostId, ifindex: u32) -> Message {
        let mut link = LinkMessage::default();
        (link.header.index, link.header.link_layer_type) = (ifindex, LinkLayerType::Loopback);
        link.header.flags = LinkFlags::Up | LinkFlags::LowerUp | LinkFlags::Loopback;
        link.attributes = vec![
            LinkAttribute::IfName(interface_name(ifindex)),
            LinkAttribute::Mtu(MTU.into()),
        ];
        if let Some(card) = self.hosts[host].cards.get(&ifindex) {
            link.header.link_layer_type = LinkLayerType::Ether;
            link.header.flags = LinkFlags::Up | LinkFlags::Broadcast | LinkFlags::Multicast;
            link.header
                .flags
                .set(LinkFlags::LowerUp | LinkFlags::Running, !card.is_unplugged);
            let mut statistics = Stats64::default();
            statistics.rx_packets = card.received_packets;
            link.attributes.extend([
                LinkAttribute::Address(card.mac.to_vec()),
                LinkAttribute::CarrierChanges(card.carrier_changes),
                LinkAttribute::Stats64(statistics),
            ]);
        }
        Message::NewLink(link)
    }

    fn add_address(&mut self, host: HostId, message: AddressMessage) -> CallResult<()> {
        let key @ (ifindex, network) = parse_address(&message)?;
        let lifetime = message
            .attributes
            .iter()
            .find_map(|attribute| match attribute {
                AddressAttribute::CacheInfo(lifetimes) => {
                    Some(Duration::from_secs(lifetimes.ifa_valid.into()))
                }
                _ => None,
            });
        let expire = move |kernel: &mut Self| kernel.remove_address(host, key).unwrap();
        let expiry = lifetime.map(|lifetime| self.schedule_on_host(host, lifetime, expire));
        let address = Address {
            ifindex,
            network,
            attributes: message.attributes,
            expiry,
        };
        self.take_address(host, key);
        self.insert_address(host, address);
        Ok(())
    }

    pub(crate) fn insert_address(&mut self, host: HostId, address: Address) {
        self.announce(
            host,
            libc::RTNLGRP_IPV4_IFADDR,
            Message::NewAddress(describe_address(&address)),
        );
        self.hosts[host].addresses.push(address);
    }

    fn take_address(&mut self, host: HostId, key: (u32, Ipv4Net)) -> Option<Address> {
        let addresses = &mut self.hosts[host].addresses;
        let address = addresses
            .extract_if(.., |address| (address.ifindex, address.network) == key)
            .next()?;
        self.cancel(address.expiry);
        Some(address)
    }

    pub(crate) fn remove_address(&mut self, host: HostId, key: (u32, Ipv4Net)) -> CallResult<()> {
        let address = self.take_address(host, key).ok_or(Errno::EADDRNOTAVAIL)?;
        self.announce(
            host,
            libc::RTNLGRP_IPV4_IFADDR,
            Message::DelAddress(describe_address(&address)),
        );
        Ok(())
    }

    fn describe_route(&self, host: HostId, request: &RouteMessage) -> CallResult<Message> {
        let destination = request
            .attributes
            .iter()
            .find_map(|attribute| match attribute {
                RouteAttribute::Destination(RouteAddress::Inet(ip)) => Some(*ip),
                _ => None,
            });
        let (state, destination) = (&self.hosts[host], destination.ok_or(Errno::ENETUNREACH)?);
        let (kind, ifindex, gateway) =
            match state.find_route(destination).ok_or(Errno::ENETUNREACH)? {
                Route::Local => (RouteType::Local, LOOPBACK, None),
                Route::Via { ifindex, next_hop } => (
                    RouteType::Unicast,
                    ifindex,
                    Some(next_hop).filter(|hop| *hop != destination),
                ),
            };
        let wants_entry =
            request.header.flags.contains(RouteFlags::FibMatch) && kind == RouteType::Unicast;
        let (prefix, source) = match state.find_subnet(destination) {
            None if wants_entry => (Ipv4Net::default(), None),
            Some(subnet) if wants_entry => {
                (subnet.network.trunc(), state.select_source(destination))
            }
            _ => (destination.into(), state.select_source(destination)),
        };
        let (mut route, to_address) = (RouteMessage::default(), |ip: Ipv4Addr| {
            RouteAddress::Inet(ip)
        });
        let header = &mut route.header;
        (header.address_family, header.table, header.kind) =
            (AddressFamily::Inet, RouteHeader::RT_TABLE_MAIN, kind);
        header.destination_prefix_length = prefix.prefix_len();
        route.attributes = vec![
            RouteAttribute::Destination(to_address(prefix.addr())),
            RouteAttribute::Oif(ifindex),
        ];
        route
            .attributes
            .extend(gateway.map(to_address).map(RouteAttribute::Gateway));
        route
            .attributes
            .extend(source.map(to_address).map(RouteAttribute::PrefSource));
        Ok(Message::NewRoute(route))
    }

    fn describe_neighbour(&self, (host, ifindex, ip): NeighbourKey) -> Option<Message> {
        let (neighbour, mut message) = (
            self.hosts[host].neighbours.get(&(ifindex, ip))?,
            NeighbourMessage::default(),
        );
        (message.header.family, message.header.ifindex) = (AddressFamily::Inet, ifindex);
        message.header.state = match (neighbour.mac, neighbour.next_probe) {
            (None, None) => NeighbourState::Failed,
            (None, Some(_)) => NeighbourState::Incomplete,
            (Some(_), Some(_)) => NeighbourState::Delay,
            (Some(_), None) if self.now < neighbour.reachable_until => NeighbourState::Reachable,
            (Some(_), None) => NeighbourState::Stale,
        };
        let attributes = &mut message.attributes;
        attributes.push(NeighbourAttribute::Destination(NeighbourAddress::Inet(ip)));
        attributes.extend(
            neighbour
                .mac
                .map(|mac| NeighbourAttribute::LinkLayerAddress(mac.to_vec())),
        );
        attributes.extend(
            neighbour
                .is_managed
                .then_some(NeighbourAttribute::ExtFlags(NeighbourExtFlags::Managed)),
        );
        Some(Message::NewNeighbour(message))
    }

    fn update_neighbour(&mut self, host: HostId, message: &NeighbourMessage) -> CallResult<()> {
        let (key, mut mac) = (parse_neighbour(host, message)?, None);
        for attribute in &message.attributes {
            match attribute {
                NeighbourAttribute::LinkLayerAddress(bytes) => mac = bytes.first_chunk().copied(),
                NeighbourAttribute::ExtFlags(_) => self.neighbour(key).is_managed = true,
                _ => {}
            }
        }
        match message.header.flags.contains(NeighbourFlags::Use) {
            true => self.use_neighbour(key),
            false => {
                self.set_neighbour_mac(key, mac, message.header.state == NeighbourState::Reachable);
            }
        }
        Ok(())
    }
}
