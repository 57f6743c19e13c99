//! Links, addresses and routes of this network namespace, through netlink.
//!
//! [`Network`] asks, [`Events`] says when to ask again, and everything that follows
//! from an answer is a pure function of it ([`Snapshot`], [`is_local_endpoint`]).
//! The namespace is that of the thread that calls [`Network::open`] or
//! [`Network::events`].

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

use self::prefixes::Prefixes;
pub use self::{
    connections::{Connection, visit_conntrack, visit_sockets},
    conntrack::be_liberal,
    events::{Changes, Events},
    mac::Mac,
    neighbour::Known,
    route::{Route, RouteKind, is_local_endpoint},
    route_cache::Routes,
    snapshot::{Address, Link, LinkKind, Snapshot, SnatChoice},
    sock_destroy::{Connected, destroy},
};

/// The kernel answers within microseconds. An answer that the library cannot parse
/// never reaches its request, which would wait for ever.
const PATIENCE: Duration = Duration::from_secs(2);

type Result<T, E = NetError> = std::result::Result<T, E>;

/// What can go wrong in asking the kernel.
#[derive(Debug, thiserror::Error)]
pub enum NetError {
    /// No netlink socket, or it broke.
    #[error("netlink socket: {0}; does this kernel or sandbox allow AF_NETLINK?")]
    Socket(#[source] io::Error),
    /// The kernel refused a question.
    #[error("asking the kernel for {what}: {source}")]
    Request {
        /// What was asked for.
        what: String,
        /// As rtnetlink tells it.
        source: rtnetlink::Error,
    },
    /// The kernel did not answer in time.
    #[error("asking the kernel for {what}: no answer within {PATIENCE:?}")]
    Silent {
        /// What was asked for.
        what: String,
    },
    /// A name that no interface has.
    #[error("there is no interface {name}; this host has: {}", known.join(", "))]
    NoSuchInterface {
        /// The name that was looked for.
        name: String,
        /// Those that exist, by index.
        known: Vec<String>,
    },
}

/// A connection to the kernel's routing tables; clones share it.
#[derive(Clone)]
pub struct Network {
    handle: rtnetlink::Handle,
    /// The kernel lists one thing at a time on a socket; a second question meanwhile
    /// fails with EBUSY.
    listing: Arc<Mutex<()>>,
}

// === impl Network ===

impl Network {
    /// Connects, and spawns the connection's task onto the current tokio runtime,
    /// where it ends with the last clone.
    ///
    /// # Errors
    /// Where there is no netlink socket to be had.
    pub fn open() -> Result<Self> {
        let (connection, handle, _) = rtnetlink::new_connection().map_err(NetError::Socket)?;
        tokio::spawn(connection);
        Ok(Self {
            handle,
            listing: Arc::default(),
        })
    }

    /// Subscribes to changes from now on: subscribe first, then take a snapshot, and
    /// nothing is missed.
    ///
    /// # Errors
    /// Where there is no netlink socket to be had.
    pub fn events(&self) -> Result<Events> {
        Events::open()
    }

    /// All links and addresses, except the Service addresses that kube-proxy puts on `kube-ipvs0`.
    ///
    /// A change in the middle of it may show in one and not in the other; it also
    /// causes an event, after which the next snapshot is right.
    ///
    /// # Errors
    /// Where the kernel does not answer.
    pub async fn snapshot(&self) -> Result<Snapshot> {
        let links = self.links().await?;
        let _turn = self.listing.lock().await;
        let addresses = collect("addresses", self.handle.address().get().execute()).await?;
        let addresses = addresses.iter().filter_map(Address::from_message).collect();
        Ok(Snapshot { links, addresses }.without_ipvs_addresses())
    }

    /// All links, by index.
    ///
    /// # Errors
    /// Where the kernel does not answer.
    pub async fn links(&self) -> Result<BTreeMap<u32, Link>> {
        let _turn = self.listing.lock().await;
        let links = collect("links", self.handle.link().get().execute()).await?;
        Ok(links
            .into_iter()
            .map(Link::from)
            .map(|link| (link.index, link))
            .collect())
    }

    /// The interfaces, by index, where filters of TC may look at what comes in or leaves.
    ///
    /// # Errors
    /// Where the kernel does not answer.
    pub async fn filtered(&self) -> Result<BTreeSet<u32>> {
        let _turn = self.listing.lock().await;
        let disciplines = collect("queues", self.handle.qdisc().get().execute()).await?;
        let filters = |it: &TcAttribute| matches!(it, TcAttribute::Kind(kind) if kind == "clsact" || kind == "ingress");
        let filtered = disciplines
            .into_iter()
            .filter(|it| it.attributes.iter().any(filters));
        Ok(filtered.map(|it| it.header.index as u32).collect())
    }

    /// The networks by whose addresses, as the source, routing rules choose the way.
    ///
    /// # Errors
    /// Where the kernel does not answer.
    pub async fn ruled_sources(&self) -> Result<Vec<IpNet>> {
        let rules = self.rules().await?;
        let networks = rules.iter().filter_map(|rule| {
            let source = rule.attributes.iter().find_map(|it| match it {
                RuleAttribute::Source(source) => Some(*source),
                _ => None,
            });
            IpNet::new(source?, rule.header.src_len).ok()
        });
        Ok(networks.collect())
    }

    async fn rules(&self) -> Result<Vec<RuleMessage>> {
        let _turn = self.listing.lock().await;
        let mut rules = Vec::new();
        for version in [IpVersion::V4, IpVersion::V6] {
            let request = self.handle.rule().get(version);
            rules.extend(collect("routing rules", request.execute()).await?);
        }
        Ok(rules)
    }

    /// Which addresses have one way, by all routes and rules.
    async fn prefixes(&self) -> Result<Prefixes> {
        let mut prefixes = Prefixes::default();
        self.rules()
            .await?
            .iter()
            .for_each(|it| prefixes.add_rule(it));
        let _turn = self.listing.lock().await;
        for family in [AddressFamily::Inet, AddressFamily::Inet6] {
            let mut all = RouteMessage::default();
            all.header.address_family = family;
            let routes = collect("routes", self.handle.route().get(all).execute()).await?;
            routes.iter().for_each(|it| prefixes.add_route(it));
        }
        Ok(prefixes)
    }

    /// The way that the kernel would send a packet for this address, its routing
    /// rules included. Where there is none, the kind is [`RouteKind::Unreachable`].
    ///
    /// # Errors
    /// Where the kernel does not answer.
    pub async fn route_to(&self, destination: IpAddr) -> Result<Route> {
        let what = format!("the route to {destination}");
        let request = self.handle.route().get(Route::request(destination));
        match collect(&what, request.execute()).await {
            Ok(answers) => Ok(answers
                .into_iter()
                .next()
                .map_or(Route::UNREACHABLE, Route::from)),
            Err(NetError::Request {
                source: rtnetlink::Error::NetlinkError(error),
                ..
            }) if Route::is_refusal(Errno::from_raw(-error.raw_code())) => Ok(Route::UNREACHABLE),
            Err(error) => Err(error),
        }
    }

    /// Has the kernel resolve the link addresses of these neighbours, by interface index, and
    /// keep them so (`ip neighbour … managed`, Linux 5.16): XDP sends to those alone that are
    /// resolved. What was set by hand (`permanent`) stays as it is. Those that do not answer are
    /// asked again: the kernel itself would wait for five seconds each time. Those of whom
    /// `doubted` says so are asked whether they are still there, which the kernel itself would do
    /// after half a minute. Gives what was known of each before.
    ///
    /// # Errors
    /// Where the kernel does not answer, or refuses.
    pub async fn keep_neighbours(
        &self,
        wanted: BTreeSet<(u32, IpAddr)>,
        doubted: impl Fn(&(u32, IpAddr)) -> bool,
    ) -> Result<BTreeMap<(u32, IpAddr), Known>> {
        if wanted.is_empty() {
            return Ok(BTreeMap::new());
        }
        let entries = self.neighbours(|it| wanted.contains(&it.key)).await?;
        let well = entries
            .iter()
            .filter(|it| it.kept && it.known != Known::Silent);
        let well: BTreeSet<_> = well.map(|it| it.key).collect();
        let request = |&(interface, ip): &(u32, IpAddr)| {
            let request = self.handle.neighbours().add(interface, ip);
            (format!("to resolve neighbour {ip}"), request.replace())
        };
        let keep = |key: &(u32, IpAddr)| {
            let (what, request) = request(key);
            (what, neighbour::managed(request))
        };
        let answering = entries.iter().filter(|it| it.known == Known::Yes);
        let doubted = answering.filter(|it| it.kept && !it.probed && doubted(&it.key));
        let doubts = doubted.flat_map(|it| {
            let (what, probe) = request(&it.key);
            [(what, neighbour::doubted(probe)), keep(&it.key)]
        });
        let missing = wanted.difference(&well).map(keep);
        for (what, request) in doubts.chain(missing) {
            answered(&what, request.execute()).await?;
        }
        Ok(entries.iter().map(|it| (it.key, it.known)).collect())
    }

    /// Stations on these interfaces that the kernel has spoken to, with the interface's index and their
    /// link address; none by an address that is of one link alone.
    ///
    /// # Errors
    /// Where the kernel does not answer.
    pub async fn stations(&self, interfaces: &BTreeSet<u32>) -> Result<Vec<(u32, IpAddr, Mac)>> {
        let is_station = |it: &neighbour::Entry| {
            let (interface, ip) = it.key;
            let local = matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
            interfaces.contains(&interface) && it.known == Known::Yes && !local
        };
        let mut stations: Vec<_> = self
            .neighbours(is_station)
            .await?
            .into_iter()
            .filter_map(|it| Some((it.key.0, it.key.1, Mac(it.link?))))
            .filter(|(_, ip, mac)| mac.is_station() && !ip.is_multicast())
            .collect();
        stations.sort();
        Ok(stations)
    }

    /// What the kernel knows of some neighbours.
    async fn neighbours(
        &self,
        which: impl Fn(&neighbour::Entry) -> bool,
    ) -> Result<Vec<neighbour::Entry>> {
        let _turn = self.listing.lock().await;
        let known = collect("neighbours", self.handle.neighbours().get().execute()).await?;
        let entries = known.iter().filter_map(neighbour::entry);
        Ok(entries.filter(which).collect())
    }

    /// Tells the kernel that somebody sends to these link addresses by these interfaces, as XDP does
    /// by what the kernel said of a neighbour. By itself it would never ask again whether that is
    /// still right, and whoever has another link address since would not be found.
    ///
    /// # Errors
    /// Where the kernel does not answer, or refuses one of them; it is told of all others.
    pub async fn use_neighbours(
        &self,
        links: &BTreeSet<[u8; 6]>,
        interfaces: &BTreeSet<u32>,
    ) -> Result<()> {
        let is_used = |it: &neighbour::Entry| {
            let known = it.link.is_some_and(|link| links.contains(&link));
            known && it.stale && !it.kept && interfaces.contains(&it.key.0)
        };
        let mut outcome = Ok(());
        for entry in self.neighbours(is_used).await? {
            let (interface, ip) = entry.key;
            let request = self.handle.neighbours().add(interface, ip).replace();
            let what = format!("to ask for neighbour {ip}");
            match answered(&what, neighbour::used(request).execute()).await {
                // Nor would it answer about the others.
                Err(silent @ NetError::Silent { .. }) => return Err(silent),
                answer => outcome = outcome.and(answer),
            }
        }
        outcome
    }
}

async fn collect<T>(
    what: &str,
    answers: impl Stream<Item = Result<T, rtnetlink::Error>>,
) -> Result<Vec<T>> {
    answered(what, answers.try_collect()).await
}

async fn answered<T>(
    what: &str,
    answer: impl Future<Output = Result<T, rtnetlink::Error>>,
) -> Result<T> {
    let what = || what.to_owned();
    match timeout(PATIENCE, answer).await {
        Ok(answer) => answer.map_err(|source| NetError::Request {
            what: what(),
            source,
        }),
        Err(_elapsed) => Err(NetError::Silent { what: what() }),
    }
}
