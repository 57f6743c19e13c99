//! Sends peer probes: datagrams that check whether packets forwarded by DSR reach another node's
//! programs. See [`lb_common::peer_probe`].

use std::{
    collections::{BTreeMap, btree_map::Entry},
    io,
    net::{IpAddr, UdpSocket},
};

use etherparse::PacketBuilder;
use lb_common::{
    device::node_to_node_source_mac,
    hook_probe::HookProbeToken,
    peer_probe::{REQUEST, SOURCE_PORT, TRAILER},
    tunnel,
};
use lb_model::Mac;

use crate::{announce::LinkSocket, net::Link};

const HOP_LIMIT: u8 = 64;

/// Sends the probes that test the DSR path to other nodes on a shared link. It keeps a packet socket
/// for each interface.
#[derive(Default)]
pub struct PeerProbeSender(BTreeMap<u32, LinkSocket>);

impl PeerProbeSender {
    /// Sends a probe from the address `local` to a peer node on `link`, with the MAC addresses that a
    /// frame forwarded by DSR would have.
    pub fn send_on_link(
        &mut self,
        link: &Link,
        (local, peer): (IpAddr, IpAddr),
        peer_mac: Mac,
        token: HookProbeToken,
    ) -> io::Result<()> {
        let Mac(mac) = link.mac.ok_or(io::ErrorKind::Unsupported)?;
        let ethernet = PacketBuilder::ethernet2(node_to_node_source_mac(mac, 0), peer_mac.0);
        let network = match (local, peer) {
            (IpAddr::V4(from), IpAddr::V4(to)) => {
                ethernet.ipv4(from.octets(), to.octets(), HOP_LIMIT)
            }
            (IpAddr::V6(from), IpAddr::V6(to)) => {
                ethernet.ipv6(from.octets(), to.octets(), HOP_LIMIT)
            }
            _ => return Err(io::ErrorKind::InvalidInput.into()),
        };
        let (mut frame, datagram) = (Vec::new(), network.udp(SOURCE_PORT, tunnel::PORT.get()));
        datagram
            .write(&mut frame, &build_payload(token, mac))
            .map_err(io::Error::other)?;
        frame.extend(TRAILER);
        let socket = match self.0.entry(link.index) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                entry.insert(LinkSocket::open_send_only(&link.name, link.index)?)
            }
        };
        socket
            .send(&frame)
            .inspect_err(|_| drop(self.0.remove(&link.index)))
    }
}

/// Sends a probe from the address `local` to a peer node behind a router. It goes to the GUE port, like
/// an encapsulated packet.
pub fn send_routed_probe((local, peer): (IpAddr, IpAddr), token: HookProbeToken) -> io::Result<()> {
    let socket = UdpSocket::bind((local, 0))?;
    socket.set_nonblocking(true)?;
    socket
        .send_to(&build_payload(token, [0; 6]), (peer, tunnel::PORT.get()))
        .map(drop)
}

fn build_payload(token: HookProbeToken, mac: [u8; 6]) -> Vec<u8> {
    [
        &REQUEST[..],
        token.map(u32::to_ne_bytes).as_flattened(),
        &mac,
    ]
    .concat()
}
