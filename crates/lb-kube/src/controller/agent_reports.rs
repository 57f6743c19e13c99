//! Polls the agents' reports: unusable addresses, IPv6 prefixes, DHCP leases and the problems of
//! Services.

use std::{collections::BTreeMap, net::IpAddr, time::Duration};

use kube::{Api, Client, api::ListParams};
use lb_model::DynamicAddresses;
use lb_source::{cluster::format_kube_error, metallb::types::ServiceL2Status};
use tokio::time::{Instant, timeout};

use crate::{
    errors::{is_forbidden_or_not_found, is_not_found},
    status::{self, ReportedProblems, UNUSABLE_ADDRESSES_KEY},
};

/// The interval at which the agents' reports are polled, and the timeout of each poll. Reconciles
/// are far more frequent, because each pod change causes one.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// The facts that the node agents report to the controller.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct AgentReports {
    /// The addresses that must not be allocated, with the reasons, by reporting node.
    pub(super) unusable_addresses_by_node: BTreeMap<String, BTreeMap<IpAddr, String>>,
    pub(super) prefixes_and_dhcp_leases: DynamicAddresses,
    pub(super) service_problems: ReportedProblems,
}

/// Fetches the agents' reports from the API server. Polling suffices, because they rarely change.
pub(super) struct AgentReportPoller {
    api: Api<ServiceL2Status>,
    pub(super) reports: AgentReports,
    last_poll: Option<Instant>,
    last_error: Option<String>,
}

impl AgentReportPoller {
    pub(super) fn new(client: Client) -> Self {
        Self {
            api: Api::default_namespaced(client),
            reports: AgentReports::default(),
            last_poll: None,
            last_error: None,
        }
    }

    /// Fetches the agents' reports if the poll interval has elapsed. Keeps the previous reports if
    /// the request fails.
    pub(super) async fn poll_if_due(&mut self) {
        if self
            .last_poll
            .is_some_and(|last_poll| last_poll.elapsed() < POLL_INTERVAL)
        {
            return;
        }
        self.last_poll = Some(Instant::now());
        let with_label = ListParams::default().labels(UNUSABLE_ADDRESSES_KEY);
        let Ok(listed) = timeout(POLL_INTERVAL, self.api.list(&with_label)).await else {
            return;
        };
        let failure = match listed {
            Ok(objects) => {
                let metadata = || objects.items.iter().map(|object| &object.metadata);
                self.reports = AgentReports {
                    unusable_addresses_by_node: metadata()
                        .filter_map(status::parse_unallocatable_addresses_annotation)
                        .collect(),
                    prefixes_and_dhcp_leases: metadata()
                        .find_map(status::parse_prefixes_and_dhcp_leases)
                        .unwrap_or_default(),
                    service_problems: metadata()
                        .find_map(status::parse_problems)
                        .unwrap_or_default(),
                };
                None
            }
            // The CRD is not installed.
            Err(error) if is_not_found(&error) => None,
            Err(error) if is_forbidden_or_not_found(&error) => Some(format!(
                "prefixes, leases and addresses of other hosts are unknown: {}; apply \
                 deploy/controller-rbac.yaml",
                format_kube_error(&error)
            )),
            Err(error) => Some(format!(
                "prefixes, leases and addresses of other hosts are unknown: {}",
                format_kube_error(&error)
            )),
        };
        if let Some(failure) = failure
            .as_ref()
            .filter(|failure| self.last_error.as_ref() != Some(*failure))
        {
            tracing::warn!("{failure}");
        }
        self.last_error = failure;
    }
}
