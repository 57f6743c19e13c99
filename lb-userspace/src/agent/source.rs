//! The latest valid configuration from the source, and the status of the source itself.

use std::{collections::BTreeSet, net::IpAddr};

use lb_model::{DesiredState, EndpointCounts, Node};
use lb_source::{LoadedSource, Source};
use prometheus_client::metrics::histogram::Histogram;
use tokio::time::Instant;

use crate::{control::SourceStatus, observe::metrics};

/// The latest valid configuration from the source (files, flags or Kubernetes), with its
/// diagnostics and reconcile timing.
pub(super) struct SourceState {
    /// The source's latest valid desired state, with unusable addresses, IPv6 prefixes and DHCP
    /// leases added. `None` until the source has been valid once.
    pub(super) desired_with_network_facts: Option<DesiredState>,
    pub(super) status: SourceStatus,
    /// An incrementally updated index of the endpoints that have no `nodeName`.
    endpoints_without_node: EndpointCounts,
    /// The arrival time of the oldest source change that is not yet applied to the maps.
    oldest_pending_change_at: Option<Instant>,
    /// A histogram of the seconds from the arrival of a source change until the maps are updated.
    pub(super) reconcile_durations: Histogram,
}

impl SourceState {
    pub(super) fn new(source: &Source) -> Self {
        let description = match source {
            Source::Manifests(dir) => format!("manifests in {}", dir.display()),
            Source::Config(file) => format!("configuration file {}", file.display()),
            Source::Flags(_) => "command line".to_owned(),
            Source::Cluster(cluster) => match &cluster.kubeconfig {
                Some(file) => format!("the cluster in {}", file.display()),
                None => "the cluster".to_owned(),
            },
        };
        Self {
            desired_with_network_facts: None,
            status: SourceStatus {
                description,
                ..SourceStatus::default()
            },
            endpoints_without_node: EndpointCounts::with_filter(|endpoint| endpoint.node.is_none()),
            oldest_pending_change_at: None,
            reconcile_durations: metrics::new_reconcile_histogram(),
        }
    }

    /// Returns the nodes that the source defines, with their names.
    pub(super) fn nodes(&self) -> impl Iterator<Item = (&String, &Node)> {
        self.desired_with_network_facts
            .iter()
            .flat_map(|desired| &desired.nodes)
    }

    /// Returns whether `node` is about to be removed, or is already missing from the source's
    /// non-empty list of nodes.
    pub(super) fn is_node_leaving(&self, node: &str) -> bool {
        let nodes = self
            .desired_with_network_facts
            .as_ref()
            .map(|desired| &desired.nodes);
        let nodes = nodes.filter(|nodes| !nodes.is_empty());
        nodes.is_some_and(|nodes| nodes.get(node).is_none_or(|entry| entry.is_being_removed))
    }

    /// Returns the IP addresses of the endpoints without a `nodeName`.
    pub(super) fn endpoint_ips_without_node(&mut self) -> BTreeSet<IpAddr> {
        if let Some(desired_with_network_facts) = &self.desired_with_network_facts {
            self.endpoints_without_node
                .update(&desired_with_network_facts.services);
        }
        self.endpoints_without_node.addresses().collect()
    }

    /// Starts the reconcile latency timer at `arrived_at`, unless an earlier change is still
    /// pending.
    pub(super) fn mark_change_pending(&mut self, arrived_at: Instant) {
        self.oldest_pending_change_at.get_or_insert(arrived_at);
    }

    /// Records that the maps now reflect the source, and observes the reconcile latency.
    pub(super) fn mark_applied(&mut self) {
        if let Some(arrived_at) = self.oldest_pending_change_at.take() {
            let latency = arrived_at.elapsed();
            self.reconcile_durations.observe(latency.as_secs_f64());
            tracing::debug!("{latency:.1?} from the first notice of a change to the maps");
        }
        self.status.is_current = self.status.problems.is_empty();
    }

    /// Clears the stored diagnostics, so that the next load of the source logs all of them again.
    pub(super) fn clear_diagnostics(&mut self) {
        self.status.notes.clear();
        self.status.problems.clear();
    }

    /// Stores the diagnostics of a loaded source for `naru status`, and logs those that are new.
    pub(super) fn record_diagnostics(&mut self, loaded: &LoadedSource) {
        self.status.stale = loaded.has_rejected_config();
        let mut already_logged = std::mem::take(&mut self.status.notes);
        already_logged.append(&mut self.status.problems);
        for diagnostic in &loaded.warnings {
            let text = diagnostic.to_string();
            match diagnostic.object_rejected {
                _ if already_logged.contains(&text) => {}
                true => tracing::warn!("{text}"),
                false => tracing::info!("{text}"),
            }
            match diagnostic.is_file_error() {
                true => self.status.problems.push(text),
                false => self.status.notes.push(text),
            }
        }
    }

    /// Records and logs the `problems` for which a source update is rejected. `active_config`
    /// describes the configuration that stays in effect.
    pub(super) fn reject_update(
        &mut self,
        problems: impl IntoIterator<Item = impl ToString>,
        active_config: &str,
    ) {
        let problems = problems.into_iter().map(|problem| problem.to_string());
        self.status.problems = problems.collect();
        self.status.is_current = false;
        let problems = self.status.problems.join("\n");
        tracing::error!("refused; {active_config} remains in effect\n{problems}");
    }
}
