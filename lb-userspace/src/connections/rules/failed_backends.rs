//! Finds the connections of unhealthy backends, for the checks with `close_connections`.

use std::{collections::BTreeSet, net::SocketAddr};

use lb_compile::flow_failures::{FailedBackends, FailedBackendsByService};
use lb_health::{EndpointKey, IsolatedBackendFailureTracker};
use lb_model::{Service, SnatSourceKind};

use super::{Ending, Inputs};

#[derive(Default)]
pub(super) struct FailedBackendRules {
    backends_failing_alone: IsolatedBackendFailureTracker,
    /// The frontends whose stale sockets have already been aborted.
    frontends_with_aborted_sockets: BTreeSet<SocketAddr>,
}

impl FailedBackendRules {
    /// Records health check results, and aborts the sockets to each backend that fails while other
    /// backends pass.
    pub(super) fn record_results(
        &mut self,
        inputs: &Inputs<'_>,
        results: &[(EndpointKey, bool)],
    ) -> Vec<Ending> {
        let (mut endings, mut has_new_failure) = (Vec::new(), false);
        for (key, passed) in results {
            has_new_failure |=
                self.backends_failing_alone
                    .record_result(inputs.desired, key, *passed);
        }
        if has_new_failure {
            endings.push(Ending::AbortSocketsToBackends(
                self.list_failed_backends(inputs),
            ));
        }
        if results.iter().any(|(_, passed)| *passed) {
            endings.extend(self.abort_stale_api_server_sockets(inputs));
        }
        endings
    }

    /// Returns the backends that fail while others of their service pass.
    pub(super) fn list_failed_backends(&mut self, inputs: &Inputs<'_>) -> FailedBackendsByService {
        self.backends_failing_alone
            .forget_removed_backends(inputs.desired);
        if !self.backends_failing_alone.has_any_failure() {
            return FailedBackendsByService::new();
        }
        let services = inputs.maps.service_names.iter();
        let failed = services.filter_map(|(index, name)| {
            let addresses = self
                .backends_failing_alone
                .backends_unhealthy_while_others_pass(name)?;
            let service = inputs.desired.services.get(name)?;
            Some((*index, build_failed_backends(service, addresses)))
        });
        failed.collect()
    }

    /// Aborts, once, this node's sockets that connected to the Kubernetes API server's VIP before Naru
    /// could translate them, as the kubelet's does because it starts before this agent. Such a socket
    /// sends its packets to the VIP over the LAN. It would hang once this node owns the VIP, because a
    /// node does not answer its own ARP requests.
    fn abort_stale_api_server_sockets(&mut self, inputs: &Inputs<'_>) -> Option<Ending> {
        let mut frontends = inputs.api_server_frontends.clone();
        frontends.retain(|frontend| self.frontends_with_aborted_sockets.insert(*frontend));
        (!frontends.is_empty()).then_some(Ending::AbortSocketsToFrontends(frontends))
    }
}

fn build_failed_backends(service: &Service, addresses: &BTreeSet<SocketAddr>) -> FailedBackends {
    // An entry that leads to another node names no backend. With the VIP as the SNAT source, only the
    // connections to that node's own backends have such entries.
    let nodes = addresses.iter().map(SocketAddr::ip).filter(|ip| {
        let mut endpoints = service.endpoints_at(*ip);
        service.snat_source == Some(SnatSourceKind::Vip)
            && endpoints.all(|(address, _)| addresses.contains(address))
    });
    FailedBackends {
        addresses: addresses.clone(),
        hosting_node_addresses: nodes.collect(),
    }
}
