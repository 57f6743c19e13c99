//! Runs a sequence without root. The parsers, the drains, `compile` and the rules for flows are the
//! product's. A model of whole connections stands in for the kernel program, and takes every way that the
//! maps allow: through each host that may have the address, to each backend of its tables.
//!
//! The model takes it as given that a host keeps its last valid file, and that a connection keeps reaching
//! the host at which it began.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

use lb_common::{
    Backend, FlowOrigin, ForwardingMode, Frontend, Port, Protocol, service::dsr_lookup_table_index,
};
use lb_compile::{
    CompileCache,
    flow_fate::{AppliedServices, FlowFate, TrackedFlow},
    image::{BackendTable, LiveMapState, MapImage},
};
use lb_group::drain::{self, DrainTarget, GroupDrains};
use lb_model::{DesiredState, NodeFacts};

use super::{
    Intent, Sequence, Step, VIP,
    files::{PORTS, host_address, host_name, server_address},
};

/// The knowledge that the hosts have of each other's services.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Gossip {
    /// Each host publishes its services, as agents do.
    WithServices,
    /// Each host assumes that its peers have all services. The tests must find the faults of that.
    WithoutServices,
}

#[derive(Default)]
struct Host {
    configured: DesiredState,
    group_drains: GroupDrains,
    drained: BTreeSet<DrainTarget>,
    /// The inputs from which `image` was compiled.
    inputs: (DesiredState, NodeFacts),
    image: MapImage,
    /// All backends that the maps have ever had.
    backends: BackendTable,
    cache: CompileCache,
}

/// A connection as the hosts on its way track it: the host with the address, and with DSR its peer.
type Connection = Vec<(usize, TrackedFlow)>;

struct Group {
    hosts: Vec<Host>,
    gossip: Gossip,
    uses_manifests: bool,
    connections: Vec<Connection>,
}

/// Runs `sequence`, and returns the number of connections that it has opened.
///
/// # Errors
///
/// Returns the first violation of the rule, with the steps that lead to it.
pub fn run_sequence(sequence: &Sequence, gossip: Gossip) -> Result<usize, String> {
    let mut intent = Intent::new(&sequence.first_config);
    let mut group = Group {
        hosts: Vec::new(),
        gossip,
        uses_manifests: sequence.uses_manifests,
        connections: Vec::new(),
    };
    let mut opened = 0;
    for count in 0..=sequence.steps.len() {
        if let Some(step) = sequence.steps[..count].last() {
            intent.apply(step);
            group.carry_out(step, count as u64);
        }
        group.read_files(&intent);
        // The hosts disagree until a drain has spread.
        for has_drain_spread in [false, true] {
            if has_drain_spread {
                group.spread_drains();
            }
            group.write_maps();
            let judged = group
                .follow_connections()
                .and_then(|()| group.open_connections(&intent));
            opened += judged.map_err(|violation| sequence.describe_violation(count, &violation))?;
        }
    }
    Ok(opened)
}

impl Group {
    fn carry_out(&mut self, step: &Step, now_ms: u64) {
        match *step {
            Step::Drain {
                host,
                server,
                is_drained,
                is_local,
            } => {
                let (host, target) = (
                    &mut self.hosts[host],
                    DrainTarget::IpAndPort(server_address(server)),
                );
                match (is_local, is_drained) {
                    (true, true) => _ = host.drained.insert(target),
                    (true, false) => _ = host.drained.remove(&target),
                    (false, _) => host.group_drains.record_command(
                        (target, is_drained),
                        now_ms,
                        &mut host.drained,
                    ),
                }
            }
            Step::Restart(ref hosts) => {
                // A new agent compiles everything, against the maps of the previous one.
                (self.hosts[hosts.clone()].iter_mut())
                    .for_each(|host| host.inputs = Default::default());
            }
            Step::Reboot(ref hosts) => {
                for host in &mut self.hosts[hosts.clone()] {
                    (host.inputs, host.image, host.backends) = Default::default();
                }
                (self.connections)
                    .retain(|hops| !hops.iter().any(|(host, _)| hosts.contains(host)));
            }
            Step::RemoveHost => {
                self.hosts.pop();
                self.connections.retain(|hops| hops[0].0 < self.hosts.len());
            }
            Step::Maintenance { .. } | Step::Edit(..) | Step::Typo(_) | Step::AddHost => {}
        }
    }

    fn read_files(&mut self, intent: &Intent) {
        self.hosts.resize_with(intent.members.len(), Host::default);
        for (host, member) in self.hosts.iter_mut().zip(&intent.members) {
            let text = member.config.render(self.uses_manifests);
            let loaded = match self.uses_manifests {
                true => lb_source::manifest::parse("world.yaml", &text),
                false => lb_source::config::parse_config("naru.yaml", &text),
            };
            host.configured = loaded
                .unwrap_or_else(|error| panic!("{error}: {text}"))
                .desired;
        }
    }

    fn spread_drains(&mut self) {
        let known = Vec::from_iter(self.hosts.iter().map(|host| host.group_drains.clone()));
        for host in &mut self.hosts {
            (known.iter()).for_each(|drains| host.group_drains.merge(drains, &mut host.drained));
        }
    }

    /// Compiles every host's maps, and again once it has heard what its peers have applied.
    fn write_maps(&mut self) {
        for _ in 0..2 {
            let published = self.hosts.iter().map(|host| {
                Arc::new(lb_compile::list_frontends_accepting_dsr(
                    &host.inputs.0,
                    &host.inputs.1,
                ))
            });
            let published = Vec::from_iter(published);
            for (index, host) in self.hosts.iter_mut().enumerate() {
                let peers = (0..published.len()).filter(|peer| *peer != index);
                let informing = peers
                    .clone()
                    .filter(|_| self.gossip == Gossip::WithServices);
                host.compile(NodeFacts {
                    node_name: host_name(index),
                    on_link_peer_addresses: peers
                        .map(|peer| (host_name(peer), host_address(peer).into()))
                        .collect(),
                    dsr_frontends_by_peer: informing
                        .map(|peer| (host_name(peer), published[peer].clone()))
                        .collect(),
                    socket_lb_enabled: self.uses_manifests,
                    vips_can_move_between_nodes: true,
                    ..NodeFacts::default()
                });
            }
        }
    }

    /// Opens a connection by every way that a new client may take. Returns their number.
    fn open_connections(&mut self, intent: &Intent) -> Result<usize, String> {
        let mut opened = Vec::new();
        for (index, (host, member)) in self.hosts.iter().zip(&intent.members).enumerate() {
            for port in PORTS.into_iter().filter(|_| !member.is_in_maintenance) {
                let destination = Frontend::new(
                    IpAddr::from(VIP).into(),
                    Port::new(port),
                    Protocol::Tcp as u8,
                );
                let flows = host.list_new_flows(destination, |service| service);
                // A drain that was undone elsewhere may not have arrived yet.
                let is_informed =
                    (self.hosts.iter()).all(|other| other.group_drains == host.group_drains);
                if flows.is_empty() && member.must_serve(port) && is_informed {
                    return Err(format!(
                        "{} refuses the clients of port {port}",
                        host_name(index)
                    ));
                }
                for flow in flows {
                    let Some(peer) = self.find_dsr_peer(host, &flow) else {
                        opened.push(vec![(index, flow)]);
                        continue;
                    };
                    let delivered = self
                        .hosts
                        .get(peer)
                        .map(|peer| peer.list_new_flows(destination, dsr_lookup_table_index));
                    let Some(delivered) = delivered.filter(|flows| !flows.is_empty()) else {
                        return Err(format!(
                            "{} drops the clients of port {port} that {} sends it",
                            host_name(peer),
                            host_name(index)
                        ));
                    };
                    opened.extend(
                        delivered
                            .into_iter()
                            .map(|second| vec![(index, flow), (peer, second)]),
                    );
                }
            }
        }
        let count = opened.len();
        self.connections.extend(opened);
        self.follow_connections().map(|()| count)
    }

    fn find_dsr_peer(&self, host: &Host, flow: &TrackedFlow) -> Option<usize> {
        let backend = host
            .find_backend(flow)
            .filter(|backend| backend.mode() == ForwardingMode::Dsr)?;
        (0..=self.hosts.len()).find(|peer| backend.dsr_node_addr.to_ip() == host_address(*peer))
    }

    /// Sends a segment on every connection, and forgets those that get a reset.
    fn follow_connections(&mut self) -> Result<(), String> {
        let applied = Vec::from_iter(self.hosts.iter().map(|host| self.snapshot_services(host)));
        let mut open = Vec::new();
        'connections: for hops in std::mem::take(&mut self.connections) {
            for (position, (index, flow)) in hops.iter().enumerate() {
                let hangs = |cause: &str| {
                    Err(format!(
                        "a connection hangs, because {} {cause}",
                        host_name(*index)
                    ))
                };
                let Some(host) = self.hosts.get(*index) else {
                    return hangs("is gone");
                };
                match host.image.lookup_frontend(&flow.destination) {
                    // The operator has taken the port away from these clients.
                    None if position == 0 => continue 'connections,
                    None => return hangs("lacks its port"),
                    Some(_) => {}
                }
                let is_aborted = applied[*index].decide_fate(flow) == FlowFate::Ends;
                let Some(backend) = host.find_backend(flow).filter(|_| !is_aborted) else {
                    continue 'connections;
                };
                let key = Frontend::new(backend.addr, backend.port, backend.protocol);
                if backend.mode() == ForwardingMode::Local
                    && !host.image.local_backends.contains_key(&key)
                {
                    return hangs("has no reverse NAT for it");
                }
            }
            open.push(hops);
        }
        // Connections that take the same way share their fate.
        let identify = |hops: &Connection| {
            Vec::from_iter(
                hops.iter()
                    .map(|(host, flow)| (*host, flow.destination, flow.backend)),
            )
        };
        self.connections =
            BTreeMap::from_iter(open.into_iter().map(|hops| (identify(&hops), hops)))
                .into_values()
                .collect();
        Ok(())
    }

    fn snapshot_services(&self, host: &Host) -> AppliedServices {
        let list_frontends = |host: &Host| {
            let services = host.configured.services.values();
            BTreeSet::from_iter(services.flat_map(|service| service.frontends.iter().copied()))
        };
        let peers = self
            .hosts
            .iter()
            .enumerate()
            .filter(|_| self.gossip == Gossip::WithServices);
        let missing = peers.flat_map(|(index, peer)| {
            let missing = &list_frontends(host) - &list_frontends(peer);
            missing
                .into_iter()
                .map(move |frontend| ((frontend, host_address(index).into()), Vec::new()))
        });
        AppliedServices {
            services: host.inputs.0.services.clone(),
            image: host.image.clone(),
            backends: host.backends.clone(),
            lets_removed_endpoints_finish: false,
            frontends_missing_on_peers: missing.collect(),
            ..AppliedServices::default()
        }
    }
}

impl Host {
    fn compile(&mut self, facts: NodeFacts) {
        let mut effective = self.configured.clone();
        drain::set_drained_endpoint_weights_to_zero(&mut effective, &self.drained);
        if (&effective, &facts) == (&self.inputs.0, &self.inputs.1) {
            return;
        }
        let live = LiveMapState {
            backends: self.backends.clone(),
            ..LiveMapState::from_image(&self.image)
        };
        let previous = ((&self.inputs.0, &self.inputs.1), &self.image);
        let image =
            lb_compile::compile_incremental(previous, (&effective, &facts), &live, &mut self.cache)
                .unwrap();
        let full = lb_compile::compile_with_cache(&effective, &facts, &live, &mut self.cache);
        assert_eq!(image, full.unwrap(), "the incremental compile differs");
        let removed = self.image.backends.values().map(Backend::marked_as_removed);
        for backend in removed.chain(image.backends.values().copied()) {
            self.backends.insert(backend);
        }
        (self.inputs, self.image) = ((effective, facts), image);
    }

    /// Returns a flow to each backend in the table that `select_table` names for the service at `destination`.
    fn list_new_flows(
        &self,
        destination: Frontend,
        select_table: fn(u32) -> u32,
    ) -> Vec<TrackedFlow> {
        let Some(service_index) = self
            .image
            .lookup_frontend(&destination)
            .map(|entry| entry.service_index())
        else {
            return Vec::new();
        };
        let backends = self
            .image
            .list_backends_of_service(select_table(service_index));
        let flows = backends.into_iter().map(|id| {
            let backend = self.image.backends[&id.index()];
            let server = (backend.addr.to_ip(), backend.port.get()).into();
            TrackedFlow {
                origin: FlowOrigin::External,
                destination,
                service_index,
                backend: id,
                snat_address: None,
                serving_node: None,
                is_established: true,
                translated_destination: (backend.mode() != ForwardingMode::Dsr).then_some(server),
            }
        });
        flows.collect()
    }

    fn find_backend(&self, flow: &TrackedFlow) -> Option<&Backend> {
        let backend = self.image.backends.get(&flow.backend.index());
        backend.filter(|backend| backend.has_id(flow.backend))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_sequence_of_an_operator_loses_a_client() {
        let seed_count = if crate::runs_all_cases() { 1000 } else { 250 };
        let opened = (0..seed_count).map(|seed| {
            let result = run_sequence(&Sequence::generate(seed), Gossip::WithServices);
            result.unwrap_or_else(|violation| panic!("seed {seed}: {violation}"))
        });
        assert!(opened.sum::<usize>() as u64 > 50 * seed_count);
    }

    #[test]
    fn hosts_that_do_not_know_their_peers_services_lose_clients() {
        let mut results =
            (0..100).map(|seed| run_sequence(&Sequence::generate(seed), Gossip::WithoutServices));
        assert!(
            results.any(
                |result| result.is_err_and(|violation| violation.contains("drops the clients"))
            )
        );
    }
}
