//! Describes the other nodes in the log and in findings.

use std::time::Duration;

use lb_findings::{Finding, FindingId, ReportedFinding, Symptom};
use lb_group::{
    member::MembershipView,
    redundancy::{Absence, AbsentNode},
};
use lb_model::{OLDEST_SUPPORTED_VERSION, timers::AGENT_RESTART_REPORT_DELAY};

use super::GossipState;
use crate::state::source::ConfigSourceState;

/// Time after this agent's start from which a node that was never heard is reported. The hosts of a
/// group rarely start at the same moment.
const UNHEARD_NODE_REPORT_DELAY: Duration = Duration::from_secs(20);

impl GossipState {
    /// Logs how the other nodes' gossip membership has changed since `previous_view`. Returns the node
    /// name and a short description of each change.
    pub(crate) fn log_membership_changes(
        &self,
        previous_view: &MembershipView,
    ) -> Vec<(String, &'static str)> {
        let (view, mut changes) = (&self.membership_view, Vec::new());
        for (name, member) in self.other_members() {
            // An agent can restart before this node has missed it.
            let previous = previous_view.members.get(name);
            if previous.is_none_or(|previous| previous.generation != member.generation) {
                tracing::info!("node {name} has joined");
                changes.push((name.clone(), "has joined"));
            }
        }
        for name in view.down_since_by_node.keys() {
            if !previous_view.down_since_by_node.contains_key(name) {
                tracing::warn!(
                    "node {name} has disappeared: its backends take no new flows, unless they are a service's last"
                );
                changes.push((name.clone(), "is down"));
            }
        }
        for name in view.failed_members_with_live_kernel() {
            if !previous_view
                .failed_members_with_live_kernel()
                .any(|silent| silent == name)
            {
                changes.push((name.clone(), "is up, but its agent does not answer"));
            }
        }
        for name in previous_view.members.keys() {
            if !view.members.contains_key(name) && !view.failed_members.contains(name) {
                tracing::info!("node {name} has left");
                changes.push((name.clone(), "has left"));
            }
        }
        changes
    }

    /// Returns the findings that the other members gossip.
    pub(crate) fn list_findings_of_peers(&self) -> impl Iterator<Item = &ReportedFinding> {
        self.other_members()
            .flat_map(|(_, member)| &member.state.findings)
    }

    /// Returns the known peers that have failed, and those whose agent has stopped although it should run.
    pub(crate) fn list_absent_nodes(
        &self,
        source_state: &ConfigSourceState,
    ) -> Vec<AbsentNode<'_>> {
        let view = &self.membership_view;
        let absent = self.list_peers_without_agent().filter_map(|name| {
            let absence = match self.stopped_since.get(name) {
                _ if view.failed_members.contains(name) => Absence::Lost,
                _ if !self.is_agent_expected(name, source_state) => return None,
                Some(since) if since.elapsed() >= AGENT_RESTART_REPORT_DELAY => Absence::Stopped,
                _ => Absence::Restarting,
            };
            let last_state = view.absent_member_states.get(name);
            Some(AbsentNode {
                name,
                absence,
                last_state: last_state.map(|state| &state.vip_election_state),
            })
        });
        absent.collect()
    }

    /// Returns the findings about gossip and about the other nodes.
    pub(crate) fn list_findings(&self, source_state: &ConfigSourceState) -> Vec<Finding> {
        let (view, mut findings) = (&self.membership_view, Vec::new());
        let failed = view.failed_members.iter();
        for name in failed.filter(|name| !self.is_node_deleted(name, source_state)) {
            let report = |cause| {
                Finding::new(FindingId::NodeLost, name, cause)
                    .with_symptoms([Symptom::AgentAbsent(name.clone())])
            };
            findings.push(match self.is_node_down(name) {
                true => report(format!("node {name} does not answer")),
                false => report(format!(
                    "the agent on node {name} does not answer, but the node is up and its backends stay in use"
                ))
                .with_remedy("check that agent, and that UDP on the gossip port passes between the nodes"),
            });
        }
        let overdue = self.stopped_since.iter().filter(|(name, since)| {
            since.elapsed() >= AGENT_RESTART_REPORT_DELAY
                && self.is_agent_expected(name, source_state)
        });
        findings.extend(overdue.map(|(name, _)| self.report_stopped_agent(name)));
        if self.agent_started_at.elapsed() >= UNHEARD_NODE_REPORT_DELAY {
            for node in self.list_nodes_never_heard_from(source_state) {
                let cause = format!("node {node} has never been heard");
                findings.push(
                    Finding::new(FindingId::NodeNeverHeard, &node, cause)
                        .with_symptoms([Symptom::NodeUnheard(node.clone())]),
                );
            }
        }
        let members = self.other_members();
        let too_old = members.filter(|(_, member)| member.state.is_too_old());
        findings.extend(too_old.map(|(node, _)| {
            let cause = format!(
                "node {node} runs a version before {OLDEST_SUPPORTED_VERSION}, which does not work with this one, \
                 so both may answer for the same address"
            );
            Finding::new(FindingId::NodeTooOld, node, cause).with_remedy(format!(
                "run {OLDEST_SUPPORTED_VERSION} on all nodes before you upgrade further"
            ))
        }));
        if let Some(namesake) = view.host_with_same_node_name {
            let (ip, name) = (namesake.address.ip(), &self.node_name);
            let standby = if namesake.has_precedence {
                "this host"
            } else {
                "that host"
            };
            let cause = format!("{ip} also uses the name {name}, so {standby} announces nothing");
            findings.push(Finding::about_this_node(
                FindingId::DuplicateNodeName,
                cause,
            ));
        }
        if let Some(error) = &self.key_reload_error {
            let message = format!("gossip continues with the previous keys: {error}");
            findings.push(Finding::from_error(
                FindingId::GossipKeyInvalid,
                &self.node_name,
                message,
            ));
        }
        findings
    }

    fn report_stopped_agent(&self, name: &str) -> Finding {
        let (cause, repair) = match (self.is_node_down(name), self.kubernetes_assigns_addresses) {
            (true, _) => (format!("node {name} has been shut down"), "start it"),
            (false, is_in_cluster) => (
                format!(
                    "the agent on node {name} has stopped, so that node follows no change of the services"
                ),
                match is_in_cluster {
                    true => "ask `kubectl describe pod` why Naru's pod does not start there",
                    false => "start the agent there",
                },
            ),
        };
        let removal = match self.kubernetes_assigns_addresses {
            true => "delete its Node or restart the other agents",
            false => "remove it from the configuration and from --join",
        };
        Finding::new(FindingId::AgentStopped, name, cause)
            .with_symptoms([Symptom::AgentAbsent(name.to_owned())])
            .with_remedy(format!(
                "{repair}; if the node is to run no agent, {removal}"
            ))
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::Arc, time::Instant};

    use lb_group::member::{Member, MemberState};
    use lb_model::{DesiredState, Node};
    use lb_source::ConfigSource;

    use super::*;

    /// Builds the state of `nuc01`, which has just started and has found no peer.
    fn build_isolated_state() -> GossipState {
        let membership_view = MembershipView {
            converged: true,
            ..MembershipView::default()
        };
        GossipState {
            node_name: "nuc01".to_owned(),
            options: None,
            kubernetes_assigns_addresses: false,
            has_started_without_peers: false,
            agent_started_at: Instant::now(),
            membership: None,
            membership_view,
            view_fetched_at: Instant::now(),
            has_missed_kernel_in_isolation: false,
            known_peers: Default::default(),
            other_heard_addresses: Default::default(),
            stopped_since: Default::default(),
            peer_features: Default::default(),
            gossip_address_at_start: None,
            key_file_metadata: Default::default(),
            key_reload_error: None,
            peer_address_allocations: Default::default(),
            is_restarting: false,
            is_shutting_down: false,
        }
    }

    #[test]
    fn a_stopped_agent_is_reported_after_a_delay_while_the_source_has_its_node() {
        let build_source = |names: &[&str]| {
            let mut source = ConfigSourceState::new(&ConfigSource::Config("naru.yaml".into()));
            let nodes = names
                .iter()
                .map(|name| ((*name).to_owned(), Node::default()));
            source.desired_with_network_facts = Some(DesiredState {
                nodes: nodes.collect(),
                ..DesiredState::default()
            });
            source
        };
        let (both, alone) = (build_source(&["nuc01", "nuc02"]), build_source(&["nuc01"]));
        let mut gossip = build_isolated_state();
        let address = ([192, 168, 56, 102], 7947).into();
        gossip.known_peers.insert("nuc02".to_owned(), address);
        gossip.update_known_peers(&both);
        assert_eq!(gossip.list_findings(&both), []);

        for since in gossip.stopped_since.values_mut() {
            *since -= AGENT_RESTART_REPORT_DELAY;
        }
        gossip.update_known_peers(&both);
        let ids = Vec::from_iter(gossip.list_findings(&both).iter().map(Finding::id));
        assert_eq!(ids, [FindingId::AgentStopped]);
        assert_eq!(gossip.list_findings(&alone), []);
    }

    #[test]
    fn a_lost_node_is_forgotten_with_its_node_object_but_not_because_a_file_omits_it() {
        let mut gossip = build_isolated_state();
        (gossip.membership_view.failed_members).insert("nuc02".to_owned());
        for (is_in_cluster, names, count) in [
            (true, &["nuc01", "nuc02"][..], 1),
            (true, &["nuc01"], 0),
            (true, &[], 1),
            (false, &["nuc01"], 1),
        ] {
            let mut source = ConfigSourceState::new(&ConfigSource::Config("naru.yaml".into()));
            let nodes = names
                .iter()
                .map(|name| ((*name).to_owned(), Node::default()));
            source.desired_with_network_facts = Some(DesiredState {
                nodes: nodes.collect(),
                ..DesiredState::default()
            });
            gossip.kubernetes_assigns_addresses = is_in_cluster;
            assert_eq!(gossip.list_findings(&source).len(), count, "{names:?}");
        }
    }

    #[test]
    fn a_member_is_a_trouble_until_it_runs_a_supported_version() {
        let source = ConfigSourceState::new(&ConfigSource::Config("naru.yaml".into()));
        let mut gossip = build_isolated_state();
        let mut list_ids_beside = |version: &str| {
            let member = Member {
                address: ([192, 168, 56, 102], 7947).into(),
                generation: 1,
                state: Arc::new(MemberState {
                    version: Some(version.to_owned()),
                    ..MemberState::default()
                }),
            };
            (gossip.membership_view.members).insert("nuc02".to_owned(), member);
            Vec::from_iter(gossip.list_findings(&source).iter().map(Finding::id))
        };
        assert_eq!(list_ids_beside("0.5.0 (683da25c)"), [FindingId::NodeTooOld]);
        assert_eq!(list_ids_beside(OLDEST_SUPPORTED_VERSION), []);
    }

    #[test]
    fn a_configured_node_is_named_from_20_s_after_the_start_until_it_is_heard() {
        let mut source = ConfigSourceState::new(&ConfigSource::Config("naru.yaml".into()));
        let nodes = ["nuc01", "nuc02"].map(|name| (name.to_owned(), Node::default()));
        source.desired_with_network_facts = Some(DesiredState {
            nodes: nodes.into_iter().collect(),
            ..DesiredState::default()
        });
        let mut gossip = build_isolated_state();
        assert_eq!(gossip.list_findings(&source), []);

        gossip.agent_started_at -= Duration::from_secs(20);
        let findings = gossip.list_findings(&source);
        let found = findings
            .iter()
            .map(|finding| (finding.id(), finding.subject()));
        assert_eq!(
            Vec::from_iter(found),
            [(FindingId::NodeNeverHeard, Some("nuc02"))]
        );

        let address = ([192, 168, 56, 102], 7947).into();
        gossip.known_peers.insert("nuc02".to_owned(), address);
        assert_eq!(gossip.list_findings(&source), []);
    }
}
