//! Finds the differences between the outcomes of one probe in the two clusters.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    machine::Machine,
    worker::{Answer, Failure, Outcome, Target},
};

/// The owner of the source address that a server saw.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Source {
    Machine(Machine),
    /// The address that the client asked, if no machine has it.
    ServiceAddress,
    Unknown,
}

/// An endpoint and its target port.
pub(crate) type Backend = (Machine, u16);

/// The outcomes of a probe's new sockets in one cluster.
#[derive(Clone, Debug, Default)]
pub(crate) struct Samples {
    pub(crate) sources_by_backend: BTreeMap<Backend, BTreeSet<Source>>,
    pub(crate) failures: BTreeSet<Failure>,
}

/// The answering backends and the failures of a probe's new sockets.
pub(crate) type Reach = BTreeSet<Result<Backend, Failure>>;

/// The outcome of a request on a socket that was opened before a change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Fate {
    /// The backend that answered before the change still answers, on the same target port.
    Stays,
    /// Another backend answers, which new sockets may also get.
    Moves,
    /// Another backend answers, which new sockets do not get.
    Strays,
    Fails(Failure),
}

#[derive(Debug)]
pub(crate) enum Difference {
    /// New sockets reach other backends, or fail in another way.
    Reach { kube_proxy: Reach, naru: Reach },
    /// An endpoint sees another source address.
    Source {
        endpoint: Machine,
        kube_proxy: BTreeSet<Source>,
        naru: BTreeSet<Source>,
    },
    /// A socket that `endpoint` answered before the change has another fate.
    OpenSocket {
        endpoint: Machine,
        kube_proxy: Fate,
        naru: Fate,
    },
}

impl Samples {
    pub(crate) fn add_outcomes(&mut self, target: Target, outcomes: Vec<Outcome>) {
        for outcome in outcomes {
            match outcome.result {
                Ok(answer) => {
                    let backend = (answer.endpoint, answer.target_port);
                    let sources = self.sources_by_backend.entry(backend).or_default();
                    sources.insert(classify_source(target, answer));
                }
                Err(failure) => drop(self.failures.insert(failure)),
            }
        }
    }

    fn summarize_reach(&self) -> Reach {
        let backends = self.sources_by_backend.keys().copied().map(Ok);
        let failures = self.failures.iter().cloned().map(Err);
        backends.chain(failures).collect()
    }
}

fn classify_source(target: Target, answer: Answer) -> Source {
    match Machine::find_by_address(answer.source) {
        Some(machine) => Source::Machine(machine),
        None if answer.source == target.address.ip().to_canonical() => Source::ServiceAddress,
        None => Source::Unknown,
    }
}

/// Compares the outcomes of new sockets.
///
/// With session affinity, each cluster binds the client to a backend of its own choice. Naru's
/// choice then only has to be among those that kube-proxy uses `without_affinity`.
pub(crate) fn compare_new_sockets(
    kube_proxy: &Samples,
    without_affinity: &Samples,
    naru: &Samples,
) -> Vec<Difference> {
    let mut expected = kube_proxy.clone();
    let backends = |samples: &Samples| Vec::from_iter(samples.sources_by_backend.keys().copied());
    if let ([_], [backend]) = (&backends(kube_proxy)[..], &backends(naru)[..])
        && let Some(sources) = without_affinity.sources_by_backend.get(backend)
    {
        expected.sources_by_backend = [(*backend, sources.clone())].into();
    }
    let mut differences = Vec::new();
    if expected.summarize_reach() != naru.summarize_reach() {
        differences.push(Difference::Reach {
            kube_proxy: expected.summarize_reach(),
            naru: naru.summarize_reach(),
        });
    }
    for (backend, sources) in &naru.sources_by_backend {
        let expected = expected.sources_by_backend.get(backend);
        if let Some(expected) = expected.filter(|expected| *expected != sources) {
            differences.push(Difference::Source {
                endpoint: backend.0,
                kube_proxy: expected.clone(),
                naru: sources.clone(),
            });
        }
    }
    differences
}

/// Pairs the sockets that the same endpoint had answered on `previous_port` in both clusters.
/// Returns that endpoint, and the fates with kube-proxy and with Naru.
pub(crate) fn pair_open_sockets(
    [kube_proxy, naru]: &[Vec<Outcome>; 2],
    previous_port: u16,
    is_in_use: impl Fn(Backend) -> bool,
) -> Vec<(Machine, [Fate; 2])> {
    let pair_with_naru = |first: &Outcome| {
        let endpoint = first.previous_endpoint?;
        let mut candidates = naru.iter();
        let second = candidates.find(|second| second.previous_endpoint == Some(endpoint))?;
        let classify_fate = |outcome: &Outcome| match &outcome.result {
            Ok(answer) => match (answer.endpoint, answer.target_port) {
                backend if backend == (endpoint, previous_port) => Fate::Stays,
                backend if is_in_use(backend) => Fate::Moves,
                _ => Fate::Strays,
            },
            Err(failure) => Fate::Fails(failure.clone()),
        };
        Some((endpoint, [first, second].map(classify_fate)))
    };
    kube_proxy.iter().filter_map(pair_with_naru).collect()
}
