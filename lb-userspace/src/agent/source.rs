//! What the newest valid source wants, and what there is to know of the source itself.

use std::{collections::BTreeSet, net::IpAddr};

use lb_model::{Census, Desired, Node};
use lb_source::{Loaded, Source};
use prometheus_client::metrics::histogram::Histogram;
use tokio::time::Instant;

use crate::{control::SourceStatus, observe::metrics};

/// The source, as far as it was heard.
pub(super) struct Wanted {
    /// None before the first that is valid.
    pub(super) desired: Option<Desired>,
    pub(super) status: SourceStatus,
    /// The endpoints of which it does not say where they are.
    unplaced: Census,
    /// When the first word came of what it says and the maps do not hold yet.
    heard: Option<Instant>,
    /// How long such took, in seconds.
    pub(super) durations: Histogram,
}

impl Wanted {
    pub(super) fn new(source: &Source) -> Self {
        let from = match source {
            Source::Manifests(dir) => format!("manifests in {}", dir.display()),
            Source::Config(file) => format!("configuration file {}", file.display()),
            Source::Flags(_) => "command line".to_owned(),
            Source::Cluster(cluster) => match &cluster.kubeconfig {
                Some(file) => format!("the cluster in {}", file.display()),
                None => "the cluster".to_owned(),
            },
        };
        Self {
            desired: None,
            status: SourceStatus {
                from,
                ..SourceStatus::default()
            },
            unplaced: Census::of(|it| it.node.is_none()),
            heard: None,
            durations: metrics::durations(),
        }
    }

    /// The nodes that it knows.
    pub(super) fn nodes(&self) -> impl Iterator<Item = (&String, &Node)> {
        self.desired.iter().flat_map(|it| &it.nodes)
    }

    /// Whether this node is about to be removed, or is no more among those that the source knows.
    pub(super) fn is_leaving(&self, node: &str) -> bool {
        let nodes = self.desired.as_ref().map(|it| &it.nodes);
        let nodes = nodes.filter(|it| !it.is_empty());
        nodes.is_some_and(|it| it.get(node).is_none_or(|it| it.leaving))
    }

    /// Where endpoints are of which it does not say which node that is.
    pub(super) fn unplaced(&mut self) -> BTreeSet<IpAddr> {
        if let Some(desired) = &self.desired {
            self.unplaced.follow(&desired.services);
        }
        self.unplaced.addresses().collect()
    }

    /// Notes when the first word of a change came.
    pub(super) fn hear(&mut self, since: Instant) {
        self.heard.get_or_insert(since);
    }

    /// Notes that the maps hold what it wants.
    pub(super) fn is_in_force(&mut self) {
        if let Some(heard) = self.heard.take() {
            let took = heard.elapsed();
            self.durations.observe(took.as_secs_f64());
            tracing::debug!("{took:.1?} from the first notice of a change to the maps");
        }
        self.status.current = self.status.problems.is_empty();
    }

    /// Has the log say once more what there is to know of it.
    pub(super) fn tell_anew(&mut self) {
        self.status.notes.clear();
        self.status.problems.clear();
    }

    /// Remembers what there is to know of it, and tells what is new.
    pub(super) fn note(&mut self, loaded: &Loaded) {
        self.status.stale = loaded.is_stale();
        let mut told = std::mem::take(&mut self.status.notes);
        told.append(&mut self.status.problems);
        for note in &loaded.notes {
            let text = note.to_string();
            match note.refused {
                _ if told.contains(&text) => {}
                true => tracing::warn!("{text}"),
                false => tracing::info!("{text}"),
            }
            match note.is_problem() {
                true => self.status.problems.push(text),
                false => self.status.notes.push(text),
            }
        }
    }

    /// Remembers why nothing of it is taken over, and that `what` stays in force.
    pub(super) fn refuse(&mut self, problems: impl IntoIterator<Item = impl ToString>, what: &str) {
        let problems = problems.into_iter().map(|it| it.to_string());
        self.status.problems = problems.collect();
        self.status.current = false;
        let problems = self.status.problems.join("\n");
        tracing::error!("refused; {what} stays in force\n{problems}");
    }
}
