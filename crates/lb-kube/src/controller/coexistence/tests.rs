//! Tests of one Service whose status is written by both this controller and another one.

use std::sync::Arc;

use k8s_openapi::jiff::Timestamp;
use lb_ipam::AllocatorIdentity;
use lb_source::{
    SourceLocation,
    kubernetes::{KubernetesObjects, TranslateOptions, TranslationCache, WithOrigin},
};
use serde_json::{Value, json};

use super::*;
use crate::controller::plan;

/// Simulates the controller's reconcile loop against an API server with one Service.
struct FakeCluster {
    service: Value,
    resource_version: u32,
    ledger: AllocationLedger,
    tracker: OtherControllerWriteTracker,
    now: Instant,
    events: Vec<PlannedEvent>,
}

fn cluster_objects<T: serde::de::DeserializeOwned>(value: &Value) -> Vec<Arc<WithOrigin<T>>> {
    vec![Arc::new(WithOrigin {
        origin: SourceLocation::Cluster,
        object: serde_json::from_value(value.clone()).unwrap(),
    })]
}

impl FakeCluster {
    fn new(families: &[&str]) -> Self {
        let cluster_ips = &["10.96.0.10", "fd00:96::10"][..families.len()];
        let service = json!({
            "metadata": {
                "namespace": "default", "name": "web", "uid": "u", "resourceVersion": "0",
                "annotations": { "metallb.io/ip-allocated-from-pool": "pool" },
            },
            "spec": {
                "type": "LoadBalancer",
                "clusterIP": cluster_ips[0],
                "clusterIPs": cluster_ips,
                "ipFamilies": families,
                "ports": [{ "port": 80, "protocol": "TCP" }],
            },
        });
        Self {
            service,
            resource_version: 0,
            ledger: AllocationLedger::default(),
            tracker: OtherControllerWriteTracker::default(),
            now: Instant::now(),
            events: Vec::new(),
        }
    }

    fn set_status_addresses(&mut self, addresses: &[&str]) {
        let ingress = addresses.iter();
        let ingress = ingress.map(|ip| json!({ "ip": ip, "ipMode": "VIP" }));
        let ingress: Vec<Value> = ingress.collect();
        self.store_status(json!({ "loadBalancer": { "ingress": ingress } }));
    }

    fn store_status(&mut self, status: Value) {
        self.resource_version += 1;
        self.service["metadata"]["resourceVersion"] = self.resource_version.to_string().into();
        self.service["status"] = status;
    }

    fn plan_writes(&mut self) -> Vec<StatusWrite> {
        let pool = json!({
            "apiVersion": "metallb.io/v1beta1",
            "kind": "IPAddressPool",
            "metadata": { "namespace": "metallb-system", "name": "pool" },
            "spec": { "addresses": ["192.0.2.8-192.0.2.9", "2001:db8::8/127"] },
        });
        let services: Vec<Arc<WithOrigin<Service>>> = cluster_objects(&self.service);
        let objects = KubernetesObjects {
            services: services.clone(),
            pools: cluster_objects(&pool),
            ..KubernetesObjects::default()
        };
        let options = TranslateOptions {
            allocate_only_from_pools: true,
            ..TranslateOptions::default()
        };
        let mut loaded =
            kubernetes::translate(&objects, &options, &mut TranslationCache::default()).unwrap();
        let services = || services.iter().map(|service| &service.object);
        let now = Timestamp::now();
        plan::add_former_addresses(&mut loaded.desired, services(), now);
        self.tracker
            .record_service_statuses(services(), &mut self.ledger);
        let assignment = lb_ipam::assign_pool_addresses(
            &loaded.desired,
            &self.ledger,
            AllocatorIdentity::Standalone,
        );
        let mut writes = plan::plan_service_status_writes(services(), &assignment, now);
        self.ledger = assignment.ledger;
        self.tracker
            .postpone_writes_in_backoff(&mut writes, &mut self.events, self.now);
        writes
    }

    /// Runs one reconcile. Returns the address that it wrote to the Service's status, if any.
    fn reconcile(&mut self) -> Option<String> {
        let writes = self.plan_writes();
        self.tracker.record_writes(&writes, self.now);
        let write = writes.first()?;
        self.store_status(write.patch["status"].clone());
        write.addresses().first().map(ToString::to_string)
    }
}

#[test]
fn address_that_another_controller_writes_to_the_status_first_is_kept() {
    let mut cluster = FakeCluster::new(&["IPv4"]);
    // This write loses the race, and the API server rejects it.
    assert_eq!(cluster.plan_writes().len(), 1);
    cluster.set_status_addresses(&["192.0.2.9"]);
    assert_eq!(cluster.reconcile(), None);
}

#[test]
fn the_order_of_dual_stack_addresses_in_the_status_is_preserved() {
    let mut cluster = FakeCluster::new(&["IPv4", "IPv6"]);
    cluster.set_status_addresses(&["2001:db8::8", "192.0.2.8"]);
    assert_eq!(cluster.reconcile(), None);
}

#[test]
fn a_cleared_service_status_is_restored_immediately() {
    let mut cluster = FakeCluster::new(&["IPv4"]);
    cluster.set_status_addresses(&["192.0.2.9"]);
    assert_eq!(cluster.reconcile(), None);
    cluster.set_status_addresses(&[]);
    assert_eq!(cluster.reconcile().as_deref(), Some("192.0.2.9"));
}

#[test]
fn writes_back_off_while_another_controller_reverts_them() {
    let mut cluster = FakeCluster::new(&["IPv4"]);
    let mut written_at = Vec::new();
    cluster.set_status_addresses(&["198.51.100.1"]);
    for minute in 0..30 {
        while cluster.reconcile().is_some() {
            written_at.push(minute);
            assert!(written_at.len() < 20, "{written_at:?}");
            cluster.set_status_addresses(&["198.51.100.1"]);
        }
        cluster.now += Duration::from_secs(60);
    }
    assert_eq!(written_at, [0, 0, 1, 3, 7, 15, 25]);
    assert_eq!(cluster.events.len(), 6);
    assert!(cluster.events[0].note.contains("--disable servicelb"));

    // The other controller has stopped.
    cluster.now += MAX_WRITE_BACKOFF;
    assert_eq!(cluster.reconcile().as_deref(), Some("192.0.2.8"));
    assert_eq!(cluster.reconcile(), None);
}
