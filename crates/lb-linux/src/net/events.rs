//! Netlink notifications about changed links, addresses, routes and neighbours.
//!
//! Only the type of each message, the index and flags of a link, the prefix of a route and the creator of an
//! address are parsed. A notification indicates what to query again, and the next [`super::NetlinkClient::snapshot`]
//! provides the state. A message that is lost, or that the library cannot parse, therefore never
//! hides a change.

use std::{
    collections::BTreeSet, future::poll_fn, net::IpAddr, ops::BitOrAssign, os::fd::AsFd, sync::Arc,
    time::Duration,
};

use ipnet::IpNet;
use nix::{
    errno::Errno,
    libc::{RTA_DST, RTM_DELLINK, RTM_DELROUTE, RTM_NEWADDR, RTM_NEWLINK, RTM_NEWROUTE},
};
use rtnetlink::{
    MulticastGroup,
    packet_core::{NetlinkBuffer, NlasIterator},
    packet_route::link::LinkFlags,
    sys::{AsyncSocket, SocketAddr, TokioSocket, protocols::NETLINK_ROUTE},
};
use tokio::time::{Instant, timeout_at};

use super::{
    error::{NetError, Result},
    floating::is_floating_address_payload,
    route_watch::RouteWatch,
};

/// The time for which notifications are batched after the first one. An interface that comes up
/// causes a dozen messages within a few milliseconds.
const BATCH_WINDOW: Duration = Duration::from_millis(20);
/// The size of the largest netlink datagram that the kernel sends.
const MAX_DATAGRAM_LEN: usize = 32 * 1024;
/// The size of `struct rtmsg`, which precedes the attributes of a route.
const ROUTE_HEADER_LEN: usize = 12;

const GROUPS: [MulticastGroup; 12] = [
    MulticastGroup::Link,
    MulticastGroup::Tc,
    MulticastGroup::Ipv4Ifaddr,
    MulticastGroup::Ipv6Ifaddr,
    MulticastGroup::Ipv4Route,
    MulticastGroup::Ipv6Route,
    MulticastGroup::Ipv4Rule,
    MulticastGroup::Ipv6Rule,
    MulticastGroup::Nexthop,
    MulticastGroup::Ipv4Netconf,
    MulticastGroup::Ipv6Netconf,
    MulticastGroup::Neigh,
];

/// The links that were added, removed or changed, or whose qdisc was.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ChangedLinks {
    /// The links with these indices.
    Listed(BTreeSet<u32>),
    /// Any link, because notifications were lost.
    All,
}

/// The kinds of network objects that have changed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NetworkChanges {
    /// The links that have changed.
    pub links: ChangedLinks,
    /// An IPv4 or IPv6 address was added, removed or changed.
    pub addresses: bool,
    /// A watched route, a routing rule, a next-hop object or a sysctl such as `forwarding` of either family has changed.
    pub routes: bool,
    /// A routing rule of either family has changed.
    pub rules: bool,
    /// An ARP or NDP neighbour entry has changed.
    pub neighbours: bool,
    /// One of the links that were passed to [`NetlinkEvents::wait_for_changes_or_carrier_loss`] has lost its
    /// carrier.
    pub carrier_lost: bool,
}

/// A subscription to rtnetlink notifications. Unread notifications queue in the kernel's socket
/// buffer, so memory use stays constant.
pub struct NetlinkEvents {
    socket: TokioSocket,
    /// A duplicate of `socket`, through which `route_watch` replaces the socket filter.
    _socket_for_filter_updates: Arc<socket2::Socket>,
    route_watch: RouteWatch,
    buffer: Vec<u8>,
    /// The changes received but not yet returned, and the time at which to return them.
    pending_batch: Option<(NetworkChanges, Instant)>,
}

// === impl ChangedLinks ===

impl ChangedLinks {
    /// Whether no link has changed.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the link of a `struct ifinfomsg` or `struct tcmsg`, which both have its index as their second word.
    fn from_payload(payload: &[u8]) -> Self {
        let index = payload.as_chunks().0.get(1).copied();
        index.map_or(Self::All, |index| {
            Self::Listed([u32::from_ne_bytes(index)].into())
        })
    }
}

impl Default for ChangedLinks {
    fn default() -> Self {
        Self::Listed(BTreeSet::new())
    }
}

impl BitOrAssign for ChangedLinks {
    fn bitor_assign(&mut self, other: Self) {
        match (&mut *self, other) {
            (Self::Listed(own), Self::Listed(other)) => own.extend(other),
            _ => *self = Self::All,
        }
    }
}

// === impl NetworkChanges ===

impl NetworkChanges {
    /// Marks everything as changed. Used when notifications were lost.
    pub const ALL: Self = Self {
        links: ChangedLinks::All,
        addresses: true,
        routes: true,
        rules: true,
        neighbours: true,
        carrier_lost: false,
    };

    /// Whether links, addresses or routes have changed, so that a new snapshot is needed.
    pub fn affects_links_addresses_or_routes(&self) -> bool {
        !self.links.is_empty() || self.addresses || self.routes
    }

    /// Returns the change that an rtnetlink(7) message indicates.
    fn from_message(kind: u16, payload: &[u8]) -> Self {
        let mut changes = Self::default();
        match kind {
            // RTM_NEWLINK, RTM_DELLINK, RTM_NEWQDISC, RTM_DELQDISC
            16 | 17 | 36 | 37 => changes.links = ChangedLinks::from_payload(payload),
            20 | 21 => changes.addresses = true,
            // RTM_NEWROUTE, RTM_DELROUTE, RTM_NEWNETCONF, RTM_NEWNEXTHOP, RTM_DELNEXTHOP
            24 | 25 | 80 | 104 | 105 => changes.routes = true,
            // RTM_NEWRULE, RTM_DELRULE
            32 | 33 => (changes.routes, changes.rules) = (true, true),
            // RTM_NEWNEIGH, RTM_DELNEIGH
            28 | 29 => changes.neighbours = true,
            _ => {}
        }
        changes
    }

    pub(super) fn from_datagram(
        mut datagram: &[u8],
        watched_links: &BTreeSet<u32>,
        route_watch: &RouteWatch,
    ) -> Self {
        let mut changes = Self::default();
        while !datagram.is_empty() {
            let Ok(message) = NetlinkBuffer::new_checked(datagram) else {
                // The datagram is truncated, so any notification may have been lost.
                return Self::ALL;
            };
            let change = Self::from_message(message.message_type(), message.payload());
            let is_unwatched_route = matches!(message.message_type(), RTM_NEWROUTE | RTM_DELROUTE)
                && parse_route_prefix(message.payload())
                    .is_some_and(|prefix| !route_watch.has_watched_destination_in_prefix(prefix));
            // A floating address is renewed periodically, and is in no snapshot.
            let is_renewal = message.message_type() == RTM_NEWADDR
                && is_floating_address_payload(message.payload());
            if !is_unwatched_route && !is_renewal {
                changes |= change;
            }
            changes.carrier_lost |= matches!(message.message_type(), RTM_NEWLINK | RTM_DELLINK)
                && index_of_link_without_carrier(message.payload())
                    .is_some_and(|index| watched_links.contains(&index));
            // Messages are padded to four bytes, netlink(7).
            let length = (message.length() as usize).next_multiple_of(4);
            datagram = datagram.get(length..).unwrap_or_default();
        }
        changes
    }

    fn has_any_change(&self) -> bool {
        self.affects_links_addresses_or_routes() || self.neighbours
    }
}

/// Returns the destination prefix in the payload of a route message. Returns `None` for a default
/// route, and for a message that cannot be parsed.
fn parse_route_prefix(payload: &[u8]) -> Option<IpNet> {
    let ([_, prefix_len, ..], attributes) = payload.split_first_chunk::<ROUTE_HEADER_LEN>()?;
    let mut attributes = NlasIterator::new(attributes).map_while(Result::ok);
    let destination = attributes.find(|attribute| attribute.kind() == RTA_DST)?;
    let ip: IpAddr = match <[u8; 4]>::try_from(destination.value()) {
        Ok(octets) => octets.into(),
        Err(_) => <[u8; 16]>::try_from(destination.value()).ok()?.into(),
    };
    IpNet::new(ip, *prefix_len).ok().filter(|_| *prefix_len > 0)
}

impl BitOrAssign for NetworkChanges {
    fn bitor_assign(&mut self, other: Self) {
        self.links |= other.links;
        self.addresses |= other.addresses;
        self.routes |= other.routes;
        self.rules |= other.rules;
        self.neighbours |= other.neighbours;
        self.carrier_lost |= other.carrier_lost;
    }
}

/// Returns the interface index in a `struct ifinfomsg`, if its flags show no carrier.
fn index_of_link_without_carrier(payload: &[u8]) -> Option<u32> {
    let [_, index, flags] = *payload.as_chunks().0.first_chunk()?;
    let flags = LinkFlags::from_bits_retain(u32::from_ne_bytes(flags));
    (!flags.contains(LinkFlags::LowerUp)).then_some(u32::from_ne_bytes(index))
}

// === impl NetlinkEvents ===

impl NetlinkEvents {
    pub(super) fn open(route_watch: RouteWatch) -> Result<Self> {
        let groups = GROUPS
            .iter()
            .fold(0, |mask, &group| mask | 1 << (group as u32 - 1));
        let mut socket = TokioSocket::new(NETLINK_ROUTE).map_err(NetError::Socket)?;
        let duplicate = socket.socket_ref().as_fd().try_clone_to_owned();
        let filter_handle = Arc::new(duplicate.map_err(NetError::Socket)?.into());
        route_watch
            .attach_route_filter_to_socket(&filter_handle)
            .map_err(NetError::Socket)?;
        socket
            .socket_mut()
            .bind(&SocketAddr::new(0, groups))
            .map_err(NetError::Socket)?;
        Ok(Self {
            socket,
            _socket_for_filter_updates: filter_handle,
            route_watch,
            buffer: Vec::with_capacity(MAX_DATAGRAM_LEN),
            pending_batch: None,
        })
    }

    /// Waits for the next batch of changes, which is returned about 20 ms after its first
    /// notification. Cancel safe: dropping the future loses no notification.
    ///
    /// # Errors
    ///
    /// Fails if the socket fails. The caller should then subscribe again.
    pub async fn next(&mut self) -> Result<NetworkChanges> {
        self.wait_for_changes_or_carrier_loss(BTreeSet::new()).await
    }

    /// Waits for the next batch of changes like [`Self::next`], but ends the batch at once if one of
    /// the `watched` links, given by index, loses its carrier.
    ///
    /// # Errors
    ///
    /// Fails if the socket fails. The caller should then subscribe again.
    pub async fn wait_for_changes_or_carrier_loss(
        &mut self,
        watched: BTreeSet<u32>,
    ) -> Result<NetworkChanges> {
        loop {
            let received = match self.pending_batch {
                None => self.receive_datagram(&watched).await?,
                Some((_, due)) => match timeout_at(due, self.receive_datagram(&watched)).await {
                    Ok(received) => received?,
                    Err(_elapsed) => break,
                },
            };
            if !received.has_any_change() {
                continue;
            }
            let (changes, _) = self
                .pending_batch
                .get_or_insert((NetworkChanges::default(), Instant::now() + BATCH_WINDOW));
            *changes |= received;
            if changes.carrier_lost {
                break;
            }
        }
        let batch = self.pending_batch.take();
        Ok(batch.map(|(changes, _)| changes).unwrap_or_default())
    }

    async fn receive_datagram(&mut self, watched: &BTreeSet<u32>) -> Result<NetworkChanges> {
        self.buffer.clear();
        match poll_fn(|cx| self.socket.poll_recv(cx, &mut self.buffer)).await {
            Ok(()) => Ok(NetworkChanges::from_datagram(
                &self.buffer,
                watched,
                &self.route_watch,
            )),
            // The socket buffer overflowed, so notifications were lost.
            Err(error) if error.raw_os_error() == Some(Errno::ENOBUFS as i32) => {
                Ok(NetworkChanges::ALL)
            }
            Err(error) => Err(NetError::Socket(error)),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Parses a datagram while the link with index 7 is watched.
    fn parse(datagram: &[u8]) -> NetworkChanges {
        NetworkChanges::from_datagram(datagram, &[7].into(), &RouteWatch::default())
    }

    #[test]
    fn only_a_watched_link_without_carrier_is_reported_as_a_carrier_loss() {
        let is_loss = |kind, index: u32, flags: LinkFlags| {
            let mut message = netlink_message(kind, 16);
            message[20..24].copy_from_slice(&index.to_ne_bytes());
            message[24..28].copy_from_slice(&flags.bits().to_ne_bytes());
            parse(&message).carrier_lost
        };
        assert!(is_loss(16, 7, LinkFlags::Up));
        assert!(!is_loss(16, 7, LinkFlags::Up | LinkFlags::LowerUp));
        assert!(!is_loss(16, 8, LinkFlags::Up));
        assert!(!is_loss(20, 7, LinkFlags::Up), "an address message");
    }

    fn netlink_message(kind: u16, payload: usize) -> Vec<u8> {
        let length = 16 + payload;
        let mut bytes = (length as u32).to_ne_bytes().to_vec();
        bytes.extend(kind.to_ne_bytes());
        bytes.resize(length.next_multiple_of(4), 0);
        bytes
    }

    #[test]
    fn every_message_in_a_netlink_datagram_counts_towards_the_reported_changes() {
        let routes = NetworkChanges {
            routes: true,
            ..NetworkChanges::default()
        };
        assert_eq!(parse(&netlink_message(24, 12)), routes);
        assert_eq!(parse(&netlink_message(3, 0)), NetworkChanges::default());

        let mut two = netlink_message(16, 9);
        two[20..24].copy_from_slice(&7_u32.to_ne_bytes());
        two.extend(netlink_message(21, 8));
        assert_eq!(
            parse(&two),
            NetworkChanges {
                links: ChangedLinks::Listed([7].into()),
                addresses: true,
                ..NetworkChanges::default()
            }
        );
    }

    #[test]
    fn a_truncated_netlink_datagram_marks_all_network_state_as_changed() {
        let bytes = netlink_message(24, 12);
        assert_eq!(parse(&bytes[..20]), NetworkChanges::ALL);
    }

    proptest! {
        #[test]
        fn parsing_arbitrary_bytes_terminates_without_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            parse(&bytes);
        }
    }
}
