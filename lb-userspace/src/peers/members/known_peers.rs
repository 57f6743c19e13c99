//! The nodes that are known or expected to run an agent, whether or not they are members now.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    time::Instant,
};

use lb_model::timers::DAEMONSET_ROLLOUT_PERIOD;

use super::GossipState;
use crate::state::{source::ConfigSourceState, state_writer::StateStore};

impl GossipState {
    /// Sets the addresses that gossip contacts: the nodes that the configuration lists, the
    /// previously known peers and the explicit seeds.
    pub(crate) fn update_seeds(&self, source_state: &ConfigSourceState) {
        let (Some(membership), Some(options)) = (&self.membership, &self.options) else {
            return;
        };
        let other_nodes = source_state
            .nodes()
            .filter(|(name, _)| !self.is_this_node(name));
        let from_source = other_nodes
            .flat_map(|(_, node)| &node.addresses)
            .map(|&ip| SocketAddr::new(ip, options.port));
        let known_and_configured = self
            .known_peers
            .values()
            .chain(&options.seed_addresses)
            .copied();
        let seeds = from_source.chain(known_and_configured).collect();
        membership.update_setting(|settings| &mut settings.seeds, seeds);
        membership.update_setting(
            |settings| &mut settings.known_peers,
            self.known_peers.clone(),
        );
    }

    /// Maps the IP addresses of the other nodes, as known from the configuration or from gossip, to
    /// node names.
    pub(crate) fn other_nodes_by_address(
        &self,
        source_state: &ConfigSourceState,
    ) -> BTreeMap<IpAddr, String> {
        let from_source = source_state.nodes();
        let from_source =
            from_source.flat_map(|(name, node)| node.addresses.iter().map(move |ip| (*ip, name)));
        let from_gossip = self
            .known_peers
            .iter()
            .map(|(name, address)| (address.ip(), name));
        let others = from_source
            .chain(from_gossip)
            .filter(|(_, name)| !self.is_this_node(name));
        let others = others.map(|(ip, name)| (ip, name.clone()));
        let unnamed = self
            .list_seeds_never_heard_from()
            .map(|ip| (ip, ip.to_string()));
        unnamed.chain(others).collect()
    }

    /// Returns the `--join` addresses from which no agent has been heard: those that belong neither to
    /// a known peer nor to this host.
    fn list_seeds_never_heard_from(&self) -> impl Iterator<Item = IpAddr> {
        let seeds = self
            .options
            .iter()
            .flat_map(|options| &options.seed_addresses);
        seeds.map(SocketAddr::ip).filter(|ip| {
            let mut members = self.membership_view.members.values();
            !self.other_heard_addresses.contains(ip)
                && self.gossip_address_at_start != Some(*ip)
                && !self.known_peers.values().any(|address| address.ip() == *ip)
                && !members.any(|member| {
                    member.address.ip() == *ip || member.state.host_addresses.contains(ip)
                })
        })
    }

    /// Returns the names or addresses of the nodes that should take part in gossip, but from which no
    /// message has ever arrived. A node that is only listed in the configuration need not run an agent,
    /// so it is included only while this node has no peer at all.
    pub(crate) fn list_nodes_never_heard_from<'a>(
        &'a self,
        source_state: &'a ConfigSourceState,
    ) -> impl Iterator<Item = String> {
        let view = &self.membership_view;
        let configured = source_state.nodes().filter(|(name, _)| {
            view.is_isolated() && !self.is_this_node(name) && !self.known_peers.contains_key(*name)
        });
        let configured: Vec<_> = configured.collect();
        let names: Vec<String> = configured.iter().map(|(name, _)| (*name).clone()).collect();
        let seeds = self.list_seeds_never_heard_from().filter(move |ip| {
            view.converged
                && !configured
                    .iter()
                    .any(|(_, node)| node.addresses.contains(ip))
        });
        names.into_iter().chain(seeds.map(|ip| ip.to_string()))
    }

    /// Returns whether a Kubernetes node may have an agent that has not yet started and gossiped
    /// its MAC addresses. True only during the rollout period after this agent's start.
    pub(crate) fn may_have_agents_still_starting(&self, source_state: &ConfigSourceState) -> bool {
        let has_macs = |name: &String| {
            let member = self.membership_view.members.get(name);
            self.is_this_node(name)
                || member.is_some_and(|member| !member.state.interface_macs.is_empty())
        };
        self.kubernetes_assigns_addresses
            && self.agent_started_at.elapsed() < DAEMONSET_ROLLOUT_PERIOD
            && !source_state.nodes().all(|(name, _)| has_macs(name))
    }

    /// Returns whether `node` has been seen in gossip, and is therefore known to run Naru. A
    /// standalone node assumes that every node does.
    pub(crate) fn is_known_peer(&self, node: &str) -> bool {
        self.is_standalone() || self.known_peers.contains_key(node)
    }

    /// Returns the known peers that are not live members.
    pub(crate) fn list_peers_without_agent(&self) -> impl Iterator<Item = &String> {
        let peers = self.known_peers.keys();
        peers.filter(|name| !self.membership_view.members.contains_key(*name))
    }

    /// Returns the known peers whose agents have shut down.
    pub(crate) fn list_stopped_peers(&self) -> impl Iterator<Item = &String> {
        let view = &self.membership_view;
        self.list_peers_without_agent()
            .filter(|name| view.converged && !view.failed_members.contains(*name))
    }

    /// Records the addresses and features of the current gossip members, and drops peers that are
    /// neither members nor in the configuration. A restarted agent uses these records to find its
    /// peers despite an invalid configuration, and to forward to them by DSR immediately.
    pub(crate) fn update_known_peers(&mut self, source_state: &ConfigSourceState) {
        let options = self.options.iter();
        let seeds = options.flat_map(|options| &options.seed_addresses);
        let heard_seeds = seeds.map(SocketAddr::ip).filter(|ip| {
            let mut members = self.membership_view.members.values();
            members.any(|member| {
                member.address.ip() != *ip && member.state.host_addresses.contains(ip)
            })
        });
        self.other_heard_addresses.extend(heard_seeds);
        let others = self.other_members();
        let addresses: Vec<_> = others
            .map(|(name, member)| (name.clone(), member.address))
            .collect();
        for (name, address) in addresses {
            let is_renamed = |known: &String, at: &mut SocketAddr| *at == address && *known != name;
            for (former, _) in self.known_peers.extract_if(.., is_renamed) {
                tracing::warn!("node {former} at {} is now called {name}", address.ip());
            }
            let former = self.known_peers.insert(name, address);
            self.other_heard_addresses.extend(
                former
                    .filter(|former| *former != address)
                    .map(|former| former.ip()),
            );
        }
        let features: Vec<_> = self
            .other_members()
            .map(|(name, peer)| (name.clone(), peer.state.forwarding_features.clone()))
            .collect();
        self.peer_features.extend(features);
        if let Some(desired_with_network_facts) = source_state
            .desired_with_network_facts
            .as_ref()
            .filter(|desired| !desired.nodes.is_empty())
        {
            let members = &self.membership_view.members;
            let still_exists = |name: &String, ip: IpAddr| {
                // A file need not list every node. One whose agent is restarting still forwards.
                let view = &self.membership_view;
                let is_up = view.absent_member_states.contains_key(name)
                    && !view.down_since_by_node.contains_key(name);
                // A file may also list it under a wrong name.
                let mut listed = desired_with_network_facts.nodes.values();
                desired_with_network_facts.nodes.contains_key(name)
                    || members.contains_key(name)
                    || !self.kubernetes_assigns_addresses
                        && (is_up || listed.any(|node| node.addresses.contains(&ip)))
            };
            self.known_peers
                .retain(|name, address| still_exists(name, address.ip()));
        }
        self.peer_features
            .retain(|name, _| self.known_peers.contains_key(name));
        let stopped = self.list_stopped_peers().map(|name| {
            let since = self.stopped_since.get(name).copied();
            (name.clone(), since.unwrap_or_else(Instant::now))
        });
        self.stopped_since = stopped.collect();
        self.update_seeds(source_state);
    }

    /// Returns whether the cluster has no Node `name` any more. Gossip remembers such a node for minutes.
    pub(crate) fn is_node_deleted(&self, name: &str, source_state: &ConfigSourceState) -> bool {
        let desired = source_state.desired_with_network_facts.as_ref();
        self.kubernetes_assigns_addresses
            && desired.is_some_and(|desired| {
                !desired.nodes.is_empty() && !desired.nodes.contains_key(name)
            })
    }

    /// Returns whether the known peer `name` should run an agent, because the source or `--join` names it.
    pub(super) fn is_agent_expected(&self, name: &str, source_state: &ConfigSourceState) -> bool {
        let ip = self.known_peers.get(name).map(SocketAddr::ip);
        let is_listed = source_state.nodes().any(|(listed, node)| {
            listed == name || ip.is_some_and(|ip| node.addresses.contains(&ip))
        });
        let mut seeds = self
            .options
            .iter()
            .flat_map(|options| &options.seed_addresses);
        match self.kubernetes_assigns_addresses {
            // A DaemonSet need not select every Node, so an agent's restart must be able to end this.
            true => is_listed && self.membership_view.absent_member_states.contains_key(name),
            false => is_listed || seeds.any(|seed| Some(seed.ip()) == ip),
        }
    }

    /// Returns whether the peer `node` has published its features, to this agent or to an earlier one.
    pub(crate) fn has_heard_peer(&self, node: &str) -> bool {
        self.peer_features.contains_key(node)
    }

    /// Applies the drains that the members know and this node does not. Returns whether there were any.
    pub(crate) fn merge_gossiped_drains(&self, store: &mut StateStore) -> bool {
        let saved = store.state();
        let (mut drains, mut drained) =
            (saved.group_drains.clone(), saved.drained_backends.clone());
        for (_, member) in self.other_members() {
            drains.merge(&member.state.drains, &mut drained);
        }
        let has_changed = drains != saved.group_drains || drained != saved.drained_backends;
        if has_changed {
            for target in drained.symmetric_difference(&saved.drained_backends) {
                let prefix = if drained.contains(target) { "" } else { "un" };
                tracing::info!("{prefix}drained on another node: {target}");
            }
            store.edit_and_save(|state| {
                (state.group_drains, state.drained_backends) = (drains, drained);
            });
        }
        has_changed
    }

    /// Returns the first peer, in name order, that is known to run without `--default-mode dsr`.
    pub(crate) fn find_peer_without_default_dsr(&self) -> Option<&String> {
        let mut peers = self.peer_features.iter();
        peers.find_map(|(name, features)| (!features.has_default_dsr()).then_some(name))
    }

    /// Saves the known peers and their features. Returns whether a peer is new or has changed its
    /// features, which affects how packets are forwarded to it.
    pub(crate) fn save_known_peers(&self, store: &mut StateStore) -> bool {
        let saved = store.state();
        let affects_forwarding = self.peer_features != saved.peer_features
            || !self
                .known_peers
                .keys()
                .all(|name| saved.known_peers.contains_key(name));
        if affects_forwarding || self.known_peers != saved.known_peers {
            store.edit_and_save(|state| {
                state.known_peers.clone_from(&self.known_peers);
                state.peer_features.clone_from(&self.peer_features);
            });
        }
        affects_forwarding
    }
}
