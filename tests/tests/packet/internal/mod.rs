//! Tests the path of internal clients: pods on their veths, and the node's processes on the node veth.

mod collisions;
mod fixtures;
mod icmp_errors;
mod node_veth;
mod pods;
mod refusals;
mod service_changes;
mod veth_assertions;

pub(crate) fn register_tests() {
    pods::register_tests();
    node_veth::register_tests();
    refusals::register_tests();
    icmp_errors::register_tests();
    collisions::register_tests();
    service_changes::register_tests();
}
