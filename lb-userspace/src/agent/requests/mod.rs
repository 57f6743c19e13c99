//! Handles the requests that the CLI sends to the control socket.

mod commands;
mod explain;
mod listings;
mod status;

use std::{collections::BTreeSet, net::SocketAddr};

use lb_api::{Reply, Request, Selection};
use lb_common::{Addr, Port};
use tokio::{sync::oneshot, task::spawn_blocking};

use super::state::AgentState;
use crate::runtime::outdated::Outdated;

/// The reply to a control request, or a closure that computes it and is too slow for the event loop.
enum ReadyOrDeferredReply {
    Ready(Reply),
    Slow(Box<dyn FnOnce() -> anyhow::Result<Reply> + Send>),
}

impl ReadyOrDeferredReply {
    fn defer_reply(work: impl FnOnce() -> anyhow::Result<Reply> + Send + 'static) -> Self {
        Self::Slow(Box::new(work))
    }
}

/// A request whose change has been recorded or refused. Its reply waits for the reconcile.
pub(super) struct AcceptedRequest {
    request: anyhow::Result<Request>,
    sender: oneshot::Sender<Reply>,
}

impl AgentState {
    /// Records the change that a request asks for, if any.
    pub(super) fn on_request(
        &mut self,
        request: Request,
        sender: oneshot::Sender<Reply>,
    ) -> (AcceptedRequest, Outdated) {
        let recorded = match &request {
            Request::Drain {
                backend,
                undo,
                local,
                keep_serving,
            } => match keep_serving {
                true => self.ensure_services_survive_drain(backend),
                false => Ok(()),
            }
            .and_then(|()| self.record_drain(backend, *undo, *local)),
            Request::Maintenance(is_on) => self.record_maintenance(*is_on),
            _ => Ok(Outdated::NOTHING),
        };
        let outdated = *recorded.as_ref().unwrap_or(&Outdated::NOTHING);
        let request = recorded.map(|_| request);
        (AcceptedRequest { request, sender }, outdated)
    }

    /// Answers a request. A scan of the flow table and a wait for the disk run in another thread.
    pub(super) fn answer_request(&mut self, AcceptedRequest { request, sender }: AcceptedRequest) {
        let send_reply = |reply: anyhow::Result<Reply>| {
            // The client may have disconnected, which is not an error.
            let _ = sender.send(reply.unwrap_or_else(|error| Reply::Failed(error.to_string())));
        };
        match request.and_then(|request| self.build_reply(request)) {
            Ok(ReadyOrDeferredReply::Ready(reply)) => send_reply(Ok(reply)),
            Ok(ReadyOrDeferredReply::Slow(work)) => drop(spawn_blocking(|| send_reply(work()))),
            Err(error) => send_reply(Err(error)),
        }
    }

    fn build_reply(&mut self, request: Request) -> anyhow::Result<ReadyOrDeferredReply> {
        Ok(ReadyOrDeferredReply::Ready(match request {
            Request::Status => {
                self.update_findings();
                Reply::Status(Box::new(self.build_status_report()?))
            }
            Request::Services => Reply::Services(self.list_services(&Selection::All)?),
            Request::Backends => Reply::Backends(self.list_backends(&Selection::All)?),
            Request::ServicesAmong(selection) => Reply::Services(self.list_services(&selection)?),
            Request::BackendsAmong(selection) => Reply::Backends(self.list_backends(&selection)?),
            Request::Pools => Reply::Pools(self.node.addresses.assigner().pool_report()?),
            Request::Owner { ip, nodes } => Reply::Owner(self.vips.explain_vip_owner(
                &self.node,
                &self.datapath,
                ip,
                nodes.as_deref(),
            )),
            Request::Events => Reply::Events(self.events.list_events()),
            Request::Explain(question) => self.handle_explain_packet_request(&question),
            Request::Flows(limit) => {
                let flows = self.datapath.flows().open_flow_reader();
                return Ok(ReadyOrDeferredReply::defer_reply(move || {
                    Ok(Reply::Flows(explain::list_flows(&flows, limit)?))
                }));
            }
            Request::Connections => {
                let flows = self.datapath.flows().open_flow_reader();
                return Ok(ReadyOrDeferredReply::defer_reply(move || {
                    Ok(Reply::Connections(
                        flows.count_connections_by_backend(&BTreeSet::new())?,
                    ))
                }));
            }
            Request::Drain {
                backend,
                undo,
                local,
                ..
            }
            | Request::DrainProgress {
                backend,
                undo,
                local,
            } => {
                return self.build_drain_reply(&backend, undo, local);
            }
            Request::Maintenance(_) => return Ok(self.build_maintenance_reply()),
        }))
    }
}

fn to_socket_addr(addr: Addr, port: Port) -> SocketAddr {
    SocketAddr::new(addr.to_ip(), port.get())
}
