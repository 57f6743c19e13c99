//! Peer discovery for unnumbered BGP, compatible with FRRouting. Both sides send IPv6 router
//! advertisements (RFC 4861) and learn each other's link-local address from them.

use std::{
    io,
    net::{IpAddr, Ipv6Addr, SocketAddr},
    time::Duration,
};

use anyhow::{Context, bail};
use nix::ifaddrs::getifaddrs;
use socket2::{Domain, Protocol, SockRef, Socket, Type};
use tokio::{
    net::UdpSocket,
    task::JoinHandle,
    time::{Instant, sleep, timeout, timeout_at},
};

/// Time to wait for a router advertisement. FRRouting sends one every ten seconds, and in reply to
/// a solicitation.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(15);
/// Interval between router solicitations.
const SOLICITATION_INTERVAL: Duration = Duration::from_secs(3);
/// Interval between the router advertisements that tell FRRouting this node's MAC address.
const ADVERTISEMENT_INTERVAL: Duration = Duration::from_secs(5);
/// The source address of the router advertisements that tell FRRouting this node's MAC address. It is
/// from the discard-only prefix (RFC 6666).
const MAC_ADVERTISEMENT_SOURCE: Ipv6Addr = Ipv6Addr::new(0x100, 0, 0, 0, 0, 0, 0, 1);
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
const ALL_ROUTERS: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 2);
const ROUTER_SOLICITATION: [u8; 8] = [133, 0, 0, 0, 0, 0, 0, 0];
/// An ICMPv6 router advertisement with a router lifetime of 0, so that no host uses this node as
/// its default router.
const ROUTER_ADVERTISEMENT: [u8; 16] = [134, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
/// The type and length of the source link-layer address option for Ethernet.
const SOURCE_MAC_OPTION_HEADER: [u8; 2] = [1, 1];
/// Neighbour discovery packets must have hop limit 255 (RFC 4861).
const ND_HOP_LIMIT: u32 = 255;

/// A task that tells FRRouting this node's MAC address, until it is dropped.
///
/// FRRouting derives the next hop of IPv4 routes from the link-local address as if that were an
/// EUI-64. It reads the link-layer option only in a router advertisement whose source is not
/// link-local, which every other receiver discards silently (RFC 4861 section 6.1.2).
pub(super) struct MacAdvertiser(JoinHandle<()>);

impl MacAdvertiser {
    /// Starts the task that sends the router advertisements. Returns `None` if the link-local addresses
    /// of `interface` are the EUI-64 of `mac`, because FRRouting then derives the correct MAC address
    /// by itself.
    fn spawn_if_needed(
        interface: &str,
        mac: [u8; 6],
        advertisement: Vec<u8>,
    ) -> io::Result<Option<Self>> {
        let eui64 = [
            mac[0] ^ 2,
            mac[1],
            mac[2],
            0xff,
            0xfe,
            mac[3],
            mac[4],
            mac[5],
        ];
        let entries = getifaddrs()?.filter(|entry| entry.interface_name == interface);
        let mut addresses =
            entries.filter_map(|entry| Some(entry.address?.as_sockaddr_in6()?.ip()));
        if addresses.all(|ip| !ip.is_unicast_link_local() || ip.octets().ends_with(&eui64)) {
            return Ok(None);
        }
        let socket = open_icmpv6_socket(interface)?;
        let options = SockRef::from(&socket);
        options.set_freebind_v6(true)?;
        options.bind(&SocketAddr::from((MAC_ADVERTISEMENT_SOURCE, 0)).into())?;
        Ok(Some(Self(tokio::spawn(async move {
            loop {
                // The BGP session reports a link that has failed.
                if let Err(error) = socket.send_to(&advertisement, (ALL_NODES, 0)).await {
                    tracing::debug!("sending a router advertisement: {error}");
                }
                sleep(ADVERTISEMENT_INTERVAL).await;
            }
        }))))
    }
}

impl Drop for MacAdvertiser {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Discovers the link-local address of the router on `interface`.
pub(super) async fn discover_router(
    interface: &str,
) -> anyhow::Result<(Ipv6Addr, Option<MacAdvertiser>)> {
    let socket = open_icmpv6_socket(interface);
    let socket = socket.with_context(|| {
        format!("this node cannot peer on {interface}; correct spec.interface of the BGPPeer")
    })?;
    let context = || format!("looking for a router on {interface}");
    let mac = find_mac_address(interface).with_context(context)?;
    let option = mac.map_or_else(Vec::new, |mac| {
        [&SOURCE_MAC_OPTION_HEADER[..], &mac].concat()
    });
    let advertisement = [&ROUTER_ADVERTISEMENT[..], &option].concat();
    let solicitation = [&ROUTER_SOLICITATION[..], &option].concat();
    let discovery = solicit_router(&socket, &advertisement, &solicitation);
    match timeout(DISCOVERY_TIMEOUT, discovery).await {
        Ok(router) => {
            let router = router.with_context(context)?;
            let mac_advertiser = mac.map_or(Ok(None), |mac| {
                MacAdvertiser::spawn_if_needed(interface, mac, advertisement)
            });
            let context = || format!("advertising the MAC address of {interface}");
            Ok((router, mac_advertiser.with_context(context)?))
        }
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

fn find_mac_address(interface: &str) -> io::Result<Option<[u8; 6]>> {
    let entries = getifaddrs()?.filter(|entry| entry.interface_name == interface);
    let mut links = entries.filter_map(|entry| entry.address?.as_link_addr().copied());
    Ok(links
        .find(|link| link.halen() == 6)
        .and_then(|link| link.addr()))
}

async fn solicit_router(
    socket: &UdpSocket,
    advertisement: &[u8],
    solicitation: &[u8],
) -> io::Result<Ipv6Addr> {
    loop {
        // Advertise first, so that the router knows this node before it is solicited.
        socket.send_to(advertisement, (ALL_NODES, 0)).await?;
        socket.send_to(solicitation, (ALL_ROUTERS, 0)).await?;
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
