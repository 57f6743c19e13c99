//! Builds and sends the packets of a path probe.

use std::{io, net::IpAddr};

use etherparse::{PacketBuilder, TcpHeader};
use lb_common::path_probe::ETHER_TYPE;
use lb_model::Mac;

use super::PathProbe;
use crate::announce::LinkSocket;

/// The initial sequence number of a probe's SYN.
const INITIAL_SEQUENCE_NUMBER: u32 = 0x6e61_7275;
/// The offset of the EtherType in an Ethernet frame.
const ETHER_TYPE_OFFSET: usize = 12;

/// The data of a SYN that stands for a segment with data. A server without TCP Fast Open discards it.
const SYN_DATA: [u8; 64] = [0; 64];

/// The kind of packet that a probe sends.
#[derive(Clone, Copy)]
pub(super) enum ProbeSegment {
    /// The SYN that starts the probe.
    Syn,
    /// A SYN with data and the PSH flag.
    SynWithData,
    /// The ACK that would complete the handshake. Its acknowledgement number is wrong, so it does not.
    Ack,
    /// The RST that aborts the half-open connection after the probe.
    Rst,
    /// A UDP datagram with this payload.
    Datagram(&'static [u8]),
}

/// Sends probe packets on one interface.
pub(super) struct ProbeSender(LinkSocket);

impl ProbeSender {
    pub(super) fn open(name: &str, index: u32) -> io::Result<Self> {
        LinkSocket::open_send_only(name, index).map(Self)
    }

    /// Makes the packet arrive on the interface, without leaving the host.
    pub(super) fn send(&self, probe: &PathProbe, packet: ProbeSegment) -> io::Result<()> {
        let macs = (probe.spoofed_client.1, probe.ingress_index_name_and_mac.2);
        let mut frame = build_frame(probe, packet, macs)?;
        frame[ETHER_TYPE_OFFSET..ETHER_TYPE_OFFSET + 2].copy_from_slice(&ETHER_TYPE.to_be_bytes());
        self.send_frame(&frame)
    }

    /// Sends the packet to a router, whose route to the VIP leads it back.
    pub(super) fn send_through_router(
        &self,
        probe: &PathProbe,
        packet: ProbeSegment,
        router: Mac,
    ) -> io::Result<()> {
        let macs = (probe.ingress_index_name_and_mac.2, router);
        self.send_frame(&build_frame(probe, packet, macs)?)
    }

    fn send_frame(&self, frame: &[u8]) -> io::Result<()> {
        match self.0.send(frame) {
            // If the queue is full, the probe counts as lost, and a later probe tests the path
            // again.
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(()),
            sent => sent,
        }
    }
}

fn build_frame(
    probe: &PathProbe,
    packet: ProbeSegment,
    (source, destination): (Mac, Mac),
) -> io::Result<Vec<u8>> {
    let link = PacketBuilder::ethernet2(source.0, destination.0);
    let network = match (probe.spoofed_client.0, probe.frontend.ip()) {
        (IpAddr::V4(from), IpAddr::V4(to)) => link.ipv4(from.octets(), to.octets(), 64),
        (IpAddr::V6(from), IpAddr::V6(to)) => link.ipv6(from.octets(), to.octets(), 64),
        _ => return Err(io::ErrorKind::InvalidInput.into()),
    };
    let (source_port, port) = (probe.source_port, probe.frontend.port());
    let tcp = |sequence_offset: u32| {
        TcpHeader::new(
            source_port,
            port,
            INITIAL_SEQUENCE_NUMBER + sequence_offset,
            1024,
        )
    };
    let mut frame = Vec::new();
    let written = match packet {
        ProbeSegment::Syn => network.tcp_header(tcp(0)).syn().write(&mut frame, &[]),
        ProbeSegment::SynWithData => network
            .tcp_header(tcp(0))
            .syn()
            .psh()
            .write(&mut frame, &SYN_DATA),
        ProbeSegment::Ack => network.tcp_header(tcp(1)).ack(1).write(&mut frame, &[]),
        ProbeSegment::Rst => network.tcp_header(tcp(1)).rst().write(&mut frame, &[]),
        ProbeSegment::Datagram(payload) => {
            network.udp(source_port, port).write(&mut frame, payload)
        }
    };
    written.map(|()| frame).map_err(io::Error::other)
}
