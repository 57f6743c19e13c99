//! Mode `announce`, in which Naru only announces a Service's addresses, as MetalLB does. Its packets take
//! the whole way through the host's netfilter, where kube-proxy or its replacement serves them.

use std::collections::BTreeMap;

use lb_common::Algorithm;

use super::{DesiredState, Frontend, Service, ServiceName};

/// The settings that do not take effect because of mode `announce`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UnmetAnnounceSettings {
    /// The annotations of each service that only Naru's own forwarding could honour.
    pub unused_annotations: BTreeMap<ServiceName, Vec<&'static str>>,
    /// The first service that asks for the mode, whether or not it gets it.
    pub first_requester: Option<ServiceName>,
}

impl DesiredState {
    /// Decides which services are in mode `announce`: those that ask for it and, if it `is_default`, the
    /// Services that name no mode. Without another proxy on the node none is, because nothing would serve them.
    pub fn apply_announce_mode(
        &mut self,
        is_default: bool,
        has_other_proxy: bool,
    ) -> UnmetAnnounceSettings {
        let mut unmet = UnmetAnnounceSettings::default();
        self.services.update_where(
            |_, service| {
                let takes_default = is_default
                    && !service.is_gateway_listener
                    && !service.set_by_user.forwarding_mode_is_set;
                (service.is_announced_only || takes_default)
                    && service
                        .load_balancer_and_external_ip_frontends()
                        .next()
                        .is_some()
            },
            |name, service| {
                unmet.first_requester.get_or_insert_with(|| name.clone());
                service.is_announced_only = has_other_proxy;
                service.set_by_user.forwarding_mode_is_set = false;
                if has_other_proxy {
                    let unused = service.list_annotations_needing_datapath();
                    unmet
                        .unused_annotations
                        .extend((!unused.is_empty()).then(|| (name.clone(), unused)));
                    // A hash would give a backend to a connection of the proxy that Naru has not seen.
                    service.algorithm = Algorithm::RoundRobin;
                    service.set_by_user.algorithm_is_set = false;
                    service.snat_source = None;
                }
            },
        );
        unmet
    }
}

impl Service {
    /// Returns the annotations of this service that another proxy does not know.
    pub fn list_annotations_needing_datapath(&self) -> Vec<&'static str> {
        let mut frontends = self.load_balancer_and_external_ip_frontends();
        let annotations = [
            ("naru.dev/algorithm", self.set_by_user.algorithm_is_set),
            ("naru.dev/slow-start", self.slow_start.is_some()),
            (
                "naru.dev/weights",
                self.endpoints.values().any(|endpoint| endpoint.weight != 1),
            ),
            (
                "naru.dev/maglev-slots",
                self.maglev_slots != Self::default().maglev_slots,
            ),
            ("naru.dev/port-ranges", frontends.any(Frontend::is_range)),
            ("naru.dev/affinity-scope", self.affinity_group.is_some()),
            ("naru.dev/snat-source", self.snat_source.is_some()),
            (
                "naru.dev/gone-flows",
                self.lets_removed_endpoints_finish.is_some(),
            ),
            ("naru.dev/retry", self.retries_failed_flows == Some(true)),
            ("naru.dev/health-check", self.health_check.is_some()),
        ];
        annotations
            .into_iter()
            .filter_map(|(name, is_set)| is_set.then_some(name))
            .collect()
    }

    /// Returns whether new connections to `frontend` are left to another proxy by mode `announce`.
    pub fn is_only_announced_at(&self, frontend: &Frontend) -> bool {
        self.is_announced_only
            && (self.frontends.contains(frontend) || self.external_ip_frontends.contains(frontend))
    }
}

#[cfg(test)]
mod tests {
    use lb_common::Protocol;

    use super::*;

    #[test]
    fn the_default_covers_only_services_that_kube_proxy_knows_and_that_name_no_mode() {
        let is_announced = |has_other_proxy, edit: fn(&mut Service)| {
            let frontend = Frontend::new(([192, 0, 2, 1], 80).into(), Protocol::Tcp);
            let mut service = Service {
                frontends: [frontend].into(),
                ..Service::default()
            };
            edit(&mut service);
            let services = [(ServiceName("web".to_owned()), service)]
                .into_iter()
                .collect();
            let mut desired = DesiredState {
                services,
                ..DesiredState::default()
            };
            desired.apply_announce_mode(true, has_other_proxy);
            desired
                .services
                .values()
                .all(|service| service.is_announced_only)
        };
        assert!(is_announced(true, |_| {}));
        assert!(!is_announced(true, |service| service.is_gateway_listener = true));
        assert!(!is_announced(true, |service| service
            .set_by_user
            .forwarding_mode_is_set =
            true));
        assert!(!is_announced(false, |service| service.is_announced_only = true));
    }
}
