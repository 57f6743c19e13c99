//! The Kubernetes objects of the `cluster` benchmark.

use std::net::Ipv4Addr;

use naru_lab::Endpoint;
use serde_json::{Value, json};

use crate::update::testbed::{MAX_LOCAL_ENDPOINTS, NODE, POD_PORT, generated_endpoint};

/// Returns the Node object of the node that runs the candidates.
pub(super) fn build_node(address: Ipv4Addr) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "Node",
        "metadata": {"name": NODE},
        "status": {"addresses": [{"type": "InternalIP", "address": address}]},
    })
}

/// Returns a Service that gets no traffic, and its EndpointSlice with pods on another node.
pub(super) fn build_idle_service(number: usize, endpoint_count: usize) -> [Value; 2] {
    let name = format!("service-{number:05}");
    let first = MAX_LOCAL_ENDPOINTS + number * endpoint_count;
    let endpoints: Vec<Endpoint> = (first..first + endpoint_count)
        .map(generated_endpoint)
        .collect();
    [build_service(&name, None), build_slice(&name, &endpoints)]
}

pub(super) fn build_service(name: &str, node_port: Option<u16>) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"name": name, "namespace": "default"},
        "spec": {
            "type": if node_port.is_some() { "NodePort" } else { "ClusterIP" },
            "ports": [{"name": "http", "port": 80, "targetPort": POD_PORT, "nodePort": node_port}],
        },
    })
}

pub(super) fn build_slice(service: &str, endpoints: &[Endpoint]) -> Value {
    let endpoints = endpoints.iter().map(|endpoint| {
        json!({
            "addresses": [endpoint.address],
            "conditions": {"ready": true, "serving": true, "terminating": false},
            "nodeName": endpoint.node,
            "targetRef": {"kind": "Pod", "namespace": "default", "name": endpoint.pod},
        })
    });
    json!({
        "apiVersion": "discovery.k8s.io/v1",
        "kind": "EndpointSlice",
        "metadata": {
            "name": service,
            "namespace": "default",
            "labels": {"kubernetes.io/service-name": service},
        },
        "addressType": "IPv4",
        "ports": [{"name": "http", "port": POD_PORT, "protocol": "TCP"}],
        "endpoints": endpoints.collect::<Vec<_>>(),
    })
}
