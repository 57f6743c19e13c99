//! IPv4, UDP and ICMP. No host forwards packets, and none fragments them.

use std::{
    net::{Ipv4Addr, SocketAddrV4},
    time::Duration,
};

use etherparse::{
    EtherType, Icmpv4Type, IpNumber, NetSlice, PacketBuilder, SlicedPacket, TransportSlice,
    icmpv4::DestUnreachableHeader,
};

use super::{ETHERNET_HEADER_LEN, TTL, host::Route, socket::Endpoint, switch::build_frame};
use crate::kernel::{FileId, HostId, Kernel, packet::Packet};

const DESTINATION_OFFSET: usize = ETHERNET_HEADER_LEN + 16;
const QUOTED_LEN: usize = 28;

/// The states of a socket that a program can tell apart, with the numbers of `BPF_TCP_*`.
#[derive(Clone, Copy)]
pub(crate) enum SocketState {
    Established = 1,
    Unconnected = 7,
    Listening = 10,
}

impl Kernel {
    /// Sends a packet that begins with its IP header.
    pub(super) fn send_ip(&mut self, host: HostId, packet: &[u8]) {
        self.route_packet(
            host,
            Packet::new(build_frame([0; 6], [0; 6], EtherType::IPV4, packet)),
        );
    }

    pub(super) fn route_packet(&mut self, host: HostId, packet: Packet) {
        let destination = Ipv4Addr::from(
            *packet.frame[DESTINATION_OFFSET..]
                .first_chunk::<4>()
                .unwrap(),
        );
        self.route_packet_to(host, destination, packet);
    }

    pub(super) fn route_packet_to(&mut self, host: HostId, destination: Ipv4Addr, packet: Packet) {
        match self.hosts[host].find_route(destination) {
            Some(Route::Via { ifindex, next_hop }) => {
                self.send_to_neighbour((host, ifindex, next_hop), packet);
            }
            Some(Route::Local) => {
                self.schedule_on_host(host, Duration::from_micros(10), move |kernel| {
                    kernel.receive_ip(host, &packet.frame[ETHERNET_HEADER_LEN..]);
                });
            }
            None => {}
        }
    }

    pub(crate) fn send_udp(
        &mut self,
        host: HostId,
        from: SocketAddrV4,
        to: SocketAddrV4,
        payload: &[u8],
    ) {
        if !self.hosts[host].blocked_ports.contains(&to.port()) {
            let (mut packet, ip) = (
                Vec::new(),
                PacketBuilder::ipv4(from.ip().octets(), to.ip().octets(), TTL),
            );
            ip.udp(from.port(), to.port())
                .write(&mut packet, payload)
                .unwrap();
            self.send_ip(host, &packet);
        }
    }

    fn send_icmp(
        &mut self,
        host: HostId,
        (from, to): (Ipv4Addr, Ipv4Addr),
        kind: Icmpv4Type,
        payload: &[u8],
    ) {
        let (mut packet, ip) = (
            Vec::new(),
            PacketBuilder::ipv4(from.octets(), to.octets(), TTL),
        );
        ip.icmpv4(kind).write(&mut packet, payload).unwrap();
        self.send_ip(host, &packet);
    }

    pub(super) fn receive_ip(&mut self, host: HostId, packet: &[u8]) {
        let Ok(SlicedPacket {
            net: Some(NetSlice::Ipv4(ip)),
            transport: Some(transport),
            ..
        }) = SlicedPacket::from_ip(packet)
        else {
            return;
        };
        let (source, destination) = (ip.header().source_addr(), ip.header().destination_addr());
        let ends = |from, to| {
            (
                SocketAddrV4::new(source, from),
                SocketAddrV4::new(destination, to),
            )
        };
        let state = &self.hosts[host];
        let is_blocked = |port| {
            state.blocked_ports.contains(&port) || state.blocked_sources.contains(&(source, port))
        };
        match transport {
            _ if !matches!(state.find_route(destination), Some(Route::Local)) => {}
            TransportSlice::Tcp(tcp) if !is_blocked(tcp.destination_port()) => {
                let (remote, local) = ends(tcp.source_port(), tcp.destination_port());
                self.receive_segment(host, (local, remote), &tcp);
            }
            TransportSlice::Udp(udp) if !is_blocked(udp.destination_port()) => {
                let (remote, local) = ends(udp.source_port(), udp.destination_port());
                if state.served_ports.contains(&local.port()) {
                    self.send_udp(host, local, remote, &[self.server_identity(host)]);
                } else if let Some(socket) = self.select_udp_socket(host, local, udp.payload()) {
                    self.queue_ip_message(socket, udp.payload(), remote);
                } else {
                    let error = Icmpv4Type::DestinationUnreachable(DestUnreachableHeader::Port);
                    self.send_icmp(host, (destination, source), error, &packet[..QUOTED_LEN]);
                }
            }
            TransportSlice::Icmpv4(icmp) => {
                if let Icmpv4Type::EchoRequest(echo) = icmp.icmp_type() {
                    self.send_icmp(
                        host,
                        (destination, source),
                        Icmpv4Type::EchoReply(echo),
                        icmp.payload(),
                    );
                }
                for socket in self.select_sockets(host, |endpoint| {
                    *endpoint == Endpoint::RawIp(IpNumber::ICMP)
                }) {
                    self.queue_ip_message(socket, packet, SocketAddrV4::new(source, 0));
                }
            }
            _ => {}
        }
    }

    /// Returns the byte with which the servers of a host answer.
    pub(crate) fn server_identity(&self, host: HostId) -> u8 {
        self.hosts[host]
            .primary_address(super::host::UPLINK)
            .octets()[3]
    }

    pub(super) fn find_udp_socket(&self, host: HostId, address: SocketAddrV4) -> Option<FileId> {
        self.list_udp_sockets(host, address).pop()
    }

    /// Returns the socket that gets a datagram. The first one of a port may have a program that selects it.
    fn select_udp_socket(
        &mut self,
        host: HostId,
        address: SocketAddrV4,
        payload: &[u8],
    ) -> Option<FileId> {
        let sockets = self.list_udp_sockets(host, address);
        let index = self.socket(*sockets.first()?).run_filter(payload);
        (index
            .and_then(|index| sockets.get(index as usize))
            .or(sockets.last()))
        .copied()
    }

    fn list_udp_sockets(&self, host: HostId, address: SocketAddrV4) -> Vec<FileId> {
        let is_bound_there = |endpoint: &Endpoint| {
            matches!(endpoint, Endpoint::Udp { local, .. }
                if local.port() == address.port() && (local.ip().is_unspecified() || *local == address))
        };
        self.select_sockets(host, is_bound_there)
    }

    /// Returns the bound address and the state of the socket that would get a packet from `remote` to `local`.
    pub(crate) fn find_receiver(
        &self,
        host: HostId,
        protocol: IpNumber,
        remote: SocketAddrV4,
        local: SocketAddrV4,
    ) -> Option<(Ipv4Addr, SocketState)> {
        let state = &self.hosts[host];
        let server = |kind| {
            state
                .served_ports
                .contains(&local.port())
                .then_some((Ipv4Addr::UNSPECIFIED, kind))
        };
        match protocol {
            IpNumber::TCP if state.connections.contains_key(&(local, remote)) => {
                Some((*local.ip(), SocketState::Established))
            }
            IpNumber::TCP => server(SocketState::Listening),
            _ if self.find_udp_socket(host, local).is_some() => {
                Some((*local.ip(), SocketState::Unconnected))
            }
            _ => server(SocketState::Unconnected),
        }
    }
}
