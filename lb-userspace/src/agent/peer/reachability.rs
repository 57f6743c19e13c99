//! The nodes that packets can be handed over to, as frames or inside other packets.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::{Duration, Instant},
};

use lb_common::Mode;
use lb_model::{Desired, Endpoint, Service, Surroundings};
use lb_node::{
    datapath::Datapath,
    net::{Known, NetError, Network, RouteKind},
};

use super::members::Cluster;
use crate::{
    agent::host::netlink_cache::{Kept, Survey},
    membership::Feature,
};

/// Who has not answered ARP or neighbour discovery for so long does not: as many questions as
/// the kernel asks before it gives up.
const SILENT: Duration = Duration::from_secs(3);

/// Between looks at which neighbours are sent to: the kernel takes an entry for stale after half a
/// minute or so.
const USED: Duration = Duration::from_secs(10);

/// The nodes on a LAN that this one is attached to, and that run Naru.
#[derive(Default)]
pub(crate) struct Peers {
    /// By node name, those that need no router in between.
    there: BTreeMap<String, Peer>,
    /// See [`Surroundings::without_bgp_dsr`].
    without_bgp_dsr: BTreeSet<String>,
    /// See [`Surroundings::tunnels`].
    pub(crate) tunnels: BTreeMap<String, BTreeMap<IpAddr, IpAddr>>,
    /// Those whose link addresses are being asked for, and since when.
    unanswered: BTreeMap<String, Instant>,
    /// When the kernel was told last who is sent to.
    used: Option<Instant>,
    /// Why it could not be.
    pub(crate) failure: Option<String>,
}

#[derive(Clone, Copy, Debug)]
struct Peer {
    addr: IpAddr,
    /// Index of the interface that leads to it.
    interface: u32,
}

impl Peers {
    /// The addresses of those that need no router in between, by node name.
    pub(crate) fn addresses(&self) -> impl Iterator<Item = (&String, IpAddr)> {
        self.there.iter().map(|(name, it)| (name, it.addr))
    }

    /// Writes into `surroundings` how each peer is reached, and which features it lacks.
    pub(crate) fn describe(&self, surroundings: &mut Surroundings) {
        let peers = self.addresses().map(|(name, addr)| (name.clone(), addr));
        surroundings.peers = peers.collect();
        surroundings.tunnels.clone_from(&self.tunnels);
        surroundings
            .without_bgp_dsr
            .clone_from(&self.without_bgp_dsr);
    }

    /// Returns the mode that `service` asks for towards an endpoint on another node, given that
    /// node's features.
    pub(crate) fn remote_mode(&self, service: &Service, endpoint: &Endpoint) -> Mode {
        let lacks_feature = |node| self.without_bgp_dsr.contains(node);
        match !service.chosen.mode && endpoint.node.as_ref().is_some_and(lacks_feature) {
            true => Mode::Nat,
            false => service.elsewhere,
        }
    }

    /// Whether packets to some node travel inside others.
    pub(crate) fn has_far(&self) -> bool {
        self.tunnels.keys().any(|it| !self.there.contains_key(it))
    }

    /// Where a node takes connections of an address back that began there.
    pub(crate) fn address_for(&self, node: &str, vip: IpAddr) -> Option<IpAddr> {
        let near = self.there.get(node).map(|it| it.addr);
        let far = || {
            let mut addresses = self.tunnels.get(node)?.keys();
            addresses.find(|it| it.is_ipv4() == vip.is_ipv4())
        };
        near.or_else(|| far().copied())
    }

    /// Finds those that packets may be handed over to: nodes that run Naru. Others would not know what to
    /// do with them.
    pub(crate) async fn find(
        &mut self,
        wanted: Option<&Desired>,
        cluster: &Cluster,
        (attached, own): (&BTreeSet<u32>, &BTreeSet<IpAddr>),
        survey: &mut Survey,
        network: &Network,
    ) -> Result<(), NetError> {
        let mut there = BTreeMap::new();
        let mut tunnels = BTreeMap::new();
        let mut without_bgp_dsr = BTreeSet::new();
        let known = wanted.into_iter().flat_map(|it| &it.nodes);
        let known = known.filter(|(name, _)| cluster.is_me(name));
        let known = known.flat_map(|(_, node)| &node.addresses);
        let known: Vec<IpAddr> = known.filter(|it| own.contains(it)).copied().collect();
        let wanted = wanted.filter(|it| {
            let mut services = it.services.values();
            !cluster.is_alone() || services.any(|service| service.elsewhere == Mode::Dsr)
        });
        let others = wanted.into_iter().flat_map(|it| &it.nodes);
        let others = others.filter(|(name, _)| !cluster.is_me(name) && cluster.has_met(name));
        for (name, node) in others {
            // Without gossip nothing is announced, and the operator keeps the versions equal.
            if !cluster.is_alone() && !cluster.supports(name, Feature::BgpDsr) {
                without_bgp_dsr.insert(name.clone());
            }
            if cluster.supports(name, Feature::Gue) {
                let mine = |peer: &IpAddr| known.iter().find(|it| it.is_ipv4() == peer.is_ipv4());
                let ways = node.addresses.iter();
                let ways = ways.filter_map(|peer| Some((*peer, *mine(peer)?)));
                tunnels.insert(name.clone(), ways.collect());
            }
            for &addr in &node.addresses {
                let route = survey.nodes.to(network, addr).await?;
                let on_link = route.kind == RouteKind::Unicast && route.gateway.is_none();
                let by = route.egress.filter(|egress| attached.contains(egress));
                if let (true, Some(interface)) = (on_link, by) {
                    there.insert(name.clone(), Peer { addr, interface });
                    break;
                }
            }
        }
        (self.there, self.tunnels) = (there, tunnels);
        self.without_bgp_dsr = without_bgp_dsr;
        Ok(())
    }

    /// Has the kernel ask, now and then, whether those are still there to whom programs send by
    /// themselves.
    pub(crate) async fn use_next_hops(
        &mut self,
        datapath: &Datapath,
        interfaces: &BTreeSet<u32>,
        network: &Network,
    ) {
        if self.used.is_some_and(|at| at.elapsed() < USED) {
            return;
        }
        self.used = Some(Instant::now());
        let links = datapath.next_hops();
        let told = network.use_neighbours(&links, interfaces).await;
        let failure = told.err().map(|error| {
            format!("{error}; nodes whose hardware address changes may not be found again")
        });
        if let Some(failure) = failure
            .as_ref()
            .filter(|it| self.failure.as_ref() != Some(it))
        {
            tracing::warn!("{failure}; trying again");
        }
        self.failure = failure;
    }

    fn to_keep(&self, cluster: &Cluster) -> Kept {
        let view = &cluster.view;
        let there = self.there.iter();
        let there = there.filter(|(name, _)| !view.lost.contains(*name));
        let there: BTreeMap<_, _> = there
            .map(|(name, it)| (name.clone(), (it.interface, it.addr)))
            .collect();
        let gone = there
            .iter()
            .filter(|(name, _)| cluster.met.contains_key(*name))
            .filter(|(name, _)| !view.members.contains_key(*name))
            .map(|(_, key)| *key);
        Kept {
            gone: gone.collect(),
            there,
        }
    }

    /// Whether the kernel has to be told of others than those that it keeps.
    pub(crate) fn are_others_than(&self, kept: Option<&Kept>, cluster: &Cluster) -> bool {
        kept != Some(&self.to_keep(cluster))
    }

    /// Sees to it that the kernel goes on knowing the link addresses of those that are not lost.
    /// True where some peer has fallen silent, or speaks again.
    ///
    /// # Errors
    /// Where the kernel does not answer; it is to be asked again.
    pub(crate) async fn keep(
        &mut self,
        cluster: &mut Cluster,
        survey: &mut Survey,
        network: &Network,
    ) -> Result<bool, NetError> {
        let kept = self.to_keep(cluster);
        let Kept { there, gone } = &kept;
        let wanted = there.values().copied().collect();
        let doubted = |key: &(u32, IpAddr)| gone.contains(key);
        survey.kept = None;
        let known = network.keep_neighbours(wanted, doubted).await?;
        survey.kept = Some(kept.clone());
        let (now, members) = (Instant::now(), &cluster.view.members);
        let away = there
            .iter()
            .filter(|(name, _)| !members.contains_key(*name));
        let unanswered = away.filter(|(_, key)| known.get(key) != Some(&Known::Yes));
        self.unanswered = unanswered
            .map(|(name, _)| (name, self.unanswered.get(name).copied().unwrap_or(now)))
            .map(|(name, since)| (name.clone(), since))
            .collect();
        let silent = self.unanswered.iter();
        let silent = silent.filter(|(_, since)| now - **since >= SILENT);
        Ok(cluster.fall_silent(silent.map(|(name, _)| name.clone()).collect()))
    }
}
