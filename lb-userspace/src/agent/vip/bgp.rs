//! Which addresses routers are told: those that this node serves, whoever else does.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use ipnet::IpNet;
use kube_core::{Selector, SelectorExt};
use lb_model::{Desired, Labels, RouteAttributes, ServiceName};

use crate::bgp::{Orders, SessionStatus, Speaker};

/// Seconds that a session may take to begin.
const OUTAGE: u64 = 5;

/// A session that is down.
pub(crate) struct Outage {
    pub(crate) router: String,
    /// Cause and remedy.
    pub(crate) text: String,
    /// Whether one of its addresses is told to no other router.
    pub(crate) is_total: bool,
}

/// The routers that this node speaks to.
#[derive(Debug, Default)]
pub(crate) struct Routers {
    speaker: Speaker,
    /// Where this node is reached, of each family one on each interface, by its index.
    pub(crate) addresses: Vec<(u32, IpAddr)>,
    /// The same for each VRF of this node, by its name.
    pub(crate) vrfs: BTreeMap<String, Vec<(u32, IpAddr)>>,
    /// The addresses that routers are told, with the routers' names.
    pub(crate) told: BTreeMap<IpAddr, BTreeSet<String>>,
    /// The addresses whose connections may have come by this node.
    known: BTreeSet<IpAddr>,
}

impl Routers {
    /// Those of an agent that finds these addresses in force.
    pub(crate) fn new(known: BTreeSet<IpAddr>) -> Self {
        Self {
            known,
            ..Self::default()
        }
    }

    /// Takes note of the addresses that routers are to know of; gives those whose connections have come by
    /// other nodes alone.
    pub(crate) fn gain(&mut self, told: &BTreeSet<IpAddr>) -> BTreeSet<IpAddr> {
        let gained = told.difference(&self.known).copied().collect();
        self.known.extend(&gained);
        gained
    }

    /// Tells every router what it is to know, of the `allowed` addresses. A node that is
    /// `leaving` is to get no packets any more, unless routers keep its routes over a restart.
    pub(crate) fn tell(
        &mut self,
        desired: &Desired,
        node: &Labels,
        leaving: bool,
        allowed: &BTreeSet<IpAddr>,
    ) {
        let first = self.addresses.iter().find_map(|(_, it)| match it {
            IpAddr::V4(ip) => Some(*ip),
            IpAddr::V6(_) => None,
        });
        let mut told: BTreeMap<IpAddr, BTreeSet<String>> = BTreeMap::new();
        let spoken_to = desired.routers.iter();
        let spoken_to = spoken_to.filter(|(_, it)| any_of(&it.node_selectors, node));
        let wanted = spoken_to.filter_map(|(name, router)| {
            let (served, addresses) = routes(desired, node, name, |ip| allowed.contains(&ip));
            // A router forgets what it kept over a restart once a session has begun. And beside MetalLB one
            // that needs nothing of this node would be asked for a second session.
            let stays = || {
                let has_any = !routes(desired, node, name, |_| true).0.is_empty();
                self.speaker.speaks_to(name) && has_any
            };
            if served.is_empty() && !stays() {
                return None;
            }
            let routes = match leaving && !router.restarts_gracefully {
                true => BTreeMap::new(),
                false => {
                    for ip in addresses {
                        told.entry(ip).or_default().insert(name.clone());
                    }
                    served
                }
            };
            let addresses = match &router.vrf {
                None => Some(&self.addresses),
                Some(vrf) => self.vrfs.get(vrf),
            };
            let orders = Orders {
                routes,
                id: first,
                addresses: addresses.cloned(),
            };
            Some((name.clone(), (router.clone(), orders)))
        });
        let wanted = wanted.collect();
        self.speaker.follow(wanted);
        self.told = told;
    }

    /// How the sessions stand.
    pub(crate) fn status(&self) -> Vec<SessionStatus> {
        self.speaker.status()
    }

    /// The sessions that have been down for a while.
    pub(crate) fn outages(&self) -> impl Iterator<Item = Outage> {
        let mut down = self.status();
        down.retain(|it| !it.established && it.since >= OUTAGE);
        let names: BTreeSet<String> = down.iter().map(|it| it.name.clone()).collect();
        down.into_iter().map(move |it| {
            let mut told = self.told.values();
            let why = it.error.as_deref().unwrap_or("no answer");
            Outage {
                is_total: told.any(|to| to.contains(&it.name) && to.is_subset(&names)),
                text: format!(
                    "BGP with {} ({}) is down, so it sends no clients to this node: {why}; compare \
                     `naru bgp` with the router's configuration",
                    it.name, it.address
                ),
                router: it.name,
            }
        })
    }

    /// Ends all sessions.
    pub(crate) async fn stop(&mut self) {
        self.speaker.stop().await;
    }
}

/// What a router is told, and the addresses that this is about.
fn routes(
    desired: &Desired,
    node: &Labels,
    router: &String,
    serves: impl Fn(IpAddr) -> bool,
) -> (BTreeMap<IpNet, RouteAttributes>, BTreeSet<IpAddr>) {
    let mut routes: BTreeMap<IpNet, RouteAttributes> = BTreeMap::new();
    let mut addresses = BTreeSet::new();
    let nothing = Labels::new();
    let balancers = desired.balancers.values();
    let labels: BTreeMap<&ServiceName, &Labels> = balancers
        .flat_map(|it| it.ports.keys().map(|port| (port, &it.labels)))
        .collect();
    for (name, service) in desired.services.iter() {
        let labels = labels.get(name).copied().unwrap_or(&nothing);
        let frontends = service.frontends.iter().map(|it| it.addr.ip());
        for ip in frontends.filter(|ip| serves(*ip)) {
            let about = desired.routes_of(ip).filter(|it| {
                any_of(&it.node_selectors, node)
                    && any_of(&it.service_selectors, labels)
                    && (it.routers.is_empty() || it.routers.contains(router))
            });
            for advertisement in about {
                let length = advertisement.lengths[usize::from(ip.is_ipv6())];
                let Ok(net) = IpNet::new(ip, length) else {
                    continue;
                };
                addresses.insert(ip);
                let all = routes.entry(net.trunc()).or_default();
                let more = &advertisement.attributes;
                all.local_pref = all.local_pref.max(more.local_pref);
                all.prepends = all.prepends.max(more.prepends);
                all.communities.extend(&more.communities);
            }
        }
    }
    (routes, addresses)
}

/// Whether some selector selects it; without any, all are selected.
fn any_of(selectors: &[Selector], labels: &Labels) -> bool {
    selectors.is_empty() || selectors.iter().any(|it| it.matches(labels))
}
