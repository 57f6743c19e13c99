//! Reads the links, addresses and routes of this network namespace through netlink.
//!
//! [`NetlinkClient`] queries the kernel, and [`NetlinkEvents`] signals when to query again.
//! Everything derived from the answers is a pure function of them ([`NetworkSnapshot`],
//! [`is_local_endpoint`]). The namespace is that of the thread that calls [`NetlinkClient::open`]
//! or [`NetlinkClient::subscribe`].
//!
//! Routes are dumped only to count the routers of a link with several IPv6 prefixes, and changes are reported only of
//! routes that were looked up. All requests to conntrack and nftables go through `netfilter`.

mod abandoned_prefixes;
mod abort;
mod blocking_request;
mod bridges;
mod connections;
mod conntrack;
mod conntrack_limits;
mod error;
mod events;
mod fib;
mod floating;
mod forged_segments;
mod forwarding;
pub mod half_open;
mod ipv4_settings;
mod link_cache;
mod neighbour;
mod netfilter;
pub mod nftables;
mod node_veth;
mod question_routes;
mod request;
mod route;
mod route_cache;
mod route_lookup;
mod route_watch;
mod snapshot;
mod tc_filters;
mod topology;
mod vlans;
mod xdp_features;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::{Arc, Mutex, PoisonError},
};

use futures_util::TryStreamExt;
use ipnet::IpNet;
use lb_model::Mac;
use rtnetlink::{
    IpVersion, NeighbourAddRequest,
    packet_core::{NLM_F_ACK, NLM_F_REQUEST},
    packet_route::{
        RouteNetlinkMessage,
        link::{LinkAttribute, LinkMessage},
        route::{RouteFlags, RouteMessage},
        rule::{RuleAttribute, RuleMessage},
        tc::TcAttribute,
    },
    sys::protocols::NETLINK_ROUTE,
};

pub use self::neighbour::{
    list_resolved_neighbours, merge_neighbour_mac, revalidate_stale_neighbour,
};
pub use self::{
    abort::abort_sockets,
    connections::{
        Connection, ConnectionPhase, Listener, for_each_conntrack_entry,
        for_each_socket_connection, list_listeners, relax_conntrack_for_bridged_connections,
        remove_udp_entries_of_moved_addresses,
    },
    conntrack::{insert_conntrack_entry, relax_conntrack_window_checks_and_timeout},
    conntrack_limits::{
        accept_resets_behind_acknowledged_data, raise_close_wait_timeout, raise_conntrack_size,
    },
    error::NetError,
    events::{ChangedLinks, NetlinkEvents, NetworkChanges},
    fib::{DefaultRoutes, FibEntry},
    floating::FloatingAddress,
    forged_segments::{provoke_challenge_acks, reset_host_tcp_connections},
    forwarding::{
        disable_forwarding_on_loopback, enable_forwarding_on_loopback, is_forwarding_off,
        locate_forwarding_sysctl,
    },
    link_cache::LinkCache,
    neighbour::NeighbourResolution,
    node_veth::{
        FrontendAliasRoute, configure_node_veth, delete_frontend_alias_routes, delete_node_veth,
        find_node_veth, install_frontend_alias_and_hairpin_routes, is_node_veth_configured,
    },
    question_routes::{QuestionRoutes, is_question_delivered},
    route::{Route, RouteKind, is_local_endpoint},
    route_cache::RouteCache,
    route_lookup::{lacks_route_to, look_up_packet_route},
    snapshot::{Address, Card, Link, LinkKind, NetworkSnapshot, SnatConfig},
    tc_filters::{TcFilter, list_tc_filters},
    xdp_features::XdpFeatures,
};
use self::{
    blocking_request::send_blocking_request, error::Result, request::RetryingConnection,
    route_lookup::RouteLookupSocket, route_watch::RouteWatch,
};

/// Returns the link with this index, or `None` if there is none. It waits for the kernel's answer.
pub fn query_link(ifindex: u32) -> std::io::Result<Option<Link>> {
    Ok(query_link_message(ifindex)?.map(Link::from))
}

/// Returns the number of packets that a link has received, or `None` if the link is gone. It waits
/// for the kernel's answer.
///
/// # Errors
///
/// Fails if the kernel rejects the request.
pub fn count_received_packets(ifindex: u32) -> std::io::Result<Option<u64>> {
    let message = query_link_message(ifindex)?;
    let mut attributes = message.iter().flat_map(|message| &message.attributes);
    Ok(attributes.find_map(|attribute| match attribute {
        LinkAttribute::Stats64(stats) => Some(stats.rx_packets),
        _ => None,
    }))
}

fn query_link_message(ifindex: u32) -> std::io::Result<Option<LinkMessage>> {
    let mut request = LinkMessage::default();
    request.header.index = ifindex;
    let request = RouteNetlinkMessage::GetLink(request);
    let answers = match send_blocking_request(NETLINK_ROUTE, NLM_F_REQUEST | NLM_F_ACK, request) {
        Err(error) if error.raw_os_error() == Some(nix::libc::ENODEV) => return Ok(None),
        answers => answers?,
    };
    Ok(answers.into_iter().find_map(|answer| match answer {
        RouteNetlinkMessage::NewLink(message) => Some(message),
        _ => None,
    }))
}

/// An rtnetlink connection for querying links, addresses, routes and neighbours. Clones share the
/// connection.
#[derive(Clone)]
pub struct NetlinkClient {
    connection: Arc<RetryingConnection>,
    route_lookup_socket: Arc<Mutex<RouteLookupSocket>>,
    route_watch: RouteWatch,
}

/// A qdisc that holds TC filters. An interface has at most one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TcFilterQdisc {
    /// Holds filters for both directions.
    Clsact,
    /// Holds filters for incoming packets only.
    Ingress,
}

// === impl NetlinkClient ===

impl NetlinkClient {
    /// Opens the connection and spawns its task on the current tokio runtime. The task ends when
    /// the last clone is dropped.
    ///
    /// # Errors
    ///
    /// Fails if the netlink socket cannot be opened.
    pub fn open() -> Result<Self> {
        Ok(Self {
            connection: Arc::new(RetryingConnection::open()?),
            route_lookup_socket: Arc::new(Mutex::new(RouteLookupSocket::open()?)),
            route_watch: RouteWatch::default(),
        })
    }

    /// Subscribes to network changes. To miss no change, subscribe before taking a snapshot.
    ///
    /// A changed route is reported only if it is a default route, or covers a destination that this
    /// client has looked up or was given in [`Self::watch_routes_to`].
    ///
    /// # Errors
    ///
    /// Fails if the netlink socket cannot be opened.
    pub fn subscribe(&self) -> Result<NetlinkEvents> {
        NetlinkEvents::open(self.route_watch.clone())
    }

    /// Makes the subscriptions report changes of the routes to `destinations`.
    ///
    /// # Errors
    ///
    /// Fails if the kernel rejects the socket filter.
    pub fn watch_routes_to(&self, destinations: &[IpAddr]) -> Result<()> {
        let added = self.route_watch.add_destinations(destinations);
        added.map_err(NetError::Socket)
    }

    /// Stops watching the routes to all destinations. Call it when the results of all lookups are
    /// discarded.
    pub fn unwatch_all_routes(&self) {
        self.route_watch.clear_destinations();
    }

    /// Returns the number of destinations whose routes are watched.
    pub fn count_watched_routes(&self) -> usize {
        self.route_watch.count_destinations()
    }

    /// Returns all links and addresses, except Naru's floating addresses and the Service addresses
    /// that kube-proxy puts on `kube-ipvs0`.
    ///
    /// Links and addresses are dumped separately, so a concurrent change may show in only one of
    /// them. That change also causes an event, and the next snapshot is consistent.
    ///
    /// # Errors
    ///
    /// Fails if the kernel does not answer.
    pub async fn snapshot(&self) -> Result<NetworkSnapshot> {
        self.snapshot_with_links(self.links().await?).await
    }

    /// Returns a [`Self::snapshot`] with `links` that the caller has read.
    ///
    /// # Errors
    ///
    /// Fails if the kernel does not answer.
    pub async fn snapshot_with_links(&self, links: BTreeMap<u32, Link>) -> Result<NetworkSnapshot> {
        let addresses = self
            .connection
            .dump("addresses", |handle| handle.address().get().execute())
            .await?;
        let own_addresses = addresses
            .iter()
            .filter(|message| !floating::is_floating(message));
        let messages = Vec::from_iter(own_addresses);
        let mut addresses =
            Vec::from_iter(messages.iter().copied().filter_map(Address::from_message));
        let unrenewed = abandoned_prefixes::list_unrenewed_addresses(&messages);
        if !unrenewed.is_empty() {
            let router_counts = self.count_ipv6_default_routers().await?;
            for address in &mut addresses {
                address.is_abandoned_by_router = unrenewed
                    .contains(&(address.interface, address.addr))
                    && router_counts
                        .get(&address.interface)
                        .is_none_or(|count| *count == 1);
            }
        }
        Ok(NetworkSnapshot { links, addresses }.without_ipvs_addresses())
    }

    /// Returns all links, keyed by interface index.
    ///
    /// # Errors
    ///
    /// Fails if the kernel does not answer.
    pub async fn links(&self) -> Result<BTreeMap<u32, Link>> {
        let links = self
            .connection
            .dump("links", |handle| handle.link().get().execute())
            .await?;
        Ok(links
            .into_iter()
            .map(Link::from)
            .map(|link| (link.index, link))
            .collect())
    }

    /// Returns the link with this index, or `None` if there is none.
    async fn link(&self, index: u32) -> Result<Option<Link>> {
        let query = self.connection.request("a link", |handle| async move {
            let mut answers = handle.link().get().match_index(index).execute();
            match answers.try_next().await {
                Err(rtnetlink::Error::NetlinkError(error))
                    if error.raw_code() == -nix::libc::ENODEV =>
                {
                    Ok(None)
                }
                answer => answer,
            }
        });
        Ok(query.await?.map(Link::from))
    }

    /// Returns the qdisc for TC filters of each interface that has one, by interface index.
    ///
    /// # Errors
    ///
    /// Fails if the kernel does not answer.
    pub async fn tc_filter_qdisc_by_ifindex(&self) -> Result<BTreeMap<u32, TcFilterQdisc>> {
        let qdiscs = self
            .connection
            .dump("queues", |handle| handle.qdisc().get().execute())
            .await?;
        let parse_kind = |attribute: &TcAttribute| match attribute {
            TcAttribute::Kind(kind) if kind == "clsact" => Some(TcFilterQdisc::Clsact),
            TcAttribute::Kind(kind) if kind == "ingress" => Some(TcFilterQdisc::Ingress),
            _ => None,
        };
        let by_interface = qdiscs.into_iter().filter_map(|qdisc| {
            let kind = qdisc.attributes.iter().find_map(parse_kind)?;
            Some((qdisc.header.index as u32, kind))
        });
        Ok(by_interface.collect())
    }

    /// Returns the source prefixes that policy routing rules match on.
    ///
    /// # Errors
    ///
    /// Fails if the kernel does not answer.
    pub async fn policy_rule_source_prefixes(&self) -> Result<Vec<IpNet>> {
        let rules = self.dump_rules().await?;
        let networks = rules.iter().filter_map(|rule| {
            let source = rule
                .attributes
                .iter()
                .find_map(|attribute| match attribute {
                    RuleAttribute::Source(source) => Some(*source),
                    _ => None,
                });
            IpNet::new(source?, rule.header.src_len).ok()
        });
        Ok(networks.collect())
    }

    async fn dump_rules(&self) -> Result<Vec<RuleMessage>> {
        let mut rules = Vec::new();
        for version in [IpVersion::V4, IpVersion::V6] {
            let dump = self.connection.dump("routing rules", |handle| {
                handle.rule().get(version.clone()).execute()
            });
            rules.extend(dump.await?);
        }
        Ok(rules)
    }

    /// Looks up the route to `destination`, taking routing rules into account. If there is no
    /// route, the result has the kind [`RouteKind::Unreachable`].
    ///
    /// # Errors
    ///
    /// Fails if the kernel does not answer.
    pub async fn route_to(&self, destination: IpAddr) -> Result<Route> {
        let route = self.routes_to(&[destination]).await?.pop();
        Ok(route.unwrap_or(Route::UNREACHABLE))
    }

    /// Looks up the route to each of `destinations`, as [`Self::route_to`] does.
    async fn routes_to(&self, destinations: &[IpAddr]) -> Result<Vec<Route>> {
        let answers = self.query_routes(destinations, RouteFlags::empty()).await?;
        let routes = answers.into_iter();
        Ok(routes
            .map(|answer| answer.map_or(Route::UNREACHABLE, Route::from))
            .collect())
    }

    /// Looks up the route to each of `destinations`, and returns the kernel's replies. Subscriptions
    /// report changes of these routes from now on.
    async fn query_routes(
        &self,
        destinations: &[IpAddr],
        flags: RouteFlags,
    ) -> Result<Vec<Option<RouteMessage>>> {
        // The lookups never wait, so a long series must let other tasks run.
        tokio::task::coop::consume_budget().await;
        self.watch_routes_to(destinations)?;
        let socket = self.route_lookup_socket.lock();
        let mut socket = socket.unwrap_or_else(PoisonError::into_inner);
        socket.look_up(destinations, flags)
    }

    /// Makes the kernel resolve these neighbours, given as (interface index, address), and keep
    /// them resolved (`ip neighbour … managed`, Linux 5.16). XDP can send only to resolved
    /// neighbours. An older kernel ignores that flag, and resolves them once for each call.
    ///
    /// Permanent entries are left unchanged. Failed entries are retried at once, where the kernel
    /// would wait five seconds.
    ///
    /// # Errors
    ///
    /// Fails if the kernel does not answer or rejects a request.
    pub async fn keep_neighbours_resolved(
        &self,
        neighbours: &BTreeSet<(u32, IpAddr)>,
    ) -> Result<()> {
        if neighbours.is_empty() {
            return Ok(());
        }
        let entries = neighbour::dump_entries(|entry| neighbours.contains(&entry.ifindex_and_ip));
        let entries = entries.map_err(NetError::Socket)?;
        let already_managed = entries.iter().filter(|entry| {
            entry.is_managed_or_static && entry.resolution != NeighbourResolution::Failed
        });
        let already_managed: BTreeSet<_> =
            already_managed.map(|entry| entry.ifindex_and_ip).collect();
        for &missing in neighbours.difference(&already_managed) {
            self.update_neighbour(missing, neighbour::with_managed_flag)
                .await?;
        }
        Ok(())
    }

    /// Sets the MAC address of a neighbour as if the neighbour had just answered. The entry ages
    /// like any other, and a gratuitous ARP or unsolicited advertisement replaces it.
    ///
    /// # Errors
    ///
    /// Fails if the kernel does not answer or rejects the request.
    pub async fn set_reachable_neighbour(
        &self,
        interface: u32,
        ip: IpAddr,
        mac: Mac,
    ) -> Result<()> {
        let change = |request| neighbour::with_reachable_mac(request, mac.0);
        self.update_neighbour((interface, ip), change).await
    }

    /// Makes the kernel forget the MAC address of a neighbour, and resolve it again when needed.
    ///
    /// # Errors
    ///
    /// Fails if the kernel does not answer or rejects the request.
    pub async fn invalidate_neighbour(&self, interface: u32, ip: IpAddr) -> Result<()> {
        self.update_neighbour((interface, ip), neighbour::with_nud_failed_state)
            .await
    }

    /// Creates or replaces a neighbour entry, with the state and flags that `change` sets.
    async fn update_neighbour(
        &self,
        (interface, ip): (u32, IpAddr),
        change: impl Fn(NeighbourAddRequest) -> NeighbourAddRequest,
    ) -> Result<()> {
        let description = format!("an update of neighbour {ip}");
        let request = self.connection.request(&description, |handle| {
            change(handle.neighbours().add(interface, ip).replace()).execute()
        });
        request.await
    }
}
