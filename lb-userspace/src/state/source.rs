//! The latest valid configuration from files, flags or Kubernetes, and any errors in loading it.

use std::{collections::BTreeSet, net::IpAddr};

use itertools::Itertools;
use lb_api::ConfigSourceStatus;
use lb_findings::{Finding, FindingId, Symptom};
use lb_model::{CauseAndRemedy, DesiredState, EndpointCounts, Node};
use lb_observe::metrics;
use lb_source::{ConfigSource, ConfigWarning, LoadedSource, SourceLocation};
use prometheus_client::metrics::histogram::Histogram;
use tokio::time::Instant;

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
    /// The mistakes in the configuration that is in effect.
    mistakes: Vec<Finding>,
    /// The errors for which the latest update, or files of it, are not in effect.
    rejections: Vec<CauseAndRemedy>,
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
            mistakes: Vec::new(),
            rejections: Vec::new(),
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
        self.rejections.clear();
        let names = loaded.unresolved_names.iter();
        self.mistakes = names
            .map(|(name, cause)| Finding::new(FindingId::NameUnresolved, name, cause.clone()))
            .chain(report_duplicate_node_addresses(&loaded.desired))
            .collect();
        for diagnostic in &loaded.warnings {
            let text = diagnostic.to_string();
            self.mistakes.extend(report_mistake(diagnostic));
            if diagnostic.concerns_rejected_manifest_object() {
                self.status.validation_errors.push(text);
                self.rejections.push(diagnostic.diagnose());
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
        problems: impl IntoIterator<Item = CauseAndRemedy>,
        active_config: &str,
    ) {
        self.rejections = Vec::from_iter(problems);
        self.status.validation_errors = self.rejections.iter().map(ToString::to_string).collect();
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
            match self.rejections.first() {
                Some(error) => report_error(
                    FindingId::NoConfiguration,
                    source,
                    &format!("{cause}: "),
                    error,
                ),
                None => Finding::new(FindingId::NoConfiguration, source, cause),
            }
        });
        let errors = self.rejections.iter();
        errors
            .map(move |error| report_error(FindingId::ConfigRejected, source, "", error))
            .chain(missing)
            .chain(self.mistakes.iter().cloned())
    }
}

/// Returns a finding that quotes an error of the source after the words `effect`.
fn report_error(id: FindingId, subject: &str, effect: &str, error: &CauseAndRemedy) -> Finding {
    let diagnosis = CauseAndRemedy::new(format!("{effect}{}", error.cause), &error.remedy);
    Finding::from_diagnosis(id, subject, diagnosis)
        .with_symptoms([Symptom::Error(error.cause.clone())])
}

/// Returns the finding for a warning of the source, unless it is a mere note or counts as a rejected file.
fn report_mistake(warning: &ConfigWarning) -> Option<Finding> {
    let object = warning.object_name.as_str();
    let report = |id, subject: &str, effect: &str| {
        Some(report_error(id, subject, effect, &warning.diagnose()))
    };
    if warning.concerns_unserved_gateway() {
        report(
            FindingId::GatewayNotAccepted,
            object,
            "clients are not served because of ",
        )
    } else if warning.withholds_address {
        let name = object.trim_start_matches("Service ");
        report(
            FindingId::NoAddress,
            name,
            &format!("{name} has no address: "),
        )
    } else if warning.remedy.is_empty() || warning.concerns_rejected_manifest_object() {
        None
    } else if warning.object_rejected {
        report(FindingId::ConfigRejected, object, "")
    } else if warning.concerns_deleted_definition() {
        report(FindingId::DefinitionDeleted, object, "")
    } else if object.is_empty() && warning.origin == SourceLocation::Cluster {
        report(FindingId::SourceUnreachable, "the cluster", "")
    } else {
        report(FindingId::SettingIneffective, object, "")
    }
}

fn report_duplicate_node_addresses(desired: &DesiredState) -> impl Iterator<Item = Finding> {
    let nodes = desired.nodes.iter();
    let names_by_address = nodes
        .flat_map(|(name, node)| node.addresses.iter().map(move |ip| (ip, name)))
        .into_group_map();
    names_by_address
        .into_iter()
        .filter(|(_, names)| names.len() > 1)
        .map(|(ip, names)| {
            let cause = format!(
                "the nodes {} have the same InternalIP {ip}, so they cannot reach each other by it",
                names.iter().join(", ")
            );
            Finding::new(FindingId::DuplicateNodeAddress, ip, cause)
                .with_symptoms(names.into_iter().cloned().map(Symptom::NodeUnheard))
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_warning_about_a_definition_is_a_finding_of_its_own() {
        let report = |object: &str| {
            let diagnosis = CauseAndRemedy::new("cause", "remedy");
            let warning = ConfigWarning::new(SourceLocation::Cluster, object, diagnosis);
            report_mistake(&warning).map(|finding| finding.id())
        };
        let definition = "CustomResourceDefinition ipaddresspools.metallb.io";
        assert_eq!(report(definition), Some(FindingId::DefinitionDeleted));
        assert_eq!(
            report("IPAddressPool a/b"),
            Some(FindingId::SettingIneffective)
        );
    }
}
