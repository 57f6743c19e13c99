//! Peer discovery for unnumbered BGP, compatible with FRRouting. Both sides send IPv6 router
//! advertisements (RFC 4861) and learn each other's link-local address from them.

use std::{
    io,
    net::{IpAddr, Ipv6Addr},
    time::Duration,
};

use anyhow::{Context, bail};
use socket2::{Domain, Protocol, Socket, Type};
use tokio::{
    net::UdpSocket,
    time::{Instant, timeout, timeout_at},
};

/// Time to wait for a router advertisement. FRRouting sends one every ten seconds, and in reply to
/// a solicitation.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(15);
/// Interval between router solicitations.
const SOLICITATION_INTERVAL: Duration = Duration::from_secs(3);
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
const ALL_ROUTERS: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 2);
const ROUTER_SOLICITATION: [u8; 8] = [133, 0, 0, 0, 0, 0, 0, 0];
/// An ICMPv6 router advertisement with a router lifetime of 0, so that no host uses this node as
/// its default router.
const ROUTER_ADVERTISEMENT: [u8; 16] = [134, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
/// Neighbour discovery packets must have hop limit 255 (RFC 4861).
const ND_HOP_LIMIT: u32 = 255;

/// Discovers the link-local address of the router on `interface`.
pub(super) async fn discover_router(interface: &str) -> anyhow::Result<Ipv6Addr> {
    let socket = open_icmpv6_socket(interface);
    let socket = socket.with_context(|| {
        format!("this node cannot peer on {interface}; correct spec.interface of the BGPPeer")
    })?;
    match timeout(DISCOVERY_TIMEOUT, solicit_router(&socket)).await {
        Ok(result) => result.with_context(|| format!("looking for a router on {interface}")),
        Err(_) => bail!(
            "no router advertises itself on {interface}; FRRouting does with `neighbor INTERFACE \
             interface remote-as external`"
        ),
    }
}

fn open_icmpv6_socket(interface: &str) -> io::Result<UdpSocket> {
    let socket = Socket::new(Domain::IPV6, Type::RAW, Some(Protocol::ICMPV6))?;
    socket.bind_device(Some(interface.as_bytes()))?;
    socket.set_multicast_hops_v6(ND_HOP_LIMIT)?;
    socket.set_multicast_loop_v6(false)?;
    socket.set_nonblocking(true)?;
    // tokio has no raw socket type. The socket still sends and receives ICMPv6.
    UdpSocket::from_std(socket.into())
}

async fn solicit_router(socket: &UdpSocket) -> io::Result<Ipv6Addr> {
    loop {
        // Advertise first, so that the router knows this node before it is solicited.
        socket
            .send_to(&ROUTER_ADVERTISEMENT, (ALL_NODES, 0))
            .await?;
        socket
            .send_to(&ROUTER_SOLICITATION, (ALL_ROUTERS, 0))
            .await?;
        let deadline = Instant::now() + SOLICITATION_INTERVAL;
        if let Ok(result) = timeout_at(deadline, receive_router_advertisement(socket)).await {
            return result;
        }
    }
}

/// Waits for the next router advertisement, and returns its link-local source address.
async fn receive_router_advertisement(socket: &UdpSocket) -> io::Result<Ipv6Addr> {
    // Read only the ICMPv6 type. The rest of the message is discarded.
    let mut icmp_type = [0];
    loop {
        let (_, from) = socket.recv_from(&mut icmp_type).await?;
        match from.ip() {
            IpAddr::V6(ip)
                if icmp_type[0] == ROUTER_ADVERTISEMENT[0] && ip.is_unicast_link_local() =>
            {
                return Ok(ip);
            }
            _ => {}
        }
    }
}
