//! Carries out the [`Ending`]s, in the background, because each scans the flow table or the sockets.

use std::{io, time::Duration};

use lb_common::Tuple;
use lb_compile::flow_failures::{DeadNode, FailedBackendsByService};
use lb_datapath::{Datapath, FlowAudit, FlowAuditor, FlowReader};
use lb_linux::net;
use tokio::{task::spawn_blocking, time::sleep};

use super::rules::Ending;
use crate::runtime::paced_job::PacedJob;

/// The delay before each attempt to provoke an ACK from a client whose connection is to be reset. The
/// first delay leaves time to announce a VIP that has just moved here. The others exceed 500 ms, the
/// minimum interval between Linux's challenge ACKs on one connection.
const ATTEMPT_DELAYS: [Duration; 3] = [
    Duration::from_millis(20),
    Duration::from_millis(550),
    Duration::from_secs(2),
];
/// Number of clients of a dead node that are probed at a time.
const CLIENTS_PER_PROBE: usize = 8;
/// The pause between two probes of clients, as a multiple of the last one's CPU time. A probe that finds no
/// client has scanned the whole flow table.
const PROBE_PAUSE_TO_CPU_TIME_RATIO: u32 = 100;

pub(super) fn start_ending(ending: Ending, client_probes: &mut PacedJob<()>, datapath: &Datapath) {
    match ending {
        Ending::ProbeClientsOfNodes(nodes) => {
            if let Some(Err(error)) = client_probes.take_result() {
                tracing::debug!("asking clients whether the LAN works: {error}");
            }
            if client_probes
                .is_due(client_probes.pace().cost.cpu_time * PROBE_PAUSE_TO_CPU_TIME_RATIO)
            {
                let flows = datapath.flows().open_flow_reader();
                client_probes.start(move || provoke_client_acks_to_test_lan(&flows, &nodes));
            }
        }
        Ending::AbortSocketsToBackends(failed) => {
            abort_sockets_to_failed_backends(failed, datapath);
        }
        Ending::AbortSocketsToFrontends(frontends) => {
            spawn_blocking(move || {
                let aborted = net::abort_sockets(None, |peer, _| frontends.contains(&peer));
                log_aborted_sockets(aborted, "the API server's address");
            });
        }
        Ending::RemoveUdpFlowsOfHost {
            addresses,
            are_local,
        } => {
            let host_flows = datapath.flows().open_host_flow_handle();
            spawn_blocking(move || {
                if let Err(error) =
                    host_flows.end_udp_flows_to_moved_addresses(&addresses, are_local)
                {
                    tracing::warn!(
                        "{error}; UDP flows that this host masquerades may get no replies (the kernel \
                         needs the module nf_conntrack_netlink)"
                    );
                }
            });
        }
    }
}

/// Corrects the flow entries that `audit` has found. Then makes the idle clients of the aborted connections
/// send a segment, which the datapath answers with a reset.
pub(super) async fn end_stray_flows(auditor: FlowAuditor, audit: FlowAudit) {
    let aborted = spawn_blocking(move || anyhow::Ok(auditor.correct_stray_flows(audit)?)).await;
    let clients_by_cause = match aborted.map_err(anyhow::Error::from).flatten() {
        Ok(clients) if clients.is_empty() => return,
        Ok(clients) => clients,
        Err(error) => return tracing::warn!("{error}; connections that cannot continue may hang"),
    };
    for (cause, clients) in &clients_by_cause {
        tracing::warn!("resetting {} connections {cause}", clients.len());
    }
    let clients: Vec<Tuple> = clients_by_cause.into_values().flatten().collect();
    for delay in ATTEMPT_DELAYS {
        sleep(delay).await;
        if let Err(error) = net::provoke_challenge_acks(&clients) {
            tracing::warn!(
                "sending to the client of a dead connection failed: {error}; the connection is reset \
                 when the client sends"
            );
        }
    }
}

/// Provokes a challenge ACK from a few clients of each of the failed `nodes`. It harms no connection, and its
/// arrival shows that this node's LAN works.
fn provoke_client_acks_to_test_lan(flows: &FlowReader, nodes: &[DeadNode]) -> anyhow::Result<()> {
    let mut clients = Vec::new();
    for node in nodes {
        clients.extend(flows.list_connections_through_dead_node(node, CLIENTS_PER_PROBE)?);
    }
    net::provoke_challenge_acks(&clients)?;
    Ok(())
}

fn abort_sockets_to_failed_backends(failed: FailedBackendsByService, datapath: &Datapath) {
    match datapath.flows().open_socket_abort_handle() {
        Ok(None) => {}
        Ok(Some(sockets)) => drop(spawn_blocking(move || {
            log_aborted_sockets(
                sockets.abort_sockets_to_failed_backends(&failed),
                "unhealthy backends",
            );
        })),
        Err(error) => {
            tracing::warn!("{error}; this node's sockets to unhealthy backends stay open");
        }
    }
}

fn log_aborted_sockets(aborted: io::Result<usize>, peers: &str) {
    match aborted {
        Ok(0) => {}
        Ok(count) => tracing::info!("aborted {count} sockets of this node to {peers}"),
        Err(error) => tracing::warn!(
            "aborting this node's sockets to {peers} failed: {error}; they stay open until they \
             time out"
        ),
    }
}
