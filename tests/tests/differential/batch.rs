//! Runs the scenarios of several seeds at once in both clusters, and compares the outcomes.

use std::{collections::BTreeMap, panic::resume_unwind, thread};

use crate::{
    allowed::Finding,
    cluster::Cluster,
    compare::{self, Difference, Fate, Samples},
    machine::Machine,
    scenario::{Probe, STEPS, Scenario},
    service::Service,
    worker::{Outcome, Task},
};

/// The requests of a probe in each round. kube-proxy chooses endpoints at random, so a probe goes
/// on to the next round while it shows an unexplained difference. All rounds together miss one of
/// four endpoints with a probability below 10⁻⁹.
const REQUESTS_BY_ROUND: [usize; 4] = [4, 8, 20, 48];

/// The cluster with kube-proxy, and the one with Naru.
pub(crate) type Clusters = [Cluster; 2];

/// The results of all batches.
#[derive(Default)]
pub(crate) struct Tally {
    pub(crate) probes: usize,
    /// The probes that an endpoint answered in both clusters.
    pub(crate) answered_probes: usize,
    pub(crate) open_sockets: usize,
    pub(crate) allowed_by_identifier: BTreeMap<&'static str, usize>,
    pub(crate) unexplained_by_seed: BTreeMap<u64, Vec<String>>,
}

/// The observations of one probe at one step.
struct Observation<'a> {
    seed: u64,
    probe: &'a Probe,
    previous: &'a Service,
    service: &'a Service,
    /// The key under which the workers keep the probe's sockets open.
    key: usize,
    resumed: [Vec<Outcome>; 2],
    samples: [Samples; 2],
    /// kube-proxy's outcomes for the Service's copy without session affinity.
    without_affinity: Samples,
}

pub(crate) fn run_batch(clusters: &mut Clusters, scenarios: &[Scenario], tally: &mut Tally) {
    for step in 0..STEPS {
        let mut objects = Vec::new();
        let mut observations = Vec::new();
        for scenario in scenarios {
            let service = &scenario.service_by_step[step];
            objects.extend(service.build_objects());
            if service.has_affinity {
                objects.extend(service.copy_without_affinity().build_objects());
            }
            for probe in &scenario.probes {
                observations.push(Observation {
                    seed: scenario.seed,
                    probe,
                    previous: &scenario.service_by_step[step.saturating_sub(1)],
                    service,
                    key: observations.len(),
                    resumed: Default::default(),
                    samples: Default::default(),
                    without_affinity: Samples::default(),
                });
            }
        }
        run_in_both(clusters, |_, cluster| cluster.apply_objects(&objects));
        resume_open_sockets(clusters, &mut observations);
        for count in REQUESTS_BY_ROUND {
            let unsettled = observations.iter_mut().filter(|observation| {
                let findings = observation.list_findings();
                count == REQUESTS_BY_ROUND[0] || findings.iter().any(may_be_chance)
            });
            let keeps_sockets = step + 1 < STEPS;
            sample_new_sockets(
                clusters,
                &mut unsettled.collect::<Vec<_>>(),
                count,
                keeps_sockets,
            );
        }
        for observation in &observations {
            tally.add_observation(step, observation);
        }
    }
}

/// Returns whether a finding is unexplained and could go away with more samples.
fn may_be_chance(finding: &Finding<'_>) -> bool {
    let depends_on_samples = match &finding.difference {
        Difference::Reach { kube_proxy, naru } => {
            kube_proxy.iter().any(Result::is_ok) && naru.iter().any(Result::is_ok)
        }
        Difference::Source { .. } => false,
        Difference::OpenSocket {
            kube_proxy, naru, ..
        } => [kube_proxy, naru].contains(&&Fate::Strays),
    };
    depends_on_samples && finding.find_explanation().is_none()
}

/// Calls `work` for both clusters concurrently, with the cluster's index.
fn run_in_both<T: Send>(
    clusters: &mut Clusters,
    work: impl Fn(usize, &mut Cluster) -> T + Sync,
) -> [T; 2] {
    let [kube_proxy, naru] = clusters;
    thread::scope(|scope| {
        let first = scope.spawn(|| work(0, kube_proxy));
        let second = work(1, naru);
        let first = first.join().unwrap_or_else(|panic| resume_unwind(panic));
        [first, second]
    })
}

fn resume_open_sockets(clusters: &mut Clusters, observations: &mut [Observation<'_>]) {
    let tasks = observations.iter();
    let tasks = tasks.map(|observation| (observation.probe.client, Task::Resume(observation.key)));
    let tasks: Vec<_> = tasks.collect();
    let [kube_proxy, naru] = run_in_both(clusters, |_, cluster| cluster.run_tasks(&tasks));
    for (observation, outcomes) in observations
        .iter_mut()
        .zip(kube_proxy.into_iter().zip(naru))
    {
        observation.resumed = outcomes.into();
    }
}

fn sample_new_sockets(
    clusters: &mut Clusters,
    observations: &mut [&mut Observation<'_>],
    count: usize,
    keeps_sockets: bool,
) {
    let build_task = |probe: &Probe, service: &Service, keep_as| -> (Machine, Task) {
        let task = Task::Sample {
            target: probe.resolve_target(service),
            count,
            keep_as,
        };
        (probe.client, task)
    };
    let mut tasks = Vec::new();
    for observation in &*observations {
        let keep_as = keeps_sockets.then_some(observation.key);
        tasks.push(build_task(observation.probe, observation.service, keep_as));
    }
    for Observation { probe, service, .. } in observations.iter().map(|observation| &**observation)
    {
        if service.has_affinity {
            tasks.push(build_task(probe, &service.copy_without_affinity(), None));
        }
    }
    let tasks_by_cluster = [&tasks[..], &tasks[..observations.len()]];
    let run_tasks =
        |index: usize, cluster: &mut Cluster| cluster.run_tasks(tasks_by_cluster[index]);
    let mut outcomes = run_in_both(clusters, run_tasks).map(Vec::into_iter);
    for observation in &mut *observations {
        let target = observation.probe.resolve_target(observation.service);
        for (samples, outcomes) in observation.samples.iter_mut().zip(&mut outcomes) {
            samples.add_outcomes(target, outcomes.next().unwrap());
        }
    }
    for observation in observations {
        if observation.service.has_affinity {
            let copy = observation.service.copy_without_affinity();
            let target = observation.probe.resolve_target(&copy);
            let samples = &mut observation.without_affinity;
            samples.add_outcomes(target, outcomes[0].next().unwrap());
        }
    }
}

// === impl Observation ===

impl<'a> Observation<'a> {
    fn pair_open_sockets(&self) -> Vec<(Machine, [Fate; 2])> {
        let previous_port = self.previous.ports[self.probe.port_index].target_port;
        compare::pair_open_sockets(&self.resumed, previous_port, |backend| {
            let mut references = [&self.samples[0], &self.without_affinity].into_iter();
            references.any(|samples| samples.sources_by_backend.contains_key(&backend))
        })
    }

    fn list_findings(&self) -> Vec<Finding<'a>> {
        let [kube_proxy, naru] = &self.samples;
        let mut differences =
            compare::compare_new_sockets(kube_proxy, &self.without_affinity, naru);
        for (endpoint, [kube_proxy, naru]) in self.pair_open_sockets() {
            if kube_proxy != naru {
                differences.push(Difference::OpenSocket {
                    endpoint,
                    kube_proxy,
                    naru,
                });
            }
        }
        let add_circumstances = |difference| Finding {
            probe: self.probe,
            previous: self.previous,
            service: self.service,
            difference,
        };
        differences.into_iter().map(add_circumstances).collect()
    }
}

// === impl Tally ===

impl Tally {
    fn add_observation(&mut self, step: usize, observation: &Observation<'_>) {
        let is_answered = |samples: &Samples| !samples.sources_by_backend.is_empty();
        self.probes += 1;
        self.answered_probes += usize::from(observation.samples.iter().all(is_answered));
        self.open_sockets += observation.pair_open_sockets().len();
        for finding in observation.list_findings() {
            if let Some(identifier) = finding.find_explanation() {
                *self.allowed_by_identifier.entry(identifier).or_default() += 1;
                continue;
            }
            let Finding {
                probe,
                previous,
                service,
                difference,
                ..
            } = finding;
            let (seed, address) = (observation.seed, probe.resolve_target(service).address);
            let text = format!(
                "seed {seed}, step {step}: {difference:?}\n  to {address}: {probe:?}\n  \
                 now: {service:?}\n  before: {previous:?}"
            );
            self.unexplained_by_seed.entry(seed).or_default().push(text);
        }
    }
}
