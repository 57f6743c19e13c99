//! Simulates nodes whose gossip is delayed, duplicated or lost, and that restart from outdated
//! state files. In the end all nodes must hold the same ledger, and no address may have moved
//! unnecessarily.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::IpAddr,
};

use lb_common::Family;
use lb_model::{AddressRequest, DesiredState, LoadBalancerName, TrafficPolicy};
use proptest::{prelude::*, test_runner::RngSeed};

use super::{
    AllocationLedger, AllocatorIdentity, GossipedAllocations, PeerAllocations,
    assign_pool_addresses,
    in_use::reason_services_cannot_share_ip,
    properties::{arb_address_request, arb_desired, check_no_address_conflicts},
    unmet::is_request_met,
};

const NODES: [&str; 3] = ["a", "b", "c"];
/// The maximum number of gossip rounds in which the nodes must converge.
const MAX_GOSSIP_ROUNDS: usize = 6;

/// An event in the simulation. The first field is the index of the affected node.
#[derive(Clone, Debug)]
enum Event {
    /// The node receives the second node's gossip, possibly again, and reconciles.
    ReceivesGossip(usize, usize),
    /// The node declares the second node dead, and reconciles.
    LosesPeer(usize, usize),
    /// The manifests change, and this node loads them before the other nodes do.
    EditsManifests(usize, Box<Manifests>),
    /// The node loads the latest manifests.
    ReloadsManifests(usize),
    /// The node restarts from an old state file. The second field is the file's age, counted in
    /// writes.
    Restarts(usize, usize),
}

/// A desired state with compact `Debug` output, to keep the reports of failing cases readable.
#[derive(Clone)]
struct Manifests(DesiredState);

impl fmt::Debug for Manifests {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (name, pool) in &self.0.pools {
            let ranges = pool.ranges.iter();
            let ranges: Vec<_> = ranges
                .map(|range| format!("{}-{}", range.first, range.last))
                .collect();
            write!(f, "pool {name} {}; ", ranges.join(","))?;
        }
        for (name, request) in self.0.address_requests.iter() {
            let (requested, key) = (&request.requested_addresses, &request.ip_sharing_key);
            let (ports, either) = (request.ports.values(), request.prefer_dual_stack);
            let ports: Vec<_> = ports.map(|ports| ports.first).collect();
            let (families, pool) = (&request.families, &request.requested_pool);
            write!(
                f,
                "{name} {ports:?} asks {requested:?} {pool:?} {families:?} either {either} key {key:?}; "
            )?;
        }
        Ok(())
    }
}

#[derive(Clone, Default)]
struct Node {
    manifests: DesiredState,
    ledger: AllocationLedger,
    state_files: Vec<AllocationLedger>,
    /// The latest gossip from each peer that this node considers alive.
    live_peers: BTreeMap<&'static str, GossipedAllocations>,
    own_gossip: GossipedAllocations,
    addresses: BTreeMap<LoadBalancerName, BTreeSet<IpAddr>>,
}

#[derive(Clone)]
struct Cluster {
    manifests: DesiredState,
    nodes: [Node; NODES.len()],
}

impl Node {
    /// Merges the peers' gossip and runs address allocation, as an agent does after every change.
    fn reconcile(&mut self, name: &str) {
        let members = self.live_peers.iter().map(|(name, gossip)| (*name, gossip));
        let (from_peers, errors) = PeerAllocations::new(members);
        assert!(errors.is_empty(), "{errors:?}");
        let mut merged = self.ledger.clone();
        merged.merge(from_peers.ledger());
        let first = self.live_peers.keys().next().filter(|peer| **peer < name);
        let allocator = match first {
            Some(first) => AllocatorIdentity::OtherNode(first),
            None => AllocatorIdentity::GossipLeader {
                configured_on_peers: from_peers.services_configured_on_peers(),
                has_quorum: 2 * (self.live_peers.len() + 1) > NODES.len(),
            },
        };
        let assignment = assign_pool_addresses(&self.manifests, &merged, allocator);
        if assignment.ledger != self.ledger {
            self.state_files.push(self.ledger.clone());
        }
        self.ledger = assignment.ledger;
        self.addresses = assignment.addresses;
        let is_configured =
            |name: &LoadBalancerName| self.manifests.address_requests.contains_key(name);
        self.own_gossip = GossipedAllocations::new(&self.ledger, is_configured);
    }
}

impl Cluster {
    fn new(manifests: DesiredState) -> Self {
        let node = Node {
            manifests: manifests.clone(),
            ..Node::default()
        };
        Self {
            manifests,
            nodes: std::array::from_fn(|_| node.clone()),
        }
    }

    fn apply(&mut self, event: Event) {
        let (Event::ReceivesGossip(node, _)
        | Event::LosesPeer(node, _)
        | Event::EditsManifests(node, _)
        | Event::ReloadsManifests(node)
        | Event::Restarts(node, _)) = event;
        match event {
            Event::ReceivesGossip(_, peer) | Event::LosesPeer(_, peer) if peer == node => {}
            Event::ReceivesGossip(_, peer) => {
                let gossip = self.nodes[peer].own_gossip.clone();
                self.nodes[node].live_peers.insert(NODES[peer], gossip);
            }
            Event::LosesPeer(_, peer) => {
                self.nodes[node].live_peers.remove(NODES[peer]);
            }
            Event::EditsManifests(_, manifests) => {
                self.manifests = manifests.0;
                self.nodes[node].manifests = self.manifests.clone();
            }
            Event::ReloadsManifests(_) => self.nodes[node].manifests = self.manifests.clone(),
            Event::Restarts(_, ago) => {
                let node = &mut self.nodes[node];
                let index = node.state_files.len().saturating_sub(ago);
                if let Some(old) = node.state_files.get(index) {
                    node.ledger = old.clone();
                }
                node.live_peers.clear();
            }
        }
        self.nodes[node].reconcile(NODES[node]);
    }

    fn converge_and_check(&mut self) -> Result<(), TestCaseError> {
        let all: Vec<_> = (0..NODES.len()).collect();
        self.gossip_until_converged(&all)?;
        self.check_nodes_agree()
    }

    /// Makes `nodes` load the latest manifests and exchange gossip with each other until they
    /// converge.
    fn gossip_until_converged(&mut self, nodes: &[usize]) -> Result<(), TestCaseError> {
        for &node in nodes {
            self.apply(Event::ReloadsManifests(node));
            let is_reachable = |peer: &str| nodes.iter().any(|index| NODES[*index] == peer);
            self.nodes[node]
                .live_peers
                .retain(|peer, _| is_reachable(peer));
        }
        for _ in 0..MAX_GOSSIP_ROUNDS {
            let all_gossip =
                |cluster: &Self| cluster.nodes.each_ref().map(|node| node.own_gossip.clone());
            let before = all_gossip(self);
            for &node in nodes {
                let peers = nodes.iter().filter(|index| **index != node);
                let received =
                    peers.map(|&index| (NODES[index], self.nodes[index].own_gossip.clone()));
                let received: Vec<_> = received.collect();
                self.nodes[node].live_peers.extend(received);
                self.nodes[node].reconcile(NODES[node]);
            }
            if all_gossip(self) == before {
                return Ok(());
            }
        }
        Err(TestCaseError::fail("gossip did not converge"))
    }

    fn check_nodes_agree(&self) -> Result<(), TestCaseError> {
        let [first, others @ ..] = &self.nodes;
        for peer in others {
            prop_assert_eq!(&peer.ledger, &first.ledger);
            prop_assert_eq!(&peer.addresses, &first.addresses);
        }
        let expected = assign_pool_addresses(
            &self.manifests,
            &first.ledger,
            AllocatorIdentity::Standalone,
        );
        prop_assert_eq!(&expected.addresses, &first.addresses);
        check_no_address_conflicts(&self.manifests, &expected)
    }
}

fn arb_node_index() -> std::ops::Range<usize> {
    0..NODES.len()
}

/// Generates an event that leaves the manifests unchanged: a gossip message, a lost peer or a
/// restart.
fn arb_disturbance() -> impl Strategy<Value = Event> {
    prop_oneof![
        4 => (arb_node_index(), arb_node_index()).prop_map(|(node, peer)| Event::ReceivesGossip(node, peer)),
        3 => (arb_node_index(), arb_node_index()).prop_map(|(node, peer)| Event::LosesPeer(node, peer)),
        2 => arb_node_index().prop_map(|node| Event::Restarts(node, 0)),
    ]
}

fn arb_event() -> impl Strategy<Value = Event> {
    prop_oneof![
        9 => arb_disturbance(),
        2 => (arb_node_index(), arb_desired()).prop_map(|(node, manifests)| Event::EditsManifests(node, Box::new(Manifests(manifests)))),
        2 => arb_node_index().prop_map(Event::ReloadsManifests),
        1 => (arb_node_index(), 1..6_usize).prop_map(|(node, ago)| Event::Restarts(node, ago)),
    ]
}

/// The edits of each field that a user can change. The new value comes from another request.
const FIELD_EDITS: [fn(&mut AddressRequest, AddressRequest); 9] = [
    |request, other| request.requested_addresses = other.requested_addresses,
    |request, other| request.requested_pool = other.requested_pool,
    |request, other| request.families = other.families,
    |request, _| request.prefer_dual_stack ^= true,
    |request, other| request.ip_sharing_key = other.ip_sharing_key,
    |request, other| {
        request.ports = request
            .ports
            .keys()
            .cloned()
            .zip(other.ports.into_values())
            .collect();
    },
    |request, _| request.external_policy = TrafficPolicy::Local,
    |request, _| request.pod_selector.push('x'),
    |request, _| {
        request
            .labels
            .extend([("tier".to_owned(), "web".to_owned())]);
    },
];

// Set PROPTEST_CASES=10000 to run more event sequences.
proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: RngSeed::Fixed(1),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn all_nodes_agree_on_service_addresses_after_any_sequence_of_cluster_events(
        manifests in arb_desired().prop_map(Manifests),
        events in prop::collection::vec(arb_event(), 0..24),
        disturbances in prop::collection::vec(arb_disturbance(), 0..12),
    ) {
        let mut cluster = Cluster::new(manifests.0);
        for event in events {
            cluster.apply(event);
        }
        cluster.converge_and_check()?;
        // After convergence, further disturbances must not move any address.
        let before = cluster.nodes[0].addresses.clone();
        for event in disturbances {
            cluster.apply(event);
        }
        cluster.converge_and_check()?;
        prop_assert_eq!(&cluster.nodes[0].addresses, &before);
    }

    #[test]
    fn an_edit_takes_no_address_that_it_cannot_replace(
        manifests in arb_desired().prop_map(Manifests),
        edits in prop::collection::vec((0..4_usize, 0..FIELD_EDITS.len(), arb_address_request(), arb_node_index()), 1..8),
    ) {
        let mut cluster = Cluster::new(manifests.0);
        cluster.converge_and_check()?;
        for (service, field, (_, values), node) in edits {
            let (before, mut edited) = (cluster.nodes[0].addresses.clone(), cluster.manifests.clone());
            let Some(name) = before.keys().nth(service) else { continue };
            FIELD_EDITS[field](edited.address_requests.get_mut(name).expect("the Service exists"), values);
            cluster.apply(Event::EditsManifests(node, Box::new(Manifests(edited))));
            cluster.converge_and_check()?;
            let (desired, after) = (&cluster.manifests, &cluster.nodes[0].addresses);
            for (name, held) in &before {
                let (request, now) = (&desired.address_requests[name], after.get(name).cloned().unwrap_or_default());
                let has_moved_on_request =
                    !is_request_met(desired, request, held) && !now.is_empty() && is_request_met(desired, request, &now);
                for ip in held.difference(&now) {
                    let has_dropped_family = !request.families.is_empty() && !request.families.contains(&Family::of(*ip));
                    let cannot_share = before.iter().any(|(other, addresses)| {
                        other != name
                            && addresses.contains(ip)
                            && reason_services_cannot_share_ip(request, &desired.address_requests[other]).is_some()
                    });
                    prop_assert!(has_moved_on_request || has_dropped_family || cannot_share, "{name} loses {ip}");
                }
            }
        }
    }

    #[test]
    fn rejoining_node_does_not_change_existing_allocations(
        manifests in arb_desired().prop_map(Manifests),
        before in prop::collection::vec(arb_event(), 0..8),
        edits in prop::collection::vec(arb_desired().prop_map(Manifests), 1..4),
        away in arb_node_index(),
    ) {
        let mut cluster = Cluster::new(manifests.0);
        for event in before {
            cluster.apply(event);
        }
        cluster.converge_and_check()?;
        let others: Vec<_> = (0..NODES.len()).filter(|index| *index != away).collect();
        for edit in edits {
            cluster.apply(Event::EditsManifests(others[0], Box::new(edit)));
            cluster.gossip_until_converged(&others)?;
        }
        let allocated = cluster.nodes[others[0]].addresses.clone();
        // The node starts in isolation, and allocates addresses before it receives any gossip.
        cluster.apply(Event::Restarts(away, 0));
        cluster.apply(Event::ReloadsManifests(away));
        cluster.converge_and_check()?;
        // Compare only the Services that had an address, because others may have got one since.
        for (name, addresses) in &allocated {
            prop_assert_eq!(cluster.nodes[away].addresses.get(name), Some(addresses), "{}", name);
        }
    }
}
