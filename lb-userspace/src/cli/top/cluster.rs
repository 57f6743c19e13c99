//! Polls all agents of a cluster for `naru --cluster top`. Each node is sampled at its own pace, so that a dead one
//! does not hold up the others.

use std::{
    collections::BTreeMap,
    net::IpAddr,
    sync::{
        Arc,
        mpsc::{Receiver, Sender, TryRecvError},
    },
    time::{Duration, Instant},
};

use anyhow::{Context, anyhow};
use futures_util::{FutureExt, StreamExt, future::LocalBoxFuture, stream::FuturesUnordered};
use itertools::Itertools;
use k8s_openapi::api::core::v1::Pod;
use lb_api::{ElectionReport, Reply};
use lb_observe::dashboard::{AgentSample, Dashboard, Timestamped};
use serde::{Serialize, de::DeserializeOwned};
use tokio::{runtime::Runtime, time::timeout};

use super::poll::{PollUpdate, schedule_next_sample};
use crate::cli::{
    all_agents::{Agents, Answers, PARALLEL_AGENTS, PodsByNode, ask_each},
    output::escape_controls_in_strings,
    remote::ClusterArgs,
};

/// The interval at which the pods are listed again.
const LISTING_INTERVAL: Duration = Duration::from_secs(10);
/// The time after which the previous rates of a node that has been asked no longer count.
const REPLY_PATIENCE: Duration = Duration::from_secs(5);
/// The longest time between two looks at the schedule and at the selected VIP.
const STEP_INTERVAL: Duration = Duration::from_millis(100);

/// The agents of a cluster, with their latest samples.
pub(super) struct ClusterPoller {
    runtime: Runtime,
    agents: Agents,
    pods: PodsByNode,
    samples: Samples,
}

/// The state of the sampling of each node, and the last merged dashboard.
#[derive(Default)]
struct Samples {
    by_node: BTreeMap<String, NodeSampling>,
    merged: Option<Arc<Dashboard>>,
}

struct NodeSampling {
    /// The latest dashboard of the node, or the reason why there is none.
    latest: Result<Dashboard, String>,
    /// The start of the request that is under way.
    asked_at: Option<Instant>,
    due_at: Instant,
}

/// The outcome of a request.
enum Outcome {
    Pods(anyhow::Result<PodsByNode>),
    Sample(String, anyhow::Result<Box<AgentSample>>),
    Election(anyhow::Result<ElectionReport>),
}

impl ClusterPoller {
    pub(super) fn connect(args: &ClusterArgs) -> anyhow::Result<Self> {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder
            .enable_all()
            .build()
            .context("starting the runtime")?;
        let agents = runtime.block_on(Agents::connect(args))?;
        Ok(Self {
            pods: runtime.block_on(agents.list_pods())?,
            runtime,
            agents,
            samples: Samples::default(),
        })
    }

    /// Samples all nodes and waits for them, except for those that have failed the last time. Fails if none answers.
    pub(super) fn fetch_dashboard(&mut self) -> anyhow::Result<Arc<Dashboard>> {
        let mut pods = self.pods.clone();
        for (node, sampling) in &self.samples.by_node {
            if let Err(reason) = &sampling.latest {
                pods.insert(node.clone(), Err(reason.clone()));
            }
        }
        let sampled = ask_each(&pods, async |pod| fetch_sample(&self.agents, pod).await);
        let Answers { values, unanswered } = self.runtime.block_on(sampled)?;
        let values = values.into_iter().map(|(node, sample)| (node, Ok(sample)));
        let failures = unanswered
            .into_iter()
            .map(|(node, reason)| (node, Err(reason)));
        for (node, result) in values.chain(failures) {
            self.samples.record(node, result, Duration::ZERO);
        }
        self.samples.merge(Instant::now())
    }

    /// Sends a dashboard in every `interval`, and the election result for the selected VIP. Returns when the UI
    /// closes its channels.
    pub(super) fn poll(
        self,
        interval: Duration,
        selected_vips: &Receiver<Option<IpAddr>>,
        updates: &Sender<PollUpdate>,
    ) {
        let (agents, mut pods, mut samples) = (&self.agents, self.pods, self.samples);
        for sampling in samples.by_node.values_mut() {
            sampling.due_at += interval;
        }
        let mut requests: FuturesUnordered<LocalBoxFuture<'_, Outcome>> = FuturesUnordered::new();
        let (mut listing_due_at, mut merge_due_at) = (
            Some(Instant::now() + LISTING_INTERVAL),
            Instant::now() + interval,
        );
        let (mut vip, mut election_due_at, mut is_election_pending) = (None, Instant::now(), false);
        self.runtime.block_on(async {
            loop {
                let now = Instant::now();
                match selected_vips.try_recv() {
                    Ok(selected) => (vip, election_due_at) = (selected, now),
                    Err(TryRecvError::Empty) => {}
                    Err(TryRecvError::Disconnected) => return,
                }
                if listing_due_at.take_if(|due_at| now >= *due_at).is_some() {
                    requests.push(agents.list_pods().map(Outcome::Pods).boxed_local());
                }
                for (node, pod) in samples.start_due_requests(&pods, now) {
                    let request =
                        async move { Outcome::Sample(node, fetch_sample(agents, &pod).await) };
                    requests.push(request.boxed_local());
                }
                if let Some(ip) = vip.filter(|_| !is_election_pending && now >= election_due_at)
                    && let Some(pod) = samples.find_answering_pod(&pods, now)
                {
                    (is_election_pending, election_due_at) = (true, now + interval);
                    let request = async move {
                        let report = fetch(agents, &pod, &["owner", &ip.to_string()]).await;
                        Outcome::Election(report.map(|report| report.value))
                    };
                    requests.push(request.boxed_local());
                }
                let update = if now >= merge_due_at {
                    merge_due_at = now + interval;
                    samples.merge(now).map(PollUpdate::Sample)
                } else {
                    match wait_for_outcome(&mut requests).await {
                        None => continue,
                        Some(Outcome::Sample(node, result)) => {
                            let result = result.map_err(|error| format!("{error:#}"));
                            samples.record(node, result, interval);
                            continue;
                        }
                        Some(Outcome::Pods(listed)) => {
                            listing_due_at = Some(now + LISTING_INTERVAL);
                            match listed {
                                Ok(listed) => {
                                    pods = listed;
                                    continue;
                                }
                                Err(error) => Err(error),
                            }
                        }
                        Some(Outcome::Election(report)) => {
                            is_election_pending = false;
                            report.map(PollUpdate::Election)
                        }
                    }
                };
                let update =
                    update.unwrap_or_else(|error| PollUpdate::Failed(format!("{error:#}")));
                if updates.send(update).is_err() {
                    return;
                }
            }
        });
    }
}

/// Returns the outcome of the next request that ends within [`STEP_INTERVAL`].
async fn wait_for_outcome(
    requests: &mut FuturesUnordered<LocalBoxFuture<'_, Outcome>>,
) -> Option<Outcome> {
    let mut outcomes = requests.chain(futures_util::stream::pending());
    timeout(STEP_INTERVAL, outcomes.next()).await.ok()?
}

async fn fetch_sample(agents: &Agents, pod: &Pod) -> anyhow::Result<Box<AgentSample>> {
    fn wrap<T>(answer: Timestamped<T>, variant: fn(T) -> Reply) -> Timestamped<Reply> {
        Timestamped {
            received_at: answer.received_at,
            value: variant(answer.value),
        }
    }
    let (status, services, backends) = tokio::try_join!(
        fetch(agents, pod, &["status"]),
        fetch(agents, pod, &["services"]),
        fetch(agents, pod, &["backends"]),
    )?;
    let replies = [
        wrap(status, Reply::Status),
        wrap(services, Reply::Services),
        wrap(backends, Reply::Backends),
    ];
    AgentSample::from_replies(replies)
        .map(Box::new)
        .map_err(anyhow::Error::msg)
}

async fn fetch<T: Serialize + DeserializeOwned>(
    agents: &Agents,
    pod: &Pod,
    words: &[&str],
) -> anyhow::Result<Timestamped<T>> {
    let answer = Timestamped::now(agents.ask(pod, words).await?);
    let value = escape_controls_in_strings(&answer.value)?;
    Ok(Timestamped { value, ..answer })
}

impl NodeSampling {
    fn new(now: Instant) -> Self {
        Self {
            latest: Err("no reply yet".to_owned()),
            asked_at: None,
            due_at: now,
        }
    }

    /// Returns the dashboard of the node, or the reason why it has none that is current.
    fn find_current_dashboard(&self, now: Instant) -> Result<&Dashboard, &str> {
        let dashboard = self.latest.as_ref().map_err(String::as_str)?;
        match self
            .asked_at
            .is_some_and(|asked_at| now > asked_at + REPLY_PATIENCE)
        {
            true => Err("no reply yet"),
            false => Ok(dashboard),
        }
    }
}

impl Samples {
    /// Follows the changes of `pods`, and returns the nodes to ask now, those that have waited longest first.
    fn start_due_requests(&mut self, pods: &PodsByNode, now: Instant) -> Vec<(String, Pod)> {
        self.by_node.retain(|node, _| pods.contains_key(node));
        for (node, pod) in pods {
            let sampling = self.by_node.entry(node.clone());
            let sampling = sampling.or_insert_with(|| NodeSampling::new(now));
            if let Err(reason) = pod {
                sampling.latest = Err(reason.clone());
            }
        }
        let under_way = self
            .by_node
            .values()
            .filter_map(|sampling| sampling.asked_at);
        let free_slots = PARALLEL_AGENTS.saturating_sub(under_way.count());
        let due = self.by_node.iter_mut().filter_map(|(node, sampling)| {
            let pod = pods.get(node)?.as_ref().ok()?;
            (sampling.asked_at.is_none() && sampling.due_at <= now).then_some((node, pod, sampling))
        });
        let due = due.sorted_by_key(|(_, _, sampling)| sampling.due_at);
        let started = due.take(free_slots).map(|(node, pod, sampling)| {
            sampling.asked_at = Some(now);
            (node.clone(), pod.clone())
        });
        started.collect()
    }

    fn record(
        &mut self,
        node: String,
        result: Result<Box<AgentSample>, String>,
        interval: Duration,
    ) {
        let now = Instant::now();
        let sampling = self.by_node.entry(node);
        let sampling = sampling.or_insert_with(|| NodeSampling::new(now));
        sampling.due_at = match (sampling.asked_at.take(), &result) {
            (Some(asked_at), Ok(_)) => schedule_next_sample(asked_at, interval),
            _ => now + interval,
        };
        sampling.latest =
            result.map(|sample| Dashboard::new(*sample, sampling.latest.as_ref().ok()));
    }

    fn find_answering_pod(&self, pods: &PodsByNode, now: Instant) -> Option<Pod> {
        let mut nodes = self.by_node.iter();
        let (node, _) = nodes.find(|(_, sampling)| sampling.find_current_dashboard(now).is_ok())?;
        pods.get(node)?.clone().ok()
    }

    fn merge(&mut self, now: Instant) -> anyhow::Result<Arc<Dashboard>> {
        let results = self.by_node.iter().map(|(node, sampling)| {
            let dashboard = sampling.find_current_dashboard(now);
            dashboard.map_err(|reason| {
                (
                    node.clone(),
                    lb_model::escape_control_characters(reason).into_owned(),
                )
            })
        });
        let (dashboards, unanswered): (Vec<_>, BTreeMap<_, _>) = results.partition_result();
        let first_reason = unanswered.values().next().cloned().unwrap_or_default();
        let merged = Dashboard::merge(&dashboards, unanswered, self.merged.as_deref());
        let merged = merged.ok_or_else(|| anyhow!("no agent answers: {first_reason}"))?;
        Ok(Arc::clone(self.merged.insert(Arc::new(merged))))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::{
        super::{headline::format_header_lines, tests::synthetic_sample},
        *,
    };

    const INTERVAL: Duration = Duration::from_secs(1);

    fn record(samples: &mut Samples, node: &str, (start, seconds): (Instant, u64)) {
        let sample = Box::new(synthetic_sample(start, seconds, &[]));
        samples.record(node.to_owned(), Ok(sample), INTERVAL);
    }

    #[test]
    fn rates_add_up_and_do_not_jump_when_a_node_begins_to_answer() {
        let (mut samples, start) = (Samples::default(), Instant::now());
        let read_rates = |samples: &mut Samples| {
            let merged = samples.merge(start).unwrap();
            let rates = [
                merged.total_rates,
                merged.service_rates[0],
                merged.backend_rates[0],
            ];
            rates.map(|rates| rates.unwrap().packets_in_per_second)
        };
        record(&mut samples, "nuc01", (start, 100));
        record(&mut samples, "nuc01", (start, 101));
        let of_one_node = read_rates(&mut samples);
        assert!(of_one_node[0] > 0.0);
        record(&mut samples, "nuc02", (start, 101));
        assert_eq!(read_rates(&mut samples), of_one_node);
        record(&mut samples, "nuc02", (start, 102));
        assert_eq!(read_rates(&mut samples), of_one_node.map(|rate| 2.0 * rate));
    }

    #[test]
    fn a_node_that_hangs_is_named_and_the_others_are_still_asked() {
        let (mut samples, start) = (Samples::default(), Instant::now());
        let pods = PodsByNode::from([
            ("nuc01".to_owned(), Ok(Pod::default())),
            ("nuc02".to_owned(), Ok(Pod::default())),
            ("nuc03".to_owned(), Err("no image".to_owned())),
        ]);
        let list_asked = |samples: &mut Samples, seconds| {
            let asked = samples.start_due_requests(&pods, start + Duration::from_secs(seconds));
            asked.iter().map(|(node, _)| node).join(" ")
        };
        assert_eq!(list_asked(&mut samples, 0), "nuc01 nuc02");
        assert!(samples.merge(start).is_err());
        record(&mut samples, "nuc01", (start, 1));
        record(&mut samples, "nuc02", (start, 1));
        assert_eq!(list_asked(&mut samples, 0), "");
        assert_eq!(list_asked(&mut samples, 1000).len(), "nuc01 nuc02".len());
        record(&mut samples, "nuc02", (start, 2));
        assert_eq!(list_asked(&mut samples, 2000), "nuc02");
        let [nodes, ..] =
            format_header_lines(&samples.merge(start + Duration::from_secs(2000)).unwrap());
        assert!(
            nodes.ends_with("on 1 of 3 nodes; no answer from nuc01, nuc03"),
            "{nodes}"
        );
    }
}
