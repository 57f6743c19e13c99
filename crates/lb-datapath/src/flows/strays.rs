//! Finds the flows that their service or a failure no longer allows to stay as they are, and corrects their entries.
//!
//! That takes two steps, each with a snapshot of its own. The search also finds flows that are younger
//! than its snapshot, and so seem to have a foreign backend. The correction judges them again.
//!
//! The agent does this, because the programs would have to look up the flow's service for every
//! packet. A search of the memory-mapped table costs the packets nothing.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

use lb_common::{Addr, BackendId, FlowOrigin, Frontend, Protocol, Tuple, internal};
use lb_compile::{
    flow_failures::FlowFailures,
    flow_fate::{AppliedServices, FlowFate, MissingFrontends, TrackedFlow},
};
use lb_model::{DesiredState, ServiceName};

use super::reader::FlowReader;
use crate::{
    Flows,
    error::Result,
    maps::{flow_tables::StoredFlow, shared::MapSet},
    options::RemovedBackendPolicy,
};

/// A handle that compares the flow table with a snapshot of the services, on another thread.
pub struct FlowAuditor {
    applied: AppliedServices,
    flows: FlowReader,
    maps: MapSet,
}

/// The result of a search of the flow table.
#[derive(Debug, Default)]
pub struct FlowAudit {
    /// The flows whose entries seem to need a change.
    strays: Vec<(Tuple, TrackedFlow)>,
    /// The endpoints that take no new connections, and still have open ones.
    pub finishing_endpoints: BTreeSet<(ServiceName, SocketAddr)>,
}

impl FlowAudit {
    /// Returns whether every flow may stay as it is.
    pub const fn is_clean(&self) -> bool {
        self.strays.is_empty()
    }
}

impl Flows<'_> {
    /// Returns a handle that judges flows by `applied`, from which the maps were last written. Returns
    /// `None` if that write is incomplete.
    pub fn open_flow_auditor(
        &self,
        applied: &DesiredState,
        frontends_missing_on_peers: MissingFrontends,
        failures: FlowFailures,
    ) -> Option<FlowAuditor> {
        Some(FlowAuditor {
            applied: AppliedServices {
                services: applied.services.clone(),
                image: self.services.last_applied_map_contents()?.clone(),
                backends: self.services.cached_map_state.backends.clone(),
                lets_removed_endpoints_finish: self.services.options.removed_backend_policy
                    == RemovedBackendPolicy::Leave,
                frontends_missing_on_peers,
                failures,
            },
            flows: self.open_flow_reader(),
            maps: self.services.maps.clone(),
        })
    }
}

impl FlowAuditor {
    /// Searches the flow table.
    ///
    /// # Errors
    ///
    /// Fails if the clock or the aliases cannot be read.
    pub fn find_stray_flows(&self) -> Result<FlowAudit> {
        let now = self.maps.clock.read_tick()?;
        // A flow with an alias that is assigned during the search is too young to be a stray.
        let aliases = self.maps.aliases.map.iter().collect();
        let aliases: BTreeMap<Addr, Addr> = self.maps.aliases.add_map_name_to_error(aliases)?;
        let mut audit = FlowAudit::default();
        for stored in self.flows.flow_tables.iter() {
            let Some(flow) = describe_live_flow(&stored, &aliases, now) else {
                continue;
            };
            match self.applied.decide_fate(&flow) {
                FlowFate::Stays => {}
                FlowFate::Finishes(service, endpoint) => {
                    audit
                        .finishing_endpoints
                        .insert((service.clone(), endpoint));
                }
                FlowFate::Ends | FlowFate::Fails(_) | FlowFate::Rebinds(_) => {
                    audit.strays.push((stored.tuple, flow));
                }
            }
        }
        Ok(audit)
    }

    /// Corrects the entries of the flows that `audit` has found, if this handle's snapshot agrees. The
    /// handle must have been opened after that search. Returns the tuples of the established connections
    /// whose next segment now gets a reset, by a description of the cause.
    ///
    /// An entry that a packet changes meanwhile stays as it is, so search again until none is found.
    ///
    /// # Errors
    ///
    /// Fails if the clock cannot be read.
    pub fn correct_stray_flows(&self, audit: FlowAudit) -> Result<BTreeMap<String, Vec<Tuple>>> {
        let (now, tables) = (self.maps.clock.read_tick()?, &self.flows.flow_tables);
        let mut reset: BTreeMap<String, Vec<Tuple>> = BTreeMap::new();
        for (tuple, flow) in audit.strays {
            let stored = tables.get(&tuple);
            let Some(stored) = stored.filter(|stored| {
                stored.flow.backend == flow.backend && stored.serving_node() == flow.serving_node
            }) else {
                continue;
            };
            let cause = match self.applied.decide_fate(&flow) {
                FlowFate::Stays | FlowFate::Finishes(..) => continue,
                FlowFate::Rebinds(backend) => {
                    _ = tables.replace_backend(&stored, backend);
                    continue;
                }
                // The entry still translates the replies that are on their way, and the next datagram replaces it.
                FlowFate::Ends if tuple.protocol == Protocol::Udp as u8 => {
                    _ = tables.replace_backend(&stored, BackendId::NONE);
                    continue;
                }
                FlowFate::Ends => "whose backend has left their service".to_owned(),
                FlowFate::Fails(Some(node)) => format!("that depended on node {node}"),
                FlowFate::Fails(None) => "of clients to unhealthy backends".to_owned(),
            };
            if tuple.protocol != Protocol::Tcp as u8 {
                self.maps.remove_flow(&stored, now);
            } else if self.flows.abort_connection(&stored, now)
                && stored.is_established_client_flow(now)
            {
                reset.entry(cause).or_default().push(tuple);
            }
        }
        Ok(reset)
    }
}

/// Returns the facts that decide a flow's fate, or `None` if it has ended or its alias is unknown.
fn describe_live_flow(
    stored: &StoredFlow,
    aliases: &BTreeMap<Addr, Addr>,
    now: u32,
) -> Option<TrackedFlow> {
    let (tuple, flow) = (&stored.tuple, &stored.flow);
    // A connection whose replies bypass this node counts as closed once it is half-closed.
    let has_ended = match stored.reply_tuple {
        Some(_) => flow.state.is_closed(),
        None => flow.state.is_reset(),
    };
    if has_ended || flow.is_expired(now) || flow.backend == BackendId::NONE {
        return None;
    }
    let address = match stored.origin != FlowOrigin::External
        && internal::is_frontend_alias_addr(&tuple.dst)
    {
        true => *aliases.get(&tuple.dst)?,
        false => tuple.dst,
    };
    Some(TrackedFlow {
        origin: stored.origin,
        destination: Frontend::new(address, tuple.dst_port, tuple.protocol),
        service_index: stored.service_index,
        backend: flow.backend,
        snat_address: stored
            .snat_endpoint()
            .map(|(source, _)| source)
            .filter(|source| *source != tuple.src),
        serving_node: stored.serving_node(),
        is_established: stored.is_established_client_flow(now),
        translated_destination: (stored.reply_tuple)
            .map(|reply| SocketAddr::new(reply.src.to_ip(), reply.src_port.get())),
    })
}
