//! Sends hook probes: frames that check whether packets reach Naru's TC programs although other
//! programs run before them. See [`lb_common::hook_probe`].

use std::{io, net::Ipv4Addr};

use etherparse::{IpNumber, PacketBuilder};
use lb_common::hook_probe::{HookProbeToken, IP_PROTOCOL};
use lb_model::Mac;

use crate::{announce::LinkSocket, net::Link};

/// Sends the frames that check whether packets reach Naru's TC programs on one interface.
pub struct HookProbeSender(LinkSocket);

impl HookProbeSender {
    /// Opens a packet socket on the interface.
    pub fn open(link: &Link) -> io::Result<Self> {
        LinkSocket::open_send_only(&link.name, link.index).map(Self)
    }

    /// Sends a probe on the interface, whose MAC address is `mac`. It is not an error if another
    /// program drops the probe.
    pub fn send(&self, Mac(mac): Mac, token: HookProbeToken) -> io::Result<()> {
        // A probe that misses Naru's programs does no harm: a switch does not forward a frame to its
        // own sender, and the stack neither forwards nor answers a broadcast.
        let (source, destination) = (Ipv4Addr::UNSPECIFIED, Ipv4Addr::BROADCAST);
        let packet =
            PacketBuilder::ethernet2(mac, mac).ipv4(source.octets(), destination.octets(), 1);
        let (mut frame, payload) = (Vec::new(), token.map(u32::to_ne_bytes));
        packet
            .write(&mut frame, IpNumber(IP_PROTOCOL), payload.as_flattened())
            .map_err(io::Error::other)?;
        match self.0.send(&frame) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(()),
            sent => sent,
        }
    }
}
