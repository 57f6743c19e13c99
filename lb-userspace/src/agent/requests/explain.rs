//! Builds the replies of `naru explain` and `naru flows`.

use lb_api::{ExplainQuery, Flow, FlowTableListing, PacketTrace, Reply};
use lb_common::{BackendId, Protocol, Verdict};
use lb_datapath::{DatapathError, FlowReader, TestPacket};

use super::to_socket_addr;
use crate::agent::state::AgentState;

impl AgentState {
    pub(super) fn handle_explain_packet_request(&mut self, request: &ExplainQuery) -> Reply {
        if request.frontend.ip().is_loopback() {
            return Reply::Failed(format!(
                "{} is on localhost, and this command follows only packets from the network; `naru backends` shows where its clients go",
                request.frontend
            ));
        }
        let requested_interface = request.interface.as_deref();
        let Some(attachment) = self
            .node
            .host
            .links()
            .bpf_attachments
            .values()
            .filter(|attachment| {
                requested_interface.is_none_or(|name| name == attachment.interface)
            })
            .min_by_key(|attachment| !self.node.host.links().is_client_facing(attachment.ifindex))
            .cloned()
        else {
            let names: Vec<_> = self
                .node
                .host
                .links()
                .bpf_attachments
                .keys()
                .map(String::as_str)
                .collect();
            return Reply::Failed(format!(
                "Naru is not attached to {}; it is attached to: {}",
                requested_interface.unwrap_or("any interface"),
                names.join(", ")
            ));
        };
        let test_packet = TestPacket {
            client: request.client,
            frontend: request.frontend,
            protocol: request.protocol,
            ifindex: attachment.ifindex,
            ingress_mac: self
                .node
                .applied
                .bpf_map_contents
                .devices
                .get(&attachment.ifindex)
                .map_or([0; 6], |device| device.mac),
        };
        match self.datapath.dry_run_packet(&test_packet) {
            Ok(explanation) => {
                let explanation =
                    self.build_packet_explanation_reply(&attachment.interface, explanation);
                Reply::Explain(Box::new(explanation))
            }
            Err(error) => Reply::Failed(error.to_string()),
        }
    }

    fn build_packet_explanation_reply(
        &self,
        interface: &str,
        explanation: lb_datapath::DryRunResult,
    ) -> PacketTrace {
        let name = explanation.service_index.map(|index| {
            self.node
                .applied
                .bpf_map_contents
                .service_names
                .get(&index)
                .map_or_else(|| format!("service #{index}"), ToString::to_string)
        });
        let egress = explanation.egress_ifindex.map(|index| {
            self.node
                .host
                .links()
                .bpf_attachments
                .values()
                .find(|attachment| attachment.ifindex == index)
                .map_or_else(
                    || format!("interface #{index}"),
                    |attachment| attachment.interface.clone(),
                )
        });
        let backend = explanation.backend;
        let host_fault = backend.and_then(|backend| {
            self.vips
                .diagnosis()
                .explain_fault_of_backend(to_socket_addr(backend.addr, backend.port))
        });
        PacketTrace {
            verdict: explanation.verdict.name().to_owned(),
            verdict_description: explanation.verdict.text().to_owned(),
            interface: interface.to_owned(),
            service: name,
            backend_table_index: explanation.lookup_slot_index,
            matched_flow_entry: explanation.matched_existing_flow,
            backend: backend.map(|backend| to_socket_addr(backend.addr, backend.port)),
            forwarding_mode: backend.map(|backend| backend.mode_name().to_owned()),
            rewritten_source: explanation
                .tuple_after_nat
                .map(|tuple| to_socket_addr(tuple.src, tuple.src_port)),
            rewritten_destination: explanation
                .tuple_after_nat
                .map(|tuple| to_socket_addr(tuple.dst, tuple.dst_port)),
            tunnel_endpoints: explanation.outer_gue_tuple.map(|outer| {
                [
                    to_socket_addr(outer.src, outer.src_port),
                    to_socket_addr(outer.dst, outer.dst_port),
                ]
            }),
            egress_interface: egress,
            host_fault,
        }
    }
}

pub(super) fn list_flows(
    flows: &FlowReader,
    limit: usize,
) -> Result<FlowTableListing, DatapathError> {
    let (entries, more) = flows.list_flows(limit)?;
    let mut flows: Vec<_> = entries
        .into_iter()
        .map(|entry| {
            let tuple = entry.tuple;
            let direct = entry.flow.backend == BackendId::POD_IP;
            let backend = entry.backend;
            let backend =
                backend.map(|backend| (backend.addr, backend.target_port_for(tuple.dst_port)));
            let backend = backend.or(direct.then_some((tuple.dst, tuple.dst_port)));
            Flow {
                node: None,
                protocol: protocol_name(tuple.protocol),
                client: to_socket_addr(tuple.src, tuple.src_port),
                frontend: to_socket_addr(tuple.dst, tuple.dst_port),
                backend: backend.map(|(addr, port)| to_socket_addr(addr, port)),
                snat_source: entry.snat.map(|(addr, port)| to_socket_addr(addr, port)),
                state: if entry.flow.backend == BackendId::PREVIOUS_OWNER {
                    Verdict::Returned.name().to_owned()
                } else {
                    let tcp = tuple.protocol == Protocol::Tcp as u8;
                    entry.flow.state.name(tcp).to_owned()
                },
                idle_secs: entry.idle_ticks,
            }
        })
        .collect();
    flows.sort_by_key(|flow| (flow.frontend, flow.client));
    Ok(FlowTableListing {
        flows,
        truncated: more,
    })
}

fn protocol_name(number: u8) -> String {
    Protocol::from_number(number)
        .map_or_else(|| number.to_string(), |protocol| protocol.name().to_owned())
}
