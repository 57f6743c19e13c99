//! Reads the links, addresses and routes of this network namespace through netlink.
//!
//! [`NetlinkClient`] queries the kernel, and [`NetlinkEvents`] signals when to query again.
//! Everything derived from the answers is a pure function of them ([`NetworkSnapshot`],
//! [`is_local_endpoint`]). The namespace is that of the thread that calls [`NetlinkClient::open`]
//! or [`NetlinkClient::subscribe`].

mod connections;
mod conntrack;
mod events;
mod fib;
mod mac;
mod neighbour;
mod prefixes;
mod route;
mod route_cache;
mod snapshot;
mod sock_destroy;
mod topology;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use futures_util::{Stream, TryStreamExt};
use ipnet::IpNet;
use nix::errno::Errno;
use rtnetlink::{
    IpVersion,
    packet_route::{
        AddressFamily,
        route::RouteMessage,
        rule::{RuleAttribute, RuleMessage},
        tc::TcAttribute,
    },
};
use tokio::{sync::Mutex, time::timeout};

use self::prefixes::RoutePrefixes;
pub use self::{
    connections::{Connection, visit_conntrack, visit_sockets},
    conntrack::set_conntrack_liberal,
    events::{NetlinkEvents, NetworkChanges},
    mac::Mac,
    neighbour::NeighbourResolution,
    route::{Route, RouteKind, is_local_endpoint},
    route_cache::RouteCache,
    snapshot::{Address, Link, LinkKind, NetworkSnapshot, SnatConfig},
    sock_destroy::{ConnectedUdpSockets, destroy_udp_sockets},
};

/// The timeout for a netlink request. The kernel replies within microseconds, but the library drops
/// replies that it cannot parse, which would leave the request waiting forever.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

type Result<T, E = NetError> = std::result::Result<T, E>;

/// An error from a netlink query.
#[derive(Debug, thiserror::Error)]
pub enum NetError {
    /// The netlink socket could not be opened, or it failed.
    #[error("netlink socket: {0}; does this kernel or sandbox allow AF_NETLINK?")]
    Socket(#[source] io::Error),
    /// The kernel rejected a request.
    #[error("asking the kernel for {description}: {source}")]
    Request {
        /// A description of the request, for the error message.
        description: String,
        /// The error that rtnetlink reported.
        source: rtnetlink::Error,
    },
    /// The kernel did not reply in time.
    #[error("asking the kernel for {description}: no answer within {REQUEST_TIMEOUT:?}")]
    Timeout {
        /// A description of the request, for the error message.
        description: String,
    },
    /// No interface has the requested name.
    #[error("there is no interface {name}; this host has: {}", known.join(", "))]
    NoSuchInterface {
        /// The requested interface name.
        name: String,
        /// The names of the existing interfaces, in index order.
        known: Vec<String>,
    },
}

/// An rtnetlink connection for querying links, addresses, routes and neighbours. Clones share the
/// connection.
#[derive(Clone)]
pub struct NetlinkClient {
    handle: rtnetlink::Handle,
    /// Serializes dump requests. The kernel allows one dump at a time per socket, and fails a
    /// second one with EBUSY.
    dump_lock: Arc<Mutex<()>>,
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
        let (connection, handle, _) = rtnetlink::new_connection().map_err(NetError::Socket)?;
        tokio::spawn(connection);
        Ok(Self {
            handle,
            dump_lock: Arc::default(),
        })
    }

    /// Subscribes to network changes. To miss no change, subscribe before taking a snapshot.
    ///
    /// # Errors
    ///
    /// Fails if the netlink socket cannot be opened.
    pub fn subscribe(&self) -> Result<NetlinkEvents> {
        NetlinkEvents::open()
    }

    /// Returns all links and addresses, except the Service addresses that kube-proxy puts on
    /// `kube-ipvs0`.
    ///
    /// Links and addresses are dumped separately, so a concurrent change may show in only one of
    /// them. That change also causes an event, and the next snapshot is consistent.
    ///
    /// # Errors
    ///
    /// Fails if the kernel does not answer.
    pub async fn snapshot(&self) -> Result<NetworkSnapshot> {
        let links = self.links().await?;
        let _dump_guard = self.dump_lock.lock().await;
        let addresses = collect_replies("addresses", self.handle.address().get().execute()).await?;
        let addresses = addresses.iter().filter_map(Address::from_message).collect();
        Ok(NetworkSnapshot { links, addresses }.without_ipvs_addresses())
    }

    /// Returns all links, keyed by interface index.
    ///
    /// # Errors
    ///
    /// Fails if the kernel does not answer.
    pub async fn links(&self) -> Result<BTreeMap<u32, Link>> {
        let _dump_guard = self.dump_lock.lock().await;
        let links = collect_replies("links", self.handle.link().get().execute()).await?;
        Ok(links
            .into_iter()
            .map(Link::from)
            .map(|link| (link.index, link))
            .collect())
    }

    /// Returns the indices of the interfaces that have a `clsact` or `ingress` qdisc, and so may
    /// have TC filters.
    ///
    /// # Errors
    ///
    /// Fails if the kernel does not answer.
    pub async fn interfaces_with_tc_hooks(&self) -> Result<BTreeSet<u32>> {
        let _dump_guard = self.dump_lock.lock().await;
        let qdiscs = collect_replies("queues", self.handle.qdisc().get().execute()).await?;
        let is_filter_qdisc = |attribute: &TcAttribute| matches!(attribute, TcAttribute::Kind(kind) if kind == "clsact" || kind == "ingress");
        let filtered = qdiscs
            .into_iter()
            .filter(|qdisc| qdisc.attributes.iter().any(is_filter_qdisc));
        Ok(filtered.map(|qdisc| qdisc.header.index as u32).collect())
    }

    /// Returns the source prefixes that policy routing rules match on.
    ///
    /// # Errors
    ///
    /// Fails if the kernel does not answer.
    pub async fn rule_source_prefixes(&self) -> Result<Vec<IpNet>> {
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
        let _dump_guard = self.dump_lock.lock().await;
        let mut rules = Vec::new();
        for version in [IpVersion::V4, IpVersion::V6] {
            let request = self.handle.rule().get(version);
            rules.extend(collect_replies("routing rules", request.execute()).await?);
        }
        Ok(rules)
    }

    /// Returns the destination prefixes of all routes and routing rules.
    async fn dump_route_prefixes(&self) -> Result<RoutePrefixes> {
        let mut prefixes = RoutePrefixes::default();
        self.dump_rules()
            .await?
            .iter()
            .for_each(|rule| prefixes.add_rule(rule));
        let _dump_guard = self.dump_lock.lock().await;
        for family in [AddressFamily::Inet, AddressFamily::Inet6] {
            let mut request = RouteMessage::default();
            request.header.address_family = family;
            let routes =
                collect_replies("routes", self.handle.route().get(request).execute()).await?;
            routes.iter().for_each(|route| prefixes.add_route(route));
        }
        Ok(prefixes)
    }

    /// Looks up the route to `destination`, taking routing rules into account. If there is no
    /// route, the result has the kind [`RouteKind::Unreachable`].
    ///
    /// # Errors
    ///
    /// Fails if the kernel does not answer.
    pub async fn route_to(&self, destination: IpAddr) -> Result<Route> {
        let description = format!("the route to {destination}");
        let request = self.handle.route().get(Route::lookup_request(destination));
        match collect_replies(&description, request.execute()).await {
            Ok(answers) => Ok(answers
                .into_iter()
                .next()
                .map_or(Route::UNREACHABLE, Route::from)),
            Err(NetError::Request {
                source: rtnetlink::Error::NetlinkError(error),
                ..
            }) if Route::is_unreachable_errno(Errno::from_raw(-error.raw_code())) => {
                Ok(Route::UNREACHABLE)
            }
            Err(error) => Err(error),
        }
    }

    /// Makes the kernel resolve these neighbours, given as (interface index, address), and keep
    /// them resolved (`ip neighbour … managed`, Linux 5.16). XDP can send only to resolved
    /// neighbours.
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
        let entries = self
            .dump_neighbours(|entry| neighbours.contains(&entry.ifindex_and_ip))
            .await?;
        let already_managed = entries.iter().filter(|entry| {
            entry.is_managed_or_static && entry.resolution != NeighbourResolution::Failed
        });
        let already_managed: BTreeSet<_> =
            already_managed.map(|entry| entry.ifindex_and_ip).collect();
        for &(interface, ip) in neighbours.difference(&already_managed) {
            let request = self.handle.neighbours().add(interface, ip).replace();
            let request = neighbour::with_managed_flag(request);
            await_reply(&format!("to resolve neighbour {ip}"), request.execute()).await?;
        }
        Ok(())
    }

    /// Returns the resolved unicast neighbours on these interfaces, as (interface index, IP
    /// address, MAC address). IPv6 link-local addresses are skipped.
    ///
    /// # Errors
    ///
    /// Fails if the kernel does not answer.
    pub async fn resolved_neighbours(
        &self,
        interfaces: &BTreeSet<u32>,
    ) -> Result<Vec<(u32, IpAddr, Mac)>> {
        let is_candidate = |entry: &neighbour::NeighbourEntry| {
            let (interface, ip) = entry.ifindex_and_ip;
            let is_link_local = matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
            interfaces.contains(&interface)
                && entry.resolution == NeighbourResolution::Resolved
                && !is_link_local
        };
        let mut neighbours: Vec<_> = self
            .dump_neighbours(is_candidate)
            .await?
            .into_iter()
            .filter_map(|entry| {
                Some((
                    entry.ifindex_and_ip.0,
                    entry.ifindex_and_ip.1,
                    Mac(entry.mac?),
                ))
            })
            .filter(|(_, ip, mac)| mac.is_unicast() && !ip.is_multicast())
            .collect();
        neighbours.sort();
        Ok(neighbours)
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
        let request = self.handle.neighbours().add(interface, ip).replace();
        let request = neighbour::with_reachable_mac(request, mac.0);
        await_reply(&format!("to set neighbour {ip}"), request.execute()).await
    }

    /// Makes the kernel forget the MAC address of a neighbour, and resolve it again when needed.
    ///
    /// # Errors
    ///
    /// Fails if the kernel does not answer or rejects the request.
    pub async fn invalidate_neighbour(&self, interface: u32, ip: IpAddr) -> Result<()> {
        let request = self.handle.neighbours().add(interface, ip).replace();
        let request = neighbour::with_nud_failed_state(request);
        await_reply(&format!("to forget neighbour {ip}"), request.execute()).await
    }

    /// Returns the entries of the kernel's neighbour table that satisfy `predicate`.
    async fn dump_neighbours(
        &self,
        predicate: impl Fn(&neighbour::NeighbourEntry) -> bool,
    ) -> Result<Vec<neighbour::NeighbourEntry>> {
        let _dump_guard = self.dump_lock.lock().await;
        let messages =
            collect_replies("neighbours", self.handle.neighbours().get().execute()).await?;
        let entries = messages.iter().filter_map(neighbour::parse_entry);
        Ok(entries.filter(predicate).collect())
    }

    /// Marks the stale neighbour entries with these MAC addresses on these interfaces as used, so
    /// that the kernel revalidates them. The kernel does not see traffic that XDP sends, so it
    /// would otherwise never notice that a neighbour's MAC address has changed.
    ///
    /// # Errors
    ///
    /// Fails if the kernel does not answer or rejects a request. After a rejection, the remaining entries are still marked.
    pub async fn revalidate_stale_neighbours(
        &self,
        macs: &BTreeSet<[u8; 6]>,
        interfaces: &BTreeSet<u32>,
    ) -> Result<()> {
        let is_used = |entry: &neighbour::NeighbourEntry| {
            let has_used_mac = entry.mac.is_some_and(|mac| macs.contains(&mac));
            has_used_mac
                && entry.is_stale
                && !entry.is_managed_or_static
                && interfaces.contains(&entry.ifindex_and_ip.0)
        };
        let mut outcome = Ok(());
        for entry in self.dump_neighbours(is_used).await? {
            let (interface, ip) = entry.ifindex_and_ip;
            let request = self.handle.neighbours().add(interface, ip).replace();
            let description = format!("to ask for neighbour {ip}");
            match await_reply(
                &description,
                neighbour::with_ntf_use_flag(request).execute(),
            )
            .await
            {
                // After one timeout, the remaining requests would time out too.
                Err(timed_out @ NetError::Timeout { .. }) => return Err(timed_out),
                answer => outcome = outcome.and(answer),
            }
        }
        outcome
    }
}

async fn collect_replies<T>(
    description: &str,
    answers: impl Stream<Item = Result<T, rtnetlink::Error>>,
) -> Result<Vec<T>> {
    await_reply(description, answers.try_collect()).await
}

async fn await_reply<T>(
    description: &str,
    answer: impl Future<Output = Result<T, rtnetlink::Error>>,
) -> Result<T> {
    let description = || description.to_owned();
    match timeout(REQUEST_TIMEOUT, answer).await {
        Ok(answer) => answer.map_err(|source| NetError::Request {
            description: description(),
            source,
        }),
        Err(_elapsed) => Err(NetError::Timeout {
            description: description(),
        }),
    }
}
