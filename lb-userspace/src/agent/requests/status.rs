//! Builds the reply of `naru status`.

use lb_api::{Status, VerdictCount};
use lb_datapath::DatapathError;

use crate::agent::state::AgentState;

impl AgentState {
    pub(super) fn build_status_report(&self) -> Result<Status, DatapathError> {
        let verdicts = self.datapath.stats().verdict_counts()?;
        let mut source = self.node.source.status.clone();
        source.config_age_secs = self
            .node
            .applied
            .applied_at
            .map(|since| since.elapsed().as_secs());
        Ok(Status {
            version: crate::build_info::VERSION.to_owned(),
            commit: crate::build_info::commit().to_owned(),
            pid: std::process::id(),
            uptime_secs: self
                .node
                .peers
                .gossip()
                .agent_started_at
                .elapsed()
                .as_secs(),
            node_name: self.node.options.node_name.clone(),
            map_abi_version: lb_common::ABI_VERSION,
            bpf_pin_dir: self.node.options.datapath.pin_dir.clone(),
            attached_interfaces: self
                .node
                .host
                .links()
                .bpf_attachments
                .values()
                .cloned()
                .collect(),
            pod_interface_bypass_errors: self
                .node
                .host
                .bypass_blockers()
                .iter()
                .map(|(name, blocker)| (name.clone(), blocker.map(str::to_owned)))
                .collect(),
            side_interfaces: self
                .node
                .host
                .links()
                .non_announcing_client_attachments
                .values()
                .cloned()
                .collect(),
            missing_interfaces: self.node.host.links().plan().missing_interfaces.clone(),
            socket_lb_cgroup: self.node.options.socket_lb_cgroup.clone(),
            service_proxy: (self.node.options.kube_proxy_detector.as_ref())
                .map(|handle| handle.describe_serving_proxy(&self.node.applied.desired)),
            config_source: source,
            service_count: self.node.applied.bpf_map_contents.service_count(),
            backend_count: self.node.applied.bpf_map_contents.backends.len(),
            flow_table: self.monitor.flow_table_status(),
            gossip: self
                .vips
                .gossip_status(&self.node.source, self.node.peers.gossip()),
            announced_vips: self.vips.list_announced_vips(&self.datapath)?,
            address_moves: self.events.list_ownership_change_counts(),
            addresses_without_standby: self
                .vips
                .redundancy()
                .list_addresses_without_standby()
                .collect(),
            in_maintenance: self.node.store.state().in_maintenance,
            floating_addresses: self
                .vips
                .list_floating_addresses(self.node.host.links(), self.node.peers.gossip()),
            bgp_sessions: self.vips.bgp().session_statuses(),
            advertised_routes: self.vips.bgp().advertised_vips.clone(),
            drained_backends: self
                .node
                .store
                .state()
                .drained_backends
                .iter()
                .map(ToString::to_string)
                .collect(),
            packet_verdict_counts: verdicts
                .into_iter()
                .map(|(hook, verdict, count)| VerdictCount {
                    hook: hook.name().to_owned(),
                    verdict: verdict.name().to_owned(),
                    packets: count.packets,
                    bytes: count.bytes,
                })
                .collect(),
            findings: self.monitor.list_group_findings(self.node.peers.gossip()),
        })
    }
}
