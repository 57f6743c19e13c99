//! Compares this node's services with those of its peers.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use lb_findings::{Finding, FindingId};
use lb_group::member::{ServiceDigest, ServiceDigests, digest_services};
use lb_model::{DesiredState, Frontend, PersistentMap, Service, ServiceName};

use super::members::GossipState;

/// The time for which the files of two nodes may differ without a finding, while a tool or a person
/// copies them.
const DIFFERENCE_GRACE_PERIOD: Duration = Duration::from_secs(8);

/// The services that this node and its peers have applied.
#[derive(Default)]
pub(crate) struct GroupServices {
    own_dsr_frontends: Arc<BTreeSet<Frontend>>,
    /// The services from which `own_digests` were computed.
    digested_services: Option<PersistentMap<ServiceName, Service>>,
    own_digests: Option<Arc<ServiceDigests>>,
    /// The frontends for which each peer accepts DSR. A node's programs keep forwarding while its agent
    /// is away, so an entry outlives the peer's membership.
    dsr_frontends_by_peer: BTreeMap<String, Arc<BTreeSet<Frontend>>>,
    /// The differences to the peers' files, by frontend and peer, each with its start.
    differences: BTreeMap<(Frontend, String), (Difference, Instant)>,
}

/// The way in which a peer's version of a service differs from this node's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Difference {
    Missing,
    Backends,
    Settings,
}

impl GroupServices {
    pub(crate) const fn own_dsr_frontends(&self) -> &Arc<BTreeSet<Frontend>> {
        &self.own_dsr_frontends
    }

    pub(crate) const fn own_digests(&self) -> Option<&Arc<ServiceDigests>> {
        self.own_digests.as_ref()
    }

    pub(super) const fn dsr_frontends_by_peer(&self) -> &BTreeMap<String, Arc<BTreeSet<Frontend>>> {
        &self.dsr_frontends_by_peer
    }

    pub(super) fn record_own_dsr_frontends(&mut self, frontends: BTreeSet<Frontend>) {
        if *self.own_dsr_frontends != frontends {
            self.own_dsr_frontends = Arc::new(frontends);
        }
    }

    pub(super) fn record_own_services(&mut self, desired: &DesiredState) {
        if self.digested_services.as_ref() != Some(&desired.services) {
            self.digested_services = Some(desired.services.clone());
            self.own_digests = digest_services(desired).map(Arc::new);
        }
    }

    /// Records the frontends for which the members accept DSR. Returns whether they have changed.
    pub(super) fn record_peer_dsr_frontends(&mut self, gossip: &GossipState) -> bool {
        let (previous, by_peer) = (
            self.dsr_frontends_by_peer.clone(),
            &mut self.dsr_frontends_by_peer,
        );
        by_peer.retain(|name, _| gossip.is_known_peer(name));
        for (name, member) in gossip.other_members() {
            // A new agent joins before it publishes anything, and its programs forward meanwhile.
            if member.state.vip_election_state.starting
                && member.state.dsr_frontends.is_empty()
                && by_peer.contains_key(name)
            {
                continue;
            }
            by_peer.insert(name.clone(), Arc::clone(&member.state.dsr_frontends));
        }
        self.dsr_frontends_by_peer != previous
    }

    /// Compares this node's files with those of the members. A frontend on a host's own address exists
    /// only there, and is no difference.
    pub(super) fn compare_files(&mut self, gossip: &GossipState, desired: &DesiredState) {
        let (previous, now) = (std::mem::take(&mut self.differences), Instant::now());
        let Some(own) = &self.own_digests else {
            return;
        };
        let floating: BTreeSet<_> = desired.floating_ips().collect();
        let is_on_a_host = |frontend: &Frontend| {
            let (ip, mut members) = (frontend.addr.ip(), gossip.membership_view.members.values());
            !floating.contains(&ip)
                && members.any(|member| member.state.host_addresses.contains(&ip))
        };
        for (name, member) in gossip.other_members() {
            let Some(theirs) =
                (member.state.service_digests.as_ref()).filter(|theirs| *theirs != own)
            else {
                continue;
            };
            for (frontend, digest) in own.iter() {
                if let Some(difference) = compare_digests(digest, theirs.get(frontend))
                    && !is_on_a_host(frontend)
                {
                    let key = (*frontend, name.clone());
                    let since = previous.get(&key).map_or(now, |(_, since)| *since);
                    self.differences.insert(key, (difference, since));
                }
            }
        }
    }

    /// Returns the frontends that a peer's files lack, each with that peer.
    pub(crate) fn list_frontends_missing_on_peers(
        &self,
    ) -> impl Iterator<Item = &(Frontend, String)> {
        let differences = self.differences.iter();
        differences.filter_map(|(key @ (frontend, peer), (difference, _))| {
            // The files are compared once a second, and the peer may have got the service since.
            let accepted = self.dsr_frontends_by_peer.get(peer);
            let is_accepted = accepted.is_some_and(|accepted| accepted.contains(frontend));
            (*difference == Difference::Missing && !is_accepted).then_some(key)
        })
    }

    /// Returns the frontends for which `peer` accepts DSR, and that share a port with `frontend`.
    pub(crate) fn list_overlapping_frontends(
        &self,
        frontend: &Frontend,
        peer: &str,
    ) -> Vec<Frontend> {
        let accepted = self.dsr_frontends_by_peer.get(peer).into_iter();
        let accepted = accepted.flat_map(|accepted| accepted.iter().copied());
        accepted.filter(|other| other.overlaps(frontend)).collect()
    }

    /// Returns a finding for each service that has differed from a peer's for a while.
    pub(super) fn list_findings(
        &self,
        gossip: &GossipState,
        desired: &DesiredState,
    ) -> Vec<Finding> {
        let mut findings = Vec::new();
        if self.differences.is_empty() {
            return findings;
        }
        for (name, service) in desired.services.iter() {
            for &frontend in service.load_balancer_and_external_ip_frontends() {
                let later = self.differences.range((frontend, String::new())..);
                let of_frontend = later.take_while(|((other, _), _)| *other == frontend);
                for ((_, peer), (difference, since)) in of_frontend {
                    if since.elapsed() >= DIFFERENCE_GRACE_PERIOD {
                        findings.push(report_difference(gossip, name, frontend, peer, *difference));
                    }
                }
            }
        }
        findings
    }
}

fn compare_digests(own: &ServiceDigest, theirs: Option<&ServiceDigest>) -> Option<Difference> {
    match theirs {
        None => Some(Difference::Missing),
        Some(theirs) if theirs.backends != own.backends => Some(Difference::Backends),
        Some(theirs) => (theirs != own).then_some(Difference::Settings),
    }
}

fn report_difference(
    gossip: &GossipState,
    name: &ServiceName,
    frontend: Frontend,
    peer: &str,
    difference: Difference,
) -> Finding {
    let ip = frontend.addr.ip();
    let member = gossip.membership_view.members.get(peer);
    let is_owner =
        member.is_some_and(|member| member.state.vip_election_state.announced_vips.contains(&ip));
    let label = name.label();
    let cause = match difference {
        Difference::Missing if is_owner => format!(
            "{label} is missing on node {peer}, which has the address {ip}, so clients cannot connect"
        ),
        Difference::Missing => format!("{label} is missing on node {peer} at the address {ip}"),
        Difference::Backends => format!("{label} has other backends or weights on node {peer}"),
        Difference::Settings => {
            format!("{label} has another algorithm, mode, affinity or source range on node {peer}")
        }
    };
    Finding::new(FindingId::ConfigsDiffer, name, cause)
        .demote_unless(is_owner && difference == Difference::Missing)
}
