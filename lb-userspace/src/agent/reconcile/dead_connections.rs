//! Ends the connections and UDP flows that depend on a node which can no longer serve them.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::{Duration, Instant},
};

use lb_common::{Addr, Protocol};
use lb_model::{EndpointCondition, Service};
use lb_node::{
    datapath::{DeadNode, FailedBackends, FailedBackendsByService, FlowReader},
    net,
};
use tokio::{task::spawn_blocking, time::sleep};

use crate::agent::{host::resets::provoke_tcp_segments_from_idle_clients, state::AgentState};

/// Time for which a VIP's previous owner must be down before the connections through it are reset.
const RESET_DELAY: Duration = Duration::from_secs(7);
/// Number of clients per tick that are sent a segment to provoke a challenge ACK while this node hears
/// no peer. An ACK shows that this node's LAN works.
const CLIENTS_PROBED_PER_TICK: usize = 8;
/// Time allowed for the last replicated flow entries to arrive from an address's previous owner after a
/// handover.
const REPLICATION_DELAY: Duration = Duration::from_secs(1);

impl AgentState {
    /// Resets the connections that depend on a node once it has been down for [`RESET_DELAY`]. Does so
    /// once per outage. Call it on every tick.
    ///
    /// If this node hears no peer, its own switch may have failed, so it resets nothing until packets
    /// from the LAN show that its link works. To get such packets, it provokes ACKs from a few clients
    /// of these connections.
    pub(super) fn reset_connections_via_dead_vip_owners(&mut self) {
        let down: BTreeMap<&String, Instant> = self.excluded_nodes.list_down_nodes().collect();
        self.down_nodes_with_connections_already_reset
            .retain(|name| down.contains_key(name));
        let may_this_node_be_isolated = self.excluded_nodes.may_this_node_be_isolated();
        if !may_this_node_be_isolated
            && down.len() > self.down_nodes_with_connections_already_reset.len()
        {
            self.move_udp_flows_off_backends_on_dead_nodes();
        }
        for (name, since) in down {
            if self
                .down_nodes_with_connections_already_reset
                .contains(name)
                || !may_this_node_be_isolated && since.elapsed() < RESET_DELAY
            {
                continue;
            }
            let (node, flows) = (
                self.collect_dead_node_addresses_and_vips(name),
                self.datapath.open_flow_reader(),
            );
            self.down_nodes_with_connections_already_reset
                .extend((!may_this_node_be_isolated).then(|| name.clone()));
            if node.vips.is_empty() {
                continue;
            }
            match may_this_node_be_isolated {
                true => drop(spawn_blocking(move || {
                    provoke_client_acks_to_test_lan(&flows, &node);
                })),
                false => drop(tokio::spawn(reset_connections(flows, node, name.clone()))),
            }
        }
    }

    /// Removes a service's UDP flows to a backend on a dead node if another service keeps that backend
    /// as its last one. Such a backend still counts as alive in the BPF maps, so the BPF program does
    /// not move its flows to another backend, as it does for all other dead backends.
    fn move_udp_flows_off_backends_on_dead_nodes(&self) {
        let (image, desired) = (&self.applied.bpf_map_contents, &self.applied.desired);
        let list_on_dead_nodes = |service: &Service, is_unhealthy: bool| {
            let endpoints = service.endpoints.iter().filter(|(_, endpoint)| {
                let node = endpoint.node.as_ref();
                node.is_some_and(|node| self.excluded_nodes.contains(node))
                    && (endpoint.condition == EndpointCondition::Unhealthy) == is_unhealthy
            });
            endpoints
                .map(|(address, _)| *address)
                .collect::<BTreeSet<_>>()
        };
        let services = image.service_names.iter().filter_map(|(index, name)| {
            let service = desired.services.get(name)?;
            (service.protocol() == Some(Protocol::Udp)).then_some((*index, service))
        });
        let services: Vec<_> = services.collect();
        let kept = services
            .iter()
            .flat_map(|(_, service)| list_on_dead_nodes(service, false));
        let kept: BTreeSet<_> = kept.collect();
        let failed = services.iter().filter_map(|(index, service)| {
            let failed = FailedBackends {
                addresses: &list_on_dead_nodes(service, true) & &kept,
                ..FailedBackends::default()
            };
            (!failed.addresses.is_empty()).then_some((*index, failed))
        });
        let failed: FailedBackendsByService = failed.collect();
        if !failed.is_empty() {
            let flows = self.datapath.open_flow_reader();
            spawn_blocking(move || flows.remove_udp_flows_to_failed_backends(&failed));
        }
    }

    /// Resets the connections that pass through the previous owner of each `gained` floating address,
    /// if the floating address was the only address of both nodes on the clients' link. Without it, the
    /// previous owner cannot send replies to the clients.
    pub(super) fn reset_connections_via_off_link_former_owners(&self, gained: &BTreeSet<IpAddr>) {
        let previous_owners = self.ownership.list_previous_owners();
        for (ip, name) in previous_owners.filter(|(ip, name)| {
            gained.contains(ip) && self.do_node_and_peer_lack_own_ip_on_vip_link(name, *ip)
        }) {
            let node = DeadNode {
                vips: [ip.into()].into(),
                are_backends_reachable: true,
                ..self.collect_dead_node_addresses_and_vips(name)
            };
            let (flows, name) = (self.datapath.open_flow_reader(), name.clone());
            tokio::spawn(async move {
                sleep(REPLICATION_DELAY).await;
                reset_connections(flows, node, name).await;
            });
        }
    }

    /// Returns whether neither this host nor the member `node` has an address of its own on the link of
    /// the floating address `ip`.
    fn do_node_and_peer_lack_own_ip_on_vip_link(&self, node: &str, ip: IpAddr) -> bool {
        let candidacies = &self.vip_eligibility.candidacy_by_floating_address;
        let placements = candidacies
            .get(&ip)
            .map(|candidacy| &candidacy.addresses_or_ineligibility_reason);
        let (Some(Ok(placements)), Some(member)) =
            (placements, self.gossip.membership_view.members.get(node))
        else {
            return false;
        };
        let is_own = |address: &IpAddr| {
            address.is_ipv4() == ip.is_ipv4() && !candidacies.contains_key(address)
        };
        placements.iter().all(|placement| {
            let mut subnets = self.links.list_subnets_of(placement.ifindex);
            let addresses = member.state.host_addresses.iter();
            let mut addresses = addresses.filter(|address| is_own(address));
            !subnets.any(|subnet| is_own(&subnet.addr()))
                && !addresses.any(|address| placement.address.contains(address))
        })
    }

    fn collect_dead_node_addresses_and_vips(&self, name: &String) -> DeadNode {
        let histories = self.ownership.list_owner_histories();
        let taken_over = histories.filter(|(ip, history)| {
            history.previous_owner.as_ref() == Some(name)
                && self.ownership.announced_addresses().contains_key(ip)
        });
        let addresses = self
            .node_addresses
            .list_addresses_with_node_names(&self.gossip, &self.config_source);
        let own = addresses
            .filter(|(_, node)| *node == name)
            .map(|(ip, _)| ip);
        let endpoints = self
            .applied
            .desired
            .services
            .values()
            .flat_map(|service| &service.endpoints);
        let backends = endpoints.filter(|(_, endpoint)| endpoint.node.as_ref() == Some(name));
        DeadNode {
            are_backends_reachable: false,
            vips: taken_over.map(|(ip, _)| ip.into()).collect(),
            addresses: own
                .chain(backends.map(|(address, _)| address.ip()))
                .map(Addr::from)
                .collect(),
        }
    }
}

/// Provokes a challenge ACK from a few clients of the failed `node`. It harms no connection, and its
/// arrival shows that this node's LAN works.
fn provoke_client_acks_to_test_lan(flows: &FlowReader, node: &DeadNode) {
    let asked = flows
        .list_connections_through_dead_node(node)
        .map_err(anyhow::Error::from)
        .and_then(|mut clients| {
            clients.truncate(CLIENTS_PROBED_PER_TICK);
            Ok(net::provoke_challenge_acks(&clients)?)
        });
    if let Err(error) = asked {
        tracing::debug!("asking clients whether the LAN works: {error}");
    }
}

async fn reset_connections(flows: FlowReader, node: DeadNode, name: String) {
    let aborted =
        spawn_blocking(move || anyhow::Ok(flows.abort_connections_through_dead_node(&node)?)).await;
    match aborted.map_err(anyhow::Error::from).flatten() {
        Ok(clients) if clients.is_empty() => {}
        Ok(clients) => {
            tracing::warn!(
                "resetting {} connections that depended on node {name}",
                clients.len()
            );
            provoke_tcp_segments_from_idle_clients(clients).await;
        }
        Err(error) => {
            tracing::warn!("{error}; the connections that depended on node {name} may hang");
        }
    }
}
