//! Caches the last assignment of pool addresses to Services, so that changes to endpoints alone do not
//! cause a full reconcile.

use lb_ipam::AddressAssignment;
use lb_source::cluster::ClusterSnapshot;

/// An address assignment and the cluster snapshot from which it was computed.
pub(super) struct CachedAddressAssignment {
    snapshot: ClusterSnapshot,
    assignment: AddressAssignment,
}

impl CachedAddressAssignment {
    /// Caches the address assignment that was computed from `snapshot`. Call this only after all status
    /// patches for that assignment have succeeded.
    pub(super) fn new(snapshot: ClusterSnapshot, assignment: AddressAssignment) -> Self {
        Self {
            snapshot,
            assignment,
        }
    }

    /// Tries to reuse the cached address assignment for a newer snapshot. Returns `true` if the
    /// snapshots differ only in endpoints, which change constantly, and the difference cannot affect
    /// any assigned address.
    pub(super) fn try_reuse_for_snapshot(&mut self, snapshot: &ClusterSnapshot) -> bool {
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

    use lb_ipam::{AllocationLedger, AllocatorIdentity};
    use lb_model::{Endpoint, EndpointCondition};
    use lb_source::{
        ConfigWarning, SourceLocation,
        kubernetes::{self, KubernetesObjects, TranslateOptions, TranslationCache, WithOrigin},
    };
    use serde_json::json;

    use super::*;

    fn example_snapshot() -> ClusterSnapshot {
        fn cluster_objects<T: serde::de::DeserializeOwned>(
            value: serde_json::Value,
        ) -> Vec<Arc<WithOrigin<T>>> {
            vec![Arc::new(WithOrigin {
                origin: SourceLocation::Cluster,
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
        let objects = KubernetesObjects {
            services: cluster_objects(service),
            pools: cluster_objects(pool),
            ..KubernetesObjects::default()
        };
        let options = TranslateOptions {
            allocate_only_from_pools: true,
            ..TranslateOptions::default()
        };
        let outcome = kubernetes::translate(&objects, &options, &mut TranslationCache::default());
        ClusterSnapshot {
            load_result: outcome,
            services: objects.services,
            pools: objects.pools,
            vanished_pools: Vec::new(),
            l2_advertisements: Vec::new(),
            legacy_config_map: None,
            gateway_evaluation: Arc::default(),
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

    fn cache_assignment(snapshot: &ClusterSnapshot) -> CachedAddressAssignment {
        let desired = &snapshot.load_result.as_ref().unwrap().desired;
        let assignment = lb_ipam::assign_pool_addresses(
            desired,
            &AllocationLedger::default(),
            AllocatorIdentity::Standalone,
        );
        assert_eq!(assignment.addresses.len(), 1);
        CachedAddressAssignment::new(snapshot.clone(), assignment)
    }

    #[test]
    fn endpoint_change_reuses_the_cached_assignment_unless_the_endpoint_ip_is_in_a_pool() {
        let snapshot = example_snapshot();
        let mut cached = cache_assignment(&snapshot);
        let one_endpoint = with_endpoint(&snapshot, "10.244.1.2:8080");
        assert!(
            cached.try_reuse_for_snapshot(&snapshot)
                && cached.try_reuse_for_snapshot(&one_endpoint)
        );
        let two_endpoints = with_endpoint(&one_endpoint, "10.244.1.3:8080");
        assert!(
            cached.try_reuse_for_snapshot(&two_endpoints)
                && cached.try_reuse_for_snapshot(&one_endpoint),
            "each snapshot is compared with the previous one"
        );
        assert!(!cached.try_reuse_for_snapshot(&with_endpoint(&one_endpoint, "192.168.56.10:80")));
    }

    #[test]
    fn reloaded_objects_or_new_validation_warnings_invalidate_the_cached_assignment() {
        let snapshot = example_snapshot();
        assert!(
            !cache_assignment(&snapshot).try_reuse_for_snapshot(&example_snapshot()),
            "a reloaded object may have changed"
        );
        let mut with_diagnostic = snapshot.clone();
        with_diagnostic
            .load_result
            .as_mut()
            .unwrap()
            .warnings
            .push(ConfigWarning {
                origin: SourceLocation::Cluster,
                object_name: "Service default/web".to_owned(),
                message: "is odd".to_owned(),
                object_rejected: true,
                fails_config_check: false,
                remedy: String::new(),
                withholds_address: false,
            });
        assert!(!cache_assignment(&snapshot).try_reuse_for_snapshot(&with_diagnostic));
    }
}
