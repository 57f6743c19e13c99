//! Builds and sends the packets of a path probe.

use std::{io, net::IpAddr};

use etherparse::{PacketBuilder, TcpHeader};
use lb_common::path_probe::ETHER_TYPE;

use super::PathProbe;
use crate::announce::LinkSocket;

/// The initial sequence number of a probe's SYN.
const INITIAL_SEQUENCE_NUMBER: u32 = 0x6e61_7275;
/// The offset of the EtherType in an Ethernet frame.
const ETHER_TYPE_OFFSET: usize = 12;

/// The kind of TCP segment that a probe sends.
#[derive(Clone, Copy)]
pub(super) enum ProbeSegment {
    /// The SYN that starts the probe.
    Syn,
    /// The RST that aborts the half-open connection after the probe.
    Rst,
}

/// Sends probe packets on one interface.
pub(super) struct ProbeSender(LinkSocket);

impl ProbeSender {
    pub(super) fn open(name: &str, index: u32) -> io::Result<Self> {
        LinkSocket::open_send_only(name, index).map(Self)
    }

    pub(super) fn send(&self, probe: &PathProbe, packet: ProbeSegment) -> io::Result<()> {
        match self.0.send(&build_frame(probe, packet)?) {
            // If the queue is full, the probe counts as lost, and a later probe tests the path
            // again.
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(()),
            sent => sent,
        }
    }
}

fn build_frame(probe: &PathProbe, packet: ProbeSegment) -> io::Result<Vec<u8>> {
    let link = PacketBuilder::ethernet2(
        probe.spoofed_client.1.0,
        probe.ingress_index_name_and_mac.2.0,
    );
    let network = match (probe.spoofed_client.0, probe.frontend.ip()) {
        (IpAddr::V4(from), IpAddr::V4(to)) => link.ipv4(from.octets(), to.octets(), 64),
        (IpAddr::V6(from), IpAddr::V6(to)) => link.ipv6(from.octets(), to.octets(), 64),
        _ => return Err(io::ErrorKind::InvalidInput.into()),
    };
    let mut header = TcpHeader::new(
        probe.source_port,
        probe.frontend.port(),
        INITIAL_SEQUENCE_NUMBER,
        1024,
    );
    match packet {
        ProbeSegment::Syn => header.syn = true,
        ProbeSegment::Rst => {
            header.sequence_number += 1;
            header.rst = true;
        }
    }
    let segment = network.tcp_header(header);
    let mut frame = Vec::with_capacity(segment.size(0));
    segment.write(&mut frame, &[]).map_err(io::Error::other)?;
    frame[ETHER_TYPE_OFFSET..ETHER_TYPE_OFFSET + 2].copy_from_slice(&ETHER_TYPE.to_be_bytes());
    Ok(frame)
}
