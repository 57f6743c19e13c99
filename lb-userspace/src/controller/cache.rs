//! Caches the last assignment, so that changes to endpoints alone do not cause a full reconcile.

use lb_source::cluster::ClusterSnapshot;

use crate::ipam::Assignment;

/// An address assignment and the cluster snapshot from which it was computed.
pub(super) struct CachedAssignment {
    snapshot: ClusterSnapshot,
    assignment: Assignment,
}

impl CachedAssignment {
    /// Caches the assignment for `snapshot`. All of its status writes must have succeeded.
    pub(super) fn new(snapshot: ClusterSnapshot, assignment: Assignment) -> Self {
        Self {
            snapshot,
            assignment,
        }
    }

    /// Tries to carry the cached assignment over to a newer snapshot. Returns `true` if only
    /// endpoints have changed, which happens constantly, and the change cannot affect any address.
    pub(super) fn try_reuse_for(&mut self, snapshot: &ClusterSnapshot) -> bool {
        if !self.snapshot.has_same_objects(snapshot) {
            return false;
        }
        let (Ok(previous), Ok(current)) = (&mut self.snapshot.load_result, &snapshot.load_result)
        else {
            return false;
        };
        let reusable = previous.warnings == current.warnings
            && self
                .assignment
                .try_update_endpoints(&previous.desired, &current.desired);
        previous.desired.clone_from(&current.desired);
        reusable
    }
}

#[cfg(test)]
mod tests {
    use std::{net::SocketAddr, sync::Arc};

    use lb_model::{Endpoint, EndpointCondition};
    use lb_source::{
        Origin, Warning,
        kubernetes::{self, Objects, Sourced, TranslateOptions, TranslationCache},
    };
    use serde_json::json;

    use super::*;
    use crate::ipam::{self, Allocator, Ledger};

    fn example_snapshot() -> ClusterSnapshot {
        fn cluster_objects<T: serde::de::DeserializeOwned>(
            value: serde_json::Value,
        ) -> Vec<Arc<Sourced<T>>> {
            vec![Arc::new(Sourced {
                origin: Origin::Cluster,
                object: serde_json::from_value(value).unwrap(),
            })]
        }
        let service = json!({
            "metadata": { "namespace": "default", "name": "web" },
            "spec": {
                "type": "LoadBalancer",
                "clusterIP": "10.96.0.10",
                "ports": [{ "port": 80, "protocol": "TCP" }],
            },
        });
        let pool = json!({
            "apiVersion": "metallb.io/v1beta1",
            "kind": "IPAddressPool",
            "metadata": { "namespace": "naru-system", "name": "pool" },
            "spec": { "addresses": ["192.168.56.10-192.168.56.20"] },
        });
        let objects = Objects {
            services: cluster_objects(service),
            pools: cluster_objects(pool),
            ..Objects::default()
        };
        let options = TranslateOptions {
            pools_only: true,
            ..TranslateOptions::default()
        };
        let outcome =
            kubernetes::translate(objects.clone(), &options, &mut TranslationCache::default());
        ClusterSnapshot {
            load_result: outcome,
            services: objects.services,
            pools: objects.pools,
            l2_advertisements: Vec::new(),
            legacy_config_map: None,
            gateway_plan: Arc::default(),
        }
    }

    fn with_endpoint(snapshot: &ClusterSnapshot, address: &str) -> ClusterSnapshot {
        let mut snapshot = snapshot.clone();
        let address: SocketAddr = address.parse().unwrap();
        let endpoint = Endpoint {
            weight: 1,
            condition: EndpointCondition::Ready,
            node: None,
            name: None,
            hints: None,
        };
        let services = &mut snapshot.load_result.as_mut().unwrap().desired.services;
        services.update_where(
            |_, _| true,
            |_, service| drop(service.endpoints.insert(address, endpoint.clone())),
        );
        snapshot
    }

    fn cache_assignment(snapshot: &ClusterSnapshot) -> CachedAssignment {
        let desired = &snapshot.load_result.as_ref().unwrap().desired;
        let assignment = ipam::assign(desired, &Ledger::default(), Allocator::Standalone);
        assert_eq!(assignment.addresses.len(), 1);
        CachedAssignment::new(snapshot.clone(), assignment)
    }

    #[test]
    fn endpoint_changes_keep_the_cache_valid_unless_an_endpoint_has_a_pool_address() {
        let snapshot = example_snapshot();
        let mut cached = cache_assignment(&snapshot);
        let one_endpoint = with_endpoint(&snapshot, "10.244.1.2:8080");
        assert!(cached.try_reuse_for(&snapshot) && cached.try_reuse_for(&one_endpoint));
        let two_endpoints = with_endpoint(&one_endpoint, "10.244.1.3:8080");
        assert!(
            cached.try_reuse_for(&two_endpoints) && cached.try_reuse_for(&one_endpoint),
            "each snapshot is compared with the previous one"
        );
        assert!(!cached.try_reuse_for(&with_endpoint(&one_endpoint, "192.168.56.10:80")));
    }

    #[test]
    fn reloaded_objects_or_new_diagnostics_invalidate_the_cache() {
        let snapshot = example_snapshot();
        assert!(
            !cache_assignment(&snapshot).try_reuse_for(&example_snapshot()),
            "a reloaded object may have changed"
        );
        let mut with_diagnostic = snapshot.clone();
        with_diagnostic
            .load_result
            .as_mut()
            .unwrap()
            .warnings
            .push(Warning {
                origin: Origin::Cluster,
                object: "Service default/web".to_owned(),
                message: "is odd".to_owned(),
                object_rejected: true,
            });
        assert!(!cache_assignment(&snapshot).try_reuse_for(&with_diagnostic));
    }
}
