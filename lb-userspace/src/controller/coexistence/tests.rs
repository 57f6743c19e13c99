//! One Service, written by this controller and by another one.

use std::sync::Arc;

use lb_source::{
    Origin,
    kubernetes::{Known, Objects, Sourced, Terms},
};
use serde_json::{Value, json};

use super::*;
use crate::{
    controller::plan,
    ipam::{self, Authority},
};

/// The controller's loop against an API server with one Service.
struct Cluster {
    service: Value,
    version: u32,
    ledger: Ledger,
    coexistence: Coexistence,
    now: Instant,
}

fn sourced<T: serde::de::DeserializeOwned>(value: &Value) -> Vec<Arc<Sourced<T>>> {
    vec![Arc::new(Sourced {
        origin: Origin::Cluster,
        object: serde_json::from_value(value.clone()).unwrap(),
    })]
}

impl Cluster {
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
            version: 0,
            ledger: Ledger::default(),
            coexistence: Coexistence::default(),
            now: Instant::now(),
        }
    }

    fn set_status(&mut self, addresses: &[&str]) {
        let ingress = addresses.iter();
        let ingress = ingress.map(|ip| json!({ "ip": ip, "ipMode": "VIP" }));
        let ingress: Vec<Value> = ingress.collect();
        self.store(json!({ "loadBalancer": { "ingress": ingress } }));
    }

    fn store(&mut self, status: Value) {
        self.version += 1;
        self.service["metadata"]["resourceVersion"] = self.version.to_string().into();
        self.service["status"] = status;
    }

    fn plan(&mut self) -> Vec<Write> {
        let pool = json!({
            "apiVersion": "metallb.io/v1beta1",
            "kind": "IPAddressPool",
            "metadata": { "namespace": "metallb-system", "name": "pool" },
            "spec": { "addresses": ["192.0.2.8-192.0.2.9", "2001:db8::8/127"] },
        });
        let services: Vec<Arc<Sourced<Service>>> = sourced(&self.service);
        let objects = Objects {
            services: services.clone(),
            pools: sourced(&pool),
            ..Objects::default()
        };
        let terms = Terms {
            pooled: true,
            ..Terms::default()
        };
        let loaded = kubernetes::translate(objects, &terms, &mut Known::default()).unwrap();
        let services = || services.iter().map(|service| &service.object);
        self.coexistence.observe(services(), &mut self.ledger);
        let assignment = ipam::assign(&loaded.desired, &self.ledger, Authority::This);
        let mut writes = plan::services(services(), &assignment);
        self.ledger = assignment.ledger;
        self.coexistence.postpone_contested(&mut writes, self.now);
        writes
    }

    /// Runs one pass. Returns the address that it wrote.
    fn reconcile(&mut self) -> Option<String> {
        let writes = self.plan();
        self.coexistence.record_writes(&writes, self.now);
        let write = writes.first()?;
        self.store(write.patch["status"].clone());
        write.addresses().first().map(ToString::to_string)
    }
}

#[test]
fn the_controller_that_writes_first_decides_the_address() {
    let mut cluster = Cluster::new(&["IPv4"]);
    // This write loses the race, and the API server rejects it.
    assert_eq!(cluster.plan().len(), 1);
    cluster.set_status(&["192.0.2.9"]);
    assert_eq!(cluster.reconcile(), None);
}

#[test]
fn the_order_of_a_dual_stack_pair_is_kept() {
    let mut cluster = Cluster::new(&["IPv4", "IPv6"]);
    cluster.set_status(&["2001:db8::8", "192.0.2.8"]);
    assert_eq!(cluster.reconcile(), None);
}

#[test]
fn a_cleared_status_is_restored_at_once() {
    let mut cluster = Cluster::new(&["IPv4"]);
    cluster.set_status(&["192.0.2.9"]);
    assert_eq!(cluster.reconcile(), None);
    cluster.set_status(&[]);
    assert_eq!(cluster.reconcile().as_deref(), Some("192.0.2.9"));
}

#[test]
fn a_controller_that_reverts_every_write_is_not_fought() {
    let mut cluster = Cluster::new(&["IPv4"]);
    let mut written_at = Vec::new();
    cluster.set_status(&["198.51.100.1"]);
    for minute in 0..30 {
        while cluster.reconcile().is_some() {
            written_at.push(minute);
            assert!(written_at.len() < 20, "{written_at:?}");
            cluster.set_status(&["198.51.100.1"]);
        }
        cluster.now += Duration::from_secs(60);
    }
    assert_eq!(written_at, [0, 0, 1, 3, 7, 15, 25]);

    // The other controller has stopped.
    cluster.now += LONGEST_PAUSE;
    assert_eq!(cluster.reconcile().as_deref(), Some("192.0.2.8"));
    assert_eq!(cluster.reconcile(), None);
}
