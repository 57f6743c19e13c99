//! The latest valid configuration from files, flags or Kubernetes, and any errors in loading it.

use std::{collections::BTreeSet, net::IpAddr};

use lb_group::findings::{Finding, FindingId};
use lb_model::{DesiredState, EndpointCounts, Node};
use lb_source::{ConfigSource, LoadedSource};
use prometheus_client::metrics::histogram::Histogram;
use tokio::time::Instant;

use crate::{control::ConfigSourceStatus, observe::metrics};

/// The latest valid configuration from the source (files, flags or Kubernetes), with its
/// diagnostics and reconcile timing.
pub(crate) struct ConfigSourceState {
    /// The latest valid configuration, extended with data learned from the network: addresses that
    /// are already in use, IPv6 prefixes and DHCP leases. `None` until a valid configuration has
    /// been loaded.
    pub(crate) desired_with_network_facts: Option<DesiredState>,
    pub(crate) status: ConfigSourceStatus,
    /// Whether the previous agent saved the last valid versions of the manifest objects.
    pub(crate) has_saved_manifests: bool,
    /// A finding for each Gateway and listener of the latest configuration that is not served, and for each
    /// name that does not resolve.
    unserved_entries: Vec<Finding>,
    /// An incrementally updated index of the endpoints that have no `nodeName`.
    endpoints_without_node_name: EndpointCounts,
    /// The arrival time of the oldest configuration change that is not yet applied to the BPF maps.
    oldest_pending_change_at: Option<Instant>,
    /// A histogram of the seconds from the arrival of a configuration change until the BPF maps are
    /// updated.
    pub(crate) reconcile_durations: Histogram,
}

impl ConfigSourceState {
    pub(crate) fn new(source: &ConfigSource) -> Self {
        let description = match source {
            ConfigSource::Manifests(dir) => format!("manifests in {}", dir.display()),
            ConfigSource::Config(file) => format!("configuration file {}", file.display()),
            ConfigSource::Flags(_) => "command line".to_owned(),
            ConfigSource::Cluster(cluster) => match &cluster.kubeconfig {
                Some(file) => format!("the cluster in {}", file.display()),
                None => "the cluster".to_owned(),
            },
        };
        Self {
            desired_with_network_facts: None,
            status: ConfigSourceStatus {
                description,
                ..ConfigSourceStatus::default()
            },
            has_saved_manifests: false,
            unserved_entries: Vec::new(),
            endpoints_without_node_name: EndpointCounts::with_filter(|endpoint| {
                endpoint.node.is_none()
            }),
            oldest_pending_change_at: None,
            reconcile_durations: metrics::new_reconcile_duration_histogram(),
        }
    }

    /// Returns whether applying `loaded` could remove a service whose manifest is now invalid, and
    /// whose last valid version exists only in the BPF maps. That happens at the first load after an
    /// upgrade from a release that did not save valid manifests.
    pub(crate) fn may_drop_service_with_invalid_manifest(&self, loaded: &LoadedSource) -> bool {
        self.desired_with_network_facts.is_none()
            && !self.has_saved_manifests
            && loaded.rejected_manifest_object_warnings().next().is_some()
    }

    /// Returns the cluster nodes that the configuration lists, with their names.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = (&String, &Node)> {
        self.desired_with_network_facts
            .iter()
            .flat_map(|desired| &desired.nodes)
    }

    pub(crate) fn find_node(&self, name: &str) -> Option<&Node> {
        self.desired_with_network_facts.as_ref()?.nodes.get(name)
    }

    /// Returns whether `node` is about to be removed from the cluster, or is already missing from
    /// the configuration's non-empty list of nodes.
    pub(crate) fn is_node_being_removed(&self, node: &str) -> bool {
        let nodes = self
            .desired_with_network_facts
            .as_ref()
            .map(|desired| &desired.nodes);
        let nodes = nodes.filter(|nodes| !nodes.is_empty());
        nodes.is_some_and(|nodes| nodes.get(node).is_none_or(|entry| entry.is_being_removed))
    }

    /// Returns the IP addresses of the endpoints without a `nodeName`.
    pub(crate) fn endpoint_ips_without_node_name(&mut self) -> BTreeSet<IpAddr> {
        if let Some(desired_with_network_facts) = &self.desired_with_network_facts {
            self.endpoints_without_node_name
                .update(&desired_with_network_facts.services);
        }
        self.endpoints_without_node_name.addresses().collect()
    }

    /// Returns whether an endpoint without a `nodeName` had the address `ip` at the last call of
    /// [`Self::endpoint_ips_without_node_name`].
    pub(crate) fn has_endpoint_without_node_name_at(&self, ip: IpAddr) -> bool {
        self.endpoints_without_node_name.count_at_ip(ip) > 0
    }

    /// Starts the reconcile latency timer at `arrived_at`, unless an earlier change is still
    /// pending.
    pub(crate) fn mark_change_pending(&mut self, arrived_at: Instant) {
        self.oldest_pending_change_at.get_or_insert(arrived_at);
    }

    /// Records that the BPF maps now reflect the latest configuration, and adds the elapsed time to
    /// the latency histogram.
    pub(crate) fn mark_pending_changes_applied(&mut self) {
        if let Some(arrived_at) = self.oldest_pending_change_at.take() {
            let latency = arrived_at.elapsed();
            self.reconcile_durations.observe(latency.as_secs_f64());
            tracing::debug!("{latency:.1?} from the first notice of a change to the maps");
        }
        self.status.is_latest_config_applied = self.status.validation_errors.is_empty();
    }

    /// Forgets the notes about the configuration, so that the next load logs all of them again.
    pub(crate) fn forget_logged_notes(&mut self) {
        self.status.non_fatal_diagnostics.clear();
    }

    /// Stores the errors and notes of a loaded configuration, and logs the notes that are new.
    pub(crate) fn record_diagnostics(&mut self, loaded: &LoadedSource) {
        self.status.has_invalid_pool_or_advertisement = loaded.has_rejected_cluster_wide_object();
        let already_logged: BTreeSet<_> = self.status.non_fatal_diagnostics.drain(..).collect();
        self.status.validation_errors.clear();
        let names = loaded.unresolved_names.iter();
        self.unserved_entries = names
            .map(|(name, cause)| Finding::new(FindingId::NameUnresolved, name, cause.clone()))
            .collect();
        for diagnostic in &loaded.warnings {
            let text = diagnostic.to_string();
            if diagnostic.concerns_unserved_gateway() {
                self.unserved_entries.push(Finding::from_error(
                    FindingId::GatewayNotAccepted,
                    &diagnostic.object_name,
                    format!("clients are not served because of {text}"),
                ));
            }
            if diagnostic.concerns_rejected_manifest_object() {
                self.status.validation_errors.push(text);
                continue;
            }
            match diagnostic.object_rejected || diagnostic.fails_config_check {
                _ if already_logged.contains(&text) => {}
                true => tracing::warn!("{text}"),
                false => tracing::info!("{text}"),
            }
            self.status.non_fatal_diagnostics.push(text);
        }
    }

    /// Records the `problems` for which a configuration update is rejected.
    /// `active_config` describes the configuration that stays in effect.
    pub(crate) fn reject_update(
        &mut self,
        problems: impl IntoIterator<Item = impl ToString>,
        active_config: &str,
    ) {
        let problems = problems.into_iter().map(|problem| problem.to_string());
        self.status.validation_errors = problems.collect();
        self.status.is_latest_config_applied = false;
        tracing::error!("refused; {active_config} remains in effect");
    }

    pub(crate) fn list_findings(&self) -> impl Iterator<Item = Finding> {
        let source = &self.status.description;
        let missing = self.desired_with_network_facts.is_none().then(|| {
            let cause = format!(
                "this agent has no valid configuration from {source}, so it follows no change and \
                 checks no backend"
            );
            Finding::new(FindingId::NoConfiguration, source, cause)
        });
        let errors = self.status.validation_errors.iter();
        errors
            .map(move |error| Finding::from_error(FindingId::ConfigRejected, source, error))
            .chain(missing)
            .chain(self.unserved_entries.iter().cloned())
    }
}
