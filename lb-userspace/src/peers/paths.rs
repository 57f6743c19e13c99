//! Probes whether packets that are forwarded by direct server return (DSR) reach each peer, so that DSR
//! is used only towards peers that answer.
//!
//! The packets for a VIP's previous owner take the same path in every mode. Without DSR, a path is
//! therefore probed after it has changed, until the result is known, and then no more.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::IpAddr,
};

use lb_common::{hook_probe::HookProbeToken, peer_probe::DUMMY_SOURCES};
use lb_datapath::{Datapath, PeerProbeReply};
use lb_linux::{
    net::{Link, list_resolved_neighbours},
    peer_probe::{PeerProbeSender, send_routed_probe},
};
use lb_model::Mac;

use crate::state::{persist::PersistedState, state_writer::StateStore};

/// Number of peers that are probed in one tick. Those with missed replies come first.
const PROBES_PER_TICK: usize = 32;
/// Number of DSR probes that every on-link peer must leave unanswered before this node concludes that
/// the switch filters source MAC addresses. It then forwards packets with its own MAC address as the
/// source.
const MISSES_BEFORE_USING_OWN_MAC: u8 = 2;
/// Number of consecutive unanswered DSR probes after which a peer's endpoints are reached by NAT
/// instead. It leaves enough time for gossip to report first that the peer has failed, or has been
/// downgraded to a release that does not answer probes.
const MISSES_BEFORE_NAT_FALLBACK: u8 = 4;
/// Number of consecutive replies without their trailer after which a bridge with `br_netfilter` counts as
/// being on the path. A peer's own bridge removes it while the peer's agent attaches to the ports.
const TRIMMED_REPLIES_BEFORE_ENCAPSULATION: u8 = 2;
/// Number of consecutive intact replies after which that bridge counts as gone. The tunnel also works
/// without it, and container engines turn `br_netfilter` on and off.
const INTACT_REPLIES_BEFORE_PLAIN_DSR: u8 = 30;
/// Number of answered probes after which a peer also gets one from a dummy address, while a service uses DSR.
const PROBES_PER_DUMMY_PROBE: u8 = 5;
/// Number of those that must be lost in a row for the switch to count as filtering source addresses.
const DUMMY_MISSES_BEFORE_ENCAPSULATION: u8 = 3;
/// Number of ticks without its agent for which a peer is probed even without DSR. UDP flows stay with a
/// previous owner for that long, unless `naru detach` has removed its programs.
const TICKS_OF_FORWARDING_WITHOUT_AGENT: u64 = 120;

/// The addresses and the interface with which the DSR path to a peer is probed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DsrPathToPeer {
    /// This node's address and the peer's.
    pub(crate) local_and_peer_address: (IpAddr, IpAddr),
    /// The interface on which the peer is a neighbour. `None` if it is behind a router.
    pub(crate) link: Option<Link>,
    /// Whether the peer's agent takes part in gossip.
    pub(crate) has_agent: bool,
}

/// Probes whether packets forwarded by DSR reach each peer, and keeps the results by node name.
#[derive(Default)]
pub(crate) struct DsrPathMonitor {
    peers: BTreeMap<String, ProbedPeer>,
    /// The names of the peers that packets forwarded by DSR do not reach. A peer stays in this set
    /// across outages and restarts, until it answers a probe.
    peers_unreachable_by_dsr: BTreeSet<String>,
    /// Whether the frames to on-link peers need GUE, because of `br_netfilter` or a source filter.
    needs_tunnel_on_link: bool,
    /// Whether the switch admits only this node's own source MAC address.
    needs_own_source_mac: bool,
    sender: PeerProbeSender,
    tick: u64,
}

#[derive(Default)]
struct ProbedPeer {
    path: Option<DsrPathToPeer>,
    path_changed_at_tick: u64,
    probes_since_path_changed: u8,
    /// The MAC address to which the last probe went.
    mac: Option<Mac>,
    pending_probe: Option<HookProbeToken>,
    probed_at_tick: u64,
    consecutive_lost_probe_count: u8,
    has_answered: bool,
    /// Whether the last reply has kept its trailer, and the number of consecutive replies that agree.
    trailer_streak: (bool, u8),
    pending_dummy_probe: Option<HookProbeToken>,
    probes_until_dummy_probe: u8,
    /// The number of consecutive probes from a dummy address that were lost although the path works.
    lost_dummy_probe_count: u8,
}

impl ProbedPeer {
    fn is_on_link(&self) -> bool {
        self.path.as_ref().is_some_and(|path| path.link.is_some())
    }

    fn find_proven_mac(&self) -> Option<Mac> {
        self.mac.filter(|_| self.consecutive_lost_probe_count == 0)
    }

    /// Returns whether further probes of the unchanged path would lead to no new conclusion.
    fn is_path_known(&self, tick: u64, needs_tunnel_on_link: bool) -> bool {
        let may_be_detached = self.path.as_ref().is_some_and(|path| !path.has_agent)
            && tick < self.path_changed_at_tick + TICKS_OF_FORWARDING_WITHOUT_AGENT;
        let (streak, needed) = match (self.consecutive_lost_probe_count, self.trailer_streak) {
            (0, (true, count)) if needs_tunnel_on_link => (count, INTACT_REPLIES_BEFORE_PLAIN_DSR),
            (0, (true, count)) => (count, 1),
            (0, (false, count)) => (count, TRIMMED_REPLIES_BEFORE_ENCAPSULATION),
            (misses, _) => (misses, MISSES_BEFORE_NAT_FALLBACK),
        };
        streak.min(self.probes_since_path_changed) >= needed && !may_be_detached
    }

    /// Records the fate of a probe from a dummy address. A loss is checked again at once.
    fn record_dummy_probe(&mut self, is_answered: bool) {
        self.lost_dummy_probe_count = match is_answered {
            true => 0,
            false => self
                .lost_dummy_probe_count
                .saturating_add((self.consecutive_lost_probe_count == 0).into()),
        };
        if !(1..DUMMY_MISSES_BEFORE_ENCAPSULATION).contains(&self.lost_dummy_probe_count) {
            self.probes_until_dummy_probe = PROBES_PER_DUMMY_PROBE;
        }
    }

    fn record_reply(&mut self, PeerProbeReply { has_trailer }: PeerProbeReply) {
        (self.consecutive_lost_probe_count, self.has_answered) = (0, true);
        self.probes_until_dummy_probe = self.probes_until_dummy_probe.saturating_sub(1);
        self.trailer_streak = match self.trailer_streak {
            (before, count) if before == has_trailer => (has_trailer, count.saturating_add(1)),
            _ => (has_trailer, 1),
        };
    }
}

impl DsrPathMonitor {
    /// Creates a monitor that begins with the results of the previous agent.
    pub(crate) fn new(saved: &PersistedState) -> Self {
        Self {
            peers_unreachable_by_dsr: saved.peers_without_dsr_path.clone(),
            needs_tunnel_on_link: saved.needs_tunnel_on_link,
            needs_own_source_mac: saved.needs_own_source_mac,
            ..Self::default()
        }
    }

    /// Saves the results for the next agent, and returns whether they have changed.
    pub(super) fn save_results(&self, store: &mut StateStore) -> bool {
        let saved = store.state();
        let has_changed = self.peers_unreachable_by_dsr != saved.peers_without_dsr_path
            || self.needs_tunnel_on_link != saved.needs_tunnel_on_link
            || self.needs_own_source_mac != saved.needs_own_source_mac;
        if has_changed {
            store.edit_and_save(|state| {
                state
                    .peers_without_dsr_path
                    .clone_from(&self.peers_unreachable_by_dsr);
                state.needs_tunnel_on_link = self.needs_tunnel_on_link;
                state.needs_own_source_mac = self.needs_own_source_mac;
            });
        }
        has_changed
    }

    pub(super) const fn needs_own_source_mac(&self) -> bool {
        self.needs_own_source_mac
    }

    /// Returns whether `peer` has answered a probe, or has had the time after which NAT replaces DSR.
    pub(super) fn has_result_for_peer(&self, peer: &str) -> bool {
        self.peers.get(peer).is_some_and(|peer| {
            peer.has_answered
                || self.tick > peer.path_changed_at_tick + u64::from(MISSES_BEFORE_NAT_FALLBACK)
        })
    }

    /// Forgets the failures of the peers that have left the group. No reply could ever clear them.
    pub(super) fn forget_failures_of_unknown_peers(&mut self, is_known: impl Fn(&str) -> bool) {
        self.peers_unreachable_by_dsr.retain(|name| is_known(name));
    }

    /// Collects the replies to the last probes, and sends the next. Call it on every tick.
    pub(crate) fn probe_paths(
        &mut self,
        paths: BTreeMap<String, DsrPathToPeer>,
        uses_dsr: bool,
        datapath: &mut Datapath,
    ) -> anyhow::Result<()> {
        self.tick += 1;
        for (name, peer) in &mut self.peers {
            match peer
                .pending_probe
                .take()
                .map(|token| datapath.finish_peer_probe(token))
                .transpose()?
            {
                Some(Some(reply)) => peer.record_reply(reply),
                Some(None) => {
                    peer.consecutive_lost_probe_count =
                        peer.consecutive_lost_probe_count.saturating_add(1);
                }
                None => {}
            }
            if let Some(token) = peer.pending_dummy_probe.take() {
                peer.record_dummy_probe(datapath.finish_peer_probe(token)?.is_some());
            }
            match peer.consecutive_lost_probe_count >= MISSES_BEFORE_NAT_FALLBACK {
                true => self.peers_unreachable_by_dsr.insert(name.clone()),
                false => self.peers_unreachable_by_dsr.remove(name),
            };
        }
        // A peer without a path is down. Its misses prove nothing.
        self.peers.retain(|name, _| paths.contains_key(name));
        for (name, path) in &paths {
            let peer = self.peers.entry(name.clone()).or_default();
            if peer.path.as_ref() != Some(path) {
                peer.path = Some(path.clone());
                (peer.path_changed_at_tick, peer.probes_since_path_changed) = (self.tick, 0);
            }
            if self.peers_unreachable_by_dsr.contains(name) {
                peer.consecutive_lost_probe_count = MISSES_BEFORE_NAT_FALLBACK;
            }
        }
        let mut on_link = self
            .peers
            .values()
            .filter(|peer| peer.is_on_link())
            .peekable();
        let is_filtered = on_link.peek().is_some()
            && on_link.all(|peer| peer.consecutive_lost_probe_count >= MISSES_BEFORE_USING_OWN_MAC);
        // A previous owner that is down for a moment must not end what the filter has made necessary.
        if self
            .peers
            .values()
            .any(|peer| peer.is_on_link() && peer.find_proven_mac().is_some())
            || is_filtered
        {
            self.needs_own_source_mac = is_filtered;
        }
        self.decide_on_tunnel();
        self.send_probes(&paths, uses_dsr, datapath)
    }

    /// Concludes from the replies of the on-link peers whether this node's own frames cross a bridge with
    /// `br_netfilter`. If only some replies are trimmed, such a bridge is in front of those peers, and sees
    /// a packet only once. The tunnel also passes a switch that admits only the node's own source addresses.
    fn decide_on_tunnel(&mut self) {
        let peers = self.peers.values();
        let answering = peers.filter(|peer| peer.is_on_link() && peer.has_answered);
        let streaks: Vec<_> = answering.map(|peer| peer.trailer_streak).collect();
        let used_tunnel = self.needs_tunnel_on_link;
        let is_filtered = self
            .peers
            .values()
            .any(|peer| peer.lost_dummy_probe_count >= DUMMY_MISSES_BEFORE_ENCAPSULATION);
        self.needs_tunnel_on_link = is_filtered
            || match used_tunnel {
                true => !(streaks.iter())
                    .any(|streak| matches!(streak, (true, INTACT_REPLIES_BEFORE_PLAIN_DSR..))),
                false => {
                    !streaks.is_empty()
                        && (streaks.iter()).all(|streak| {
                            matches!(streak, (false, TRIMMED_REPLIES_BEFORE_ENCAPSULATION..))
                        })
                }
            };
        match (used_tunnel, self.needs_tunnel_on_link) {
            (false, true) if is_filtered => tracing::info!(
                "the switch drops frames with other source addresses, so dsr uses the GUE tunnel"
            ),
            (false, true) => tracing::info!(
                "frames to the other nodes cross a bridge with br_netfilter, so dsr uses the GUE tunnel"
            ),
            (true, false) => tracing::info!("dsr no longer needs the GUE tunnel on this link"),
            _ => {}
        }
    }

    /// Returns whether the frames to on-link peers need GUE, because of `br_netfilter` or a source filter.
    pub(crate) const fn needs_tunnel_on_link(&self) -> bool {
        self.needs_tunnel_on_link
    }

    fn send_probes(
        &mut self,
        paths: &BTreeMap<String, DsrPathToPeer>,
        uses_dsr: bool,
        datapath: &mut Datapath,
    ) -> anyhow::Result<()> {
        // Both maps have the same keys.
        let mut due: Vec<_> = self.peers.values_mut().zip(paths.values()).collect();
        due.retain(|(peer, _)| {
            uses_dsr || !peer.is_path_known(self.tick, self.needs_tunnel_on_link)
        });
        due.sort_by_key(|(peer, _)| {
            (
                !(1..MISSES_BEFORE_NAT_FALLBACK).contains(&peer.consecutive_lost_probe_count),
                peer.probed_at_tick,
            )
        });
        due.truncate(PROBES_PER_TICK);
        let unresolved = due
            .iter()
            .filter(|(peer, _)| peer.find_proven_mac().is_none());
        let interfaces: BTreeSet<u32> = unresolved
            .filter_map(|(_, path)| Some(path.link.as_ref()?.index))
            .collect();
        let neighbours = match interfaces.is_empty() {
            true => Vec::new(),
            false => list_resolved_neighbours(&interfaces)?,
        };
        for (
            peer,
            DsrPathToPeer {
                local_and_peer_address: addresses,
                link,
                ..
            },
        ) in due
        {
            let neighbour = neighbours.iter().find(|(_, ip, _)| *ip == addresses.1);
            (peer.mac, peer.probed_at_tick) = (
                peer.find_proven_mac().or(neighbour.map(|(.., mac)| *mac)),
                self.tick,
            );
            let token = datapath.register_probe_packet_token()?;
            let sent = match (link, peer.mac) {
                (Some(link), Some(mac)) => self.sender.send_on_link(link, *addresses, mac, token),
                (Some(_), None) => Err(io::ErrorKind::HostUnreachable.into()),
                (None, _) => send_routed_probe(*addresses, token),
            };
            match sent {
                Ok(()) => {
                    peer.pending_probe = Some(token);
                    peer.probes_since_path_changed =
                        peer.probes_since_path_changed.saturating_add(1);
                }
                Err(error) => {
                    tracing::debug!("probing the path to {}: {error}", addresses.1);
                    datapath.finish_peer_probe(token)?;
                }
            }
            if let (Some(link), Some(mac)) = (link, peer.find_proven_mac())
                && uses_dsr
                && peer.has_answered
                && peer.probes_until_dummy_probe == 0
            {
                let (source, token) = (
                    DUMMY_SOURCES[usize::from(addresses.1.is_ipv6())],
                    datapath.register_probe_packet_token()?,
                );
                peer.pending_dummy_probe = Some(token);
                if let Err(error) =
                    self.sender
                        .send_on_link(link, (source, addresses.1), mac, token)
                {
                    tracing::debug!("probing the path to {} from {source}: {error}", addresses.1);
                }
            }
        }
        Ok(())
    }

    /// Returns the peers that once answered DSR probes but no longer do, as after `naru detach`. Leaves
    /// out the peers that have never answered, because a MAC address filter may be dropping their
    /// probes.
    pub(crate) fn list_peers_that_stopped_answering(&self) -> impl Iterator<Item = &String> {
        let peers = self.peers.iter();
        peers.filter_map(|(name, peer)| {
            (peer.has_answered && peer.consecutive_lost_probe_count >= MISSES_BEFORE_USING_OWN_MAC)
                .then_some(name)
        })
    }

    /// Returns the MAC address of a peer that is up, and a neighbour on the interface `index`.
    pub(crate) fn find_mac_of_peer(&self, name: &str, index: u32) -> Option<Mac> {
        let peer = self.peers.get(name)?;
        (peer.path.as_ref()?.link.as_ref()?.index == index).then_some(peer.mac?)
    }

    /// Returns the link, the address and the MAC address of a peer that answers this node's own address, but
    /// not a dummy one.
    pub(super) fn find_peer_behind_source_filter(&self) -> Option<(&Link, IpAddr, Mac)> {
        let mut filtered = self
            .peers
            .values()
            .filter(|peer| peer.lost_dummy_probe_count >= DUMMY_MISSES_BEFORE_ENCAPSULATION);
        filtered.find_map(|peer| {
            let path = peer.path.as_ref()?;
            Some((
                path.link.as_ref()?,
                path.local_and_peer_address.1,
                peer.find_proven_mac()?,
            ))
        })
    }

    /// Returns the peers that DSR does not reach.
    pub(crate) const fn failing_peers(&self) -> &BTreeSet<String> {
        &self.peers_unreachable_by_dsr
    }
}
