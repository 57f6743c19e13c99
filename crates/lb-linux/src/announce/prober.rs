//! Sends ARP probes or neighbour solicitations on one interface, and reads the replies.

use std::{
    io,
    net::{IpAddr, Ipv6Addr},
};

use lb_model::Mac;
use nix::ifaddrs::getifaddrs;

use super::{
    discovery::{NeighbourProtocol, build_conflict_probe},
    ndp,
    socket::LinkSocket,
};
use crate::net::Link;

/// The receive buffer size, which is larger than any ARP or NDP frame of interest.
const FRAME_BUFFER_LEN: usize = 512;

/// A packet socket that sends ARP or NDP probes on one interface and receives the replies.
pub(super) struct ArpNdpProber {
    protocol: NeighbourProtocol,
    mac: Mac,
    link_local: Option<Ipv6Addr>,
    socket: LinkSocket,
}

impl ArpNdpProber {
    /// Opens the socket. Needs CAP_NET_RAW.
    pub(super) fn open(link: &Link, protocol: NeighbourProtocol) -> io::Result<Self> {
        let no_mac = || io::Error::other(format!("{} has no MAC address", link.name));
        Ok(Self {
            protocol,
            mac: link.mac.ok_or_else(no_mac)?,
            link_local: match protocol {
                NeighbourProtocol::Arp => None,
                NeighbourProtocol::Ndp => find_link_local(&link.name)?,
            },
            socket: LinkSocket::open(&link.name, link.index, protocol.ether_type_and_filter())?,
        })
    }

    /// Sends a probe for `ip`: to the MAC address `unicast` if one is given, or else to the whole
    /// link.
    pub(super) fn send_probe(&self, ip: IpAddr, unicast: Option<Mac>) -> io::Result<()> {
        let mut frames = vec![build_conflict_probe(self.mac, ip)];
        // MetalLB's speaker ignores duplicate address detection, and answers only address resolution.
        if let (IpAddr::V6(ip), Some(source)) = (ip, self.link_local) {
            frames.push(ndp::build_solicitation(self.mac, source, ip));
        }
        for mut frame in frames {
            if let (Some(Mac(mac)), Some(destination)) = (unicast, frame.first_chunk_mut()) {
                *destination = mac;
            }
            match self.socket.send(&frame) {
                // The next round repeats the probe.
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                sent => sent?,
            }
        }
        Ok(())
    }

    /// Waits for a frame in which a host claims an address, and returns that host's MAC and IP
    /// address. Cancel safe.
    pub(super) async fn receive_reply(&self) -> io::Result<(Mac, IpAddr)> {
        let mut buffer = [0; FRAME_BUFFER_LEN];
        loop {
            let length = self.socket.receive(&mut buffer).await?;
            if let Some(reply) = self.protocol.parse_sender(self.mac, &buffer[..length]) {
                return Ok(reply);
            }
        }
    }
}

fn find_link_local(interface: &str) -> io::Result<Option<Ipv6Addr>> {
    Ok(getifaddrs()?
        .filter(|entry| entry.interface_name == interface)
        .filter_map(|entry| Some(entry.address?.as_sockaddr_in6()?.ip()))
        .find(Ipv6Addr::is_unicast_link_local))
}
