//! The packets of a trip, as they are sent.

use std::{io, net::IpAddr};

use etherparse::{PacketBuilder, TcpHeader};
use lb_common::path_probe::ETHER_TYPE;

use super::Trip;
use crate::announce::LinkSocket;

/// The client's first sequence number.
const FIRST: u32 = 0x6e61_7275;
/// Where a frame's EtherType stands.
const AT: usize = 12;

/// What the client sends.
#[derive(Clone, Copy)]
pub(super) enum Packet {
    /// SYN.
    Opening,
    /// RST, as of one who has changed its mind.
    Ending,
}

/// Sends by one interface.
pub(super) struct Sender(LinkSocket);

impl Sender {
    pub(super) fn open(name: &str, index: u32) -> io::Result<Self> {
        LinkSocket::sender(name, index).map(Self)
    }

    pub(super) fn send(&self, trip: &Trip, packet: Packet) -> io::Result<()> {
        match self.0.send(&frame(trip, packet)?) {
            // It counts as lost, and the next one tells more.
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(()),
            sent => sent,
        }
    }
}

fn frame(trip: &Trip, packet: Packet) -> io::Result<Vec<u8>> {
    let link = PacketBuilder::ethernet2(trip.client.1.0, trip.interface.2.0);
    let network = match (trip.client.0, trip.frontend.ip()) {
        (IpAddr::V4(from), IpAddr::V4(to)) => link.ipv4(from.octets(), to.octets(), 64),
        (IpAddr::V6(from), IpAddr::V6(to)) => link.ipv6(from.octets(), to.octets(), 64),
        _ => return Err(io::ErrorKind::InvalidInput.into()),
    };
    let mut header = TcpHeader::new(trip.port, trip.frontend.port(), FIRST, 1024);
    match packet {
        Packet::Opening => header.syn = true,
        Packet::Ending => {
            header.sequence_number += 1;
            header.rst = true;
        }
    }
    let segment = network.tcp_header(header);
    let mut frame = Vec::with_capacity(segment.size(0));
    segment.write(&mut frame, &[]).map_err(io::Error::other)?;
    frame[AT..AT + 2].copy_from_slice(&ETHER_TYPE.to_be_bytes());
    Ok(frame)
}
