//! Reports the nodes of a cluster that should run an agent, but have none.
//!
//! Gossip cannot tell whether such a node is meant to have an agent, or why it has none. So one agent asks the API
//! server, and only while a Node is no member of the group.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use lb_findings::{Finding, FindingId, Symptom};
use lb_group::election::EXCLUDE_LB_LABEL;
use lb_install::remote::coverage::{Coverage, DaemonSetName, LabelsByNode, read_coverage};
use lb_model::{DesiredState, Endpoint, TrafficPolicy, label_service};
use lb_source::cluster::KubeSource;
use tokio::{sync::watch, time::sleep};

use crate::{peers::members::GossipState, state::source::ConfigSourceState};

/// The time for which a node may be without an agent. A pull of the image or an upgrade takes less.
const REPORT_DELAY: Duration = Duration::from_secs(60);
/// The pause between two inquiries, and its increase for each node, because a node can cost a request.
const INQUIRY_INTERVAL: Duration = Duration::from_secs(10);
const INQUIRY_INTERVAL_PER_NODE: Duration = Duration::from_millis(100);

/// Asks the API server about the nodes that are absent from the group.
pub(super) struct MissingAgentCheck {
    absent_nodes: watch::Sender<LabelsByNode>,
    answers: watch::Receiver<Answers>,
}

/// What the API server has said about the absent nodes.
#[derive(Debug, Default)]
struct Answers {
    /// The state of each node, and the time since which it has been of that kind.
    coverage: BTreeMap<String, (Coverage, Instant)>,
    /// The latest error, and the time since which the inquiries fail.
    failure: Option<(String, Instant)>,
}

/// The facts about the group that decide what the absence of an agent means.
pub(super) struct Group<'a> {
    pub(super) desired: &'a DesiredState,
    pub(super) ignores_exclude_label: bool,
    /// Returns whether a node has ever been heard by gossip.
    pub(super) is_known: &'a dyn Fn(&str) -> bool,
}

impl MissingAgentCheck {
    pub(super) fn start(cluster: KubeSource, daemon_set: DaemonSetName) -> Self {
        let (absent_nodes, mut questions) = watch::channel(LabelsByNode::new());
        let (sender, answers) = watch::channel(Answers::default());
        tokio::spawn(async move {
            let mut client = None;
            while questions.wait_for(|nodes| !nodes.is_empty()).await.is_ok() {
                let nodes = questions.borrow().clone();
                let inquiry = async {
                    let client = match &mut client {
                        Some(client) => client,
                        unset => unset.insert(cluster.client().await?),
                    };
                    read_coverage(client, &daemon_set, &nodes).await
                };
                let result = inquiry.await;
                sender.send_modify(|answers| answers.record(result, Instant::now()));
                let count = u32::try_from(nodes.len()).unwrap_or(u32::MAX);
                sleep(INQUIRY_INTERVAL + INQUIRY_INTERVAL_PER_NODE * count).await;
                if questions.borrow().is_empty() {
                    sender.send_replace(Answers::default());
                }
            }
        });
        Self {
            absent_nodes,
            answers,
        }
    }

    /// Selects the nodes to ask about. Only the first member with this version asks, because a member with another
    /// one may not know this check.
    pub(super) fn select_absent_nodes(&self, gossip: &GossipState, source: &ConfigSourceState) {
        let members = &gossip.membership_view.members;
        let own = members.iter().find(|(name, _)| gossip.is_this_node(name));
        let is_inquirer = own.is_some_and(|(_, own)| {
            gossip.is_this_node_ranked_first_by(|state| state.version != own.state.version)
        });
        // An agent that keeps crashing is a starting member now and then.
        let is_absent = |name: &String| {
            let member = members.get(name);
            !gossip.is_this_node(name)
                && member.is_none_or(|member| member.state.vip_election_state.starting)
        };
        let absent = source
            .nodes()
            .filter(|(name, _)| is_inquirer && is_absent(name));
        let absent = absent.map(|(name, node)| (name.clone(), node.labels.clone()));
        self.absent_nodes.send_replace(absent.collect());
    }

    /// Adds the findings about absent nodes to `findings`, and removes the guesses that the API server has refuted.
    pub(super) fn amend_findings(&self, findings: &mut Vec<Finding>, group: &Group<'_>) {
        let absent = self.absent_nodes.borrow();
        (self.answers.borrow()).amend_findings(findings, &absent, group, Instant::now());
    }
}

impl Answers {
    fn record(&mut self, result: anyhow::Result<BTreeMap<String, Coverage>>, now: Instant) {
        let failure = self.failure.take();
        match result {
            Ok(latest) => {
                let add_start = |(node, coverage): (String, Coverage)| {
                    let previous = self.coverage.get(&node).filter(|(previous, _)| {
                        std::mem::discriminant(previous) == std::mem::discriminant(&coverage)
                    });
                    let since = previous.map_or(now, |(_, since)| *since);
                    (node, (coverage, since))
                };
                self.coverage = latest.into_iter().map(add_start).collect();
            }
            Err(error) => {
                let since = failure.map_or(now, |(_, since)| since);
                self.failure = Some((format!("{error:#}"), since));
            }
        }
    }

    fn amend_findings(
        &self,
        findings: &mut Vec<Finding>,
        absent: &LabelsByNode,
        group: &Group<'_>,
        now: Instant,
    ) {
        let is_overdue = |since: &Instant| now >= *since + REPORT_DELAY;
        let answers = self.coverage.iter();
        for (node, (coverage, since)) in answers.filter(|(node, _)| absent.contains_key(*node)) {
            let says_unheard = |finding: &Finding| {
                finding.id() == FindingId::NodeNeverHeard && finding.subject() == Some(node)
            };
            if matches!(coverage, Coverage::Unselected | Coverage::Missing(_)) {
                findings.retain(|finding| !says_unheard(finding));
            }
            match coverage {
                _ if !is_overdue(since) => {}
                Coverage::Missing(diagnosis) => {
                    let effect = describe_effect(node, absent, group);
                    let cause = format!(
                        "node {node} has no running agent{} ({})",
                        effect
                            .as_ref()
                            .map(|effect| format!(", so {effect}"))
                            .unwrap_or_default(),
                        diagnosis.cause
                    );
                    findings.push(
                        Finding::new(FindingId::AgentMissing, node, cause)
                            .with_remedy(&diagnosis.remedy)
                            .with_symptoms([Symptom::AgentAbsent(node.clone())])
                            .demote_unless(effect.is_some()),
                    );
                }
                Coverage::Running
                    if !(group.is_known)(node) && !findings.iter().any(says_unheard) =>
                {
                    let cause = format!("the agent on node {node} runs, but has never been heard");
                    findings.push(Finding::new(FindingId::NodeNeverHeard, node, cause));
                }
                Coverage::Running | Coverage::Unselected | Coverage::NodeNotReady => {}
            }
        }
        let is_outage = |finding: &Finding| finding.id() == FindingId::SourceUnreachable;
        if let Some((error, since)) = &self.failure
            && is_overdue(since)
            && !absent.is_empty()
            && !findings.iter().any(is_outage)
        {
            let cause = format!("it is unknown why a node has no agent: {error}");
            findings.push(
                Finding::new(
                    FindingId::TaskFailed,
                    "the check of the agents' pods",
                    cause,
                )
                .with_remedy("apply the roles of this version, as an upgrade does"),
            );
        }
    }
}

/// Returns how clients suffer from the lack of an agent on `node`, if they do.
fn describe_effect(node: &str, absent: &LabelsByNode, group: &Group<'_>) -> Option<String> {
    let desired = group.desired;
    if !desired.coexists_with_kube_proxy {
        return Some("its pods reach no new cluster IP".to_owned());
    }
    let may_announce = |labels: &BTreeMap<String, String>| {
        group.ignores_exclude_label || !labels.contains_key(EXCLUDE_LB_LABEL)
    };
    if !absent.get(node).is_some_and(may_announce) {
        return None;
    }
    let has_announcer = |name: &String| {
        let labels = desired.nodes.get(name).map(|node| &node.labels);
        !absent.contains_key(name) && labels.is_some_and(may_announce)
    };
    let has_any_announcer = desired.nodes.keys().any(has_announcer);
    let mut services = desired.services.iter();
    let (name, _) = services.find(|(_, service)| {
        let endpoints = service.endpoints.values();
        let endpoints = endpoints.filter(|endpoint| Endpoint::is_usable(endpoint));
        let mut hosts = endpoints.filter_map(|endpoint| endpoint.node.as_ref());
        !service.frontends.is_empty()
            && match service.external_policy {
                TrafficPolicy::Cluster => !has_any_announcer,
                TrafficPolicy::Local => {
                    hosts.clone().any(|host| host == node) && !hosts.any(has_announcer)
                }
            }
    })?;
    Some(format!(
        "no node serves the address of {}",
        label_service(&name.0)
    ))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use anyhow::anyhow;
    use lb_model::{CauseAndRemedy, EndpointCondition, Frontend, Node, Service, ServiceName};

    use super::*;

    /// A cluster of `nuc01`, which has an agent, and `nuc02`.
    struct Cluster {
        desired: DesiredState,
        answers: Answers,
        start: Instant,
    }

    impl Cluster {
        fn new() -> Self {
            let nodes = ["nuc01", "nuc02"].map(|name| (name.to_owned(), Node::default()));
            Self {
                desired: DesiredState {
                    nodes: nodes.into(),
                    ..DesiredState::default()
                },
                answers: Answers::default(),
                start: Instant::now(),
            }
        }

        fn answer(&mut self, seconds: u64, coverage: Coverage) {
            let coverage = [("nuc02".to_owned(), coverage)].into();
            (self.answers).record(Ok(coverage), self.start + Duration::from_secs(seconds));
        }

        fn amend(&self, seconds: u64, mut findings: Vec<Finding>) -> Vec<Finding> {
            let absent = self.desired.nodes.iter().skip(1);
            let absent = absent.map(|(name, node)| (name.clone(), node.labels.clone()));
            let group = Group {
                desired: &self.desired,
                ignores_exclude_label: false,
                is_known: &|_| false,
            };
            let now = self.start + Duration::from_secs(seconds);
            (self.answers).amend_findings(&mut findings, &absent.collect(), &group, now);
            findings
        }

        fn add_service(&mut self, external_policy: TrafficPolicy, hosts: &[&str]) {
            let endpoints = (1..).zip(hosts).map(|(number, host)| {
                let endpoint = Endpoint {
                    weight: 1,
                    condition: EndpointCondition::Ready,
                    node: Some((*host).to_owned()),
                    name: None,
                    hints: None,
                };
                (([10, 244, 0, number], 80).into(), endpoint)
            });
            let service = Service {
                frontends: [Frontend::parse("192.0.2.1:80/tcp").unwrap()].into(),
                endpoints: endpoints.collect(),
                external_policy,
                ..Service::default()
            };
            (self.desired.services).insert(ServiceName("shop/web:80".to_owned()), service);
        }
    }

    fn build_missing(reason: &str) -> Coverage {
        Coverage::Missing(CauseAndRemedy::new(reason, "run `naru install`"))
    }

    fn guess_at_gossip() -> Vec<Finding> {
        vec![Finding::new(FindingId::NodeNeverHeard, "nuc02", "unheard")]
    }

    #[test]
    fn a_ready_node_is_reported_after_a_minute_without_an_agent_until_it_is_deleted() {
        let mut cluster = Cluster::new();
        cluster.answer(0, Coverage::NodeNotReady);
        assert_eq!(cluster.amend(100, Vec::new()), []);
        cluster.answer(100, build_missing("ErrImagePull"));
        cluster.answer(150, build_missing("ImagePullBackOff"));
        assert_eq!(cluster.amend(159, guess_at_gossip()), []);

        let [finding] = &cluster.amend(160, guess_at_gossip())[..] else {
            panic!("not one finding");
        };
        assert!(finding.id() == FindingId::AgentMissing && finding.is_trouble());
        assert_eq!(
            finding.to_string(),
            "node nuc02 has no running agent, so its pods reach no new cluster IP (ImagePullBackOff); run \
             `naru install`"
        );
        cluster.desired.nodes.remove("nuc02");
        assert_eq!(cluster.amend(161, Vec::new()), []);
    }

    #[test]
    fn beside_kube_proxy_it_is_a_trouble_only_if_an_address_needs_that_node() {
        for (policy, hosts, is_first_node_excluded, is_trouble) in [
            (TrafficPolicy::Cluster, &["nuc02"][..], false, false),
            (TrafficPolicy::Cluster, &["nuc01"], true, true),
            (TrafficPolicy::Local, &["nuc02"], false, true),
            (TrafficPolicy::Local, &["nuc01", "nuc02"], false, false),
            (TrafficPolicy::Local, &[], false, false),
        ] {
            let mut cluster = Cluster::new();
            cluster.desired.coexists_with_kube_proxy = true;
            cluster.add_service(policy, hosts);
            let label =
                is_first_node_excluded.then(|| (EXCLUDE_LB_LABEL.to_owned(), String::new()));
            cluster
                .desired
                .nodes
                .get_mut("nuc01")
                .unwrap()
                .labels
                .extend(label);
            cluster.answer(0, build_missing("ErrImagePull"));
            let findings = cluster.amend(60, Vec::new());
            assert_eq!(findings[0].is_trouble(), is_trouble, "{policy:?} {hosts:?}");
        }
    }

    #[test]
    fn gossip_is_blamed_only_for_an_agent_that_runs() {
        let mut cluster = Cluster::new();
        cluster.answer(0, Coverage::Unselected);
        assert_eq!(cluster.amend(60, guess_at_gossip()), []);
        cluster.answer(60, Coverage::Running);
        assert_eq!(cluster.amend(120, guess_at_gossip()), guess_at_gossip());
        assert_eq!(
            cluster.amend(120, Vec::new())[0].id(),
            FindingId::NodeNeverHeard
        );
    }

    #[test]
    fn a_lasting_refusal_by_the_api_server_is_reported() {
        let mut cluster = Cluster::new();
        cluster.answers.record(Err(anyhow!("403")), cluster.start);
        assert_eq!(cluster.amend(59, Vec::new()), []);
        assert_eq!(cluster.amend(60, Vec::new())[0].id(), FindingId::TaskFailed);
        cluster.answer(61, Coverage::NodeNotReady);
        assert_eq!(cluster.amend(200, Vec::new()), []);
    }
}
