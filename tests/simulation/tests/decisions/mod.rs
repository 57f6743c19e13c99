//! Scripts that each check one decision of the agents.

mod agreement;
mod as_on_linux;
mod balancing;
mod endpoint_conditions;
mod endpoints;
mod failover;
mod false_witnesses;
mod floating_addresses;
mod group_changes;
mod links;
mod mode_changes;
mod moving_connections;
mod rivals;
mod routine_changes;
mod single_node;
mod support;
mod suspicion;
mod tenants;

pub(crate) fn list_tests() -> Vec<naru_simulation::Test> {
    [
        agreement::TESTS,
        as_on_linux::TESTS,
        balancing::TESTS,
        endpoint_conditions::TESTS,
        endpoints::TESTS,
        failover::TESTS,
        false_witnesses::TESTS,
        floating_addresses::TESTS,
        group_changes::TESTS,
        links::TESTS,
        mode_changes::TESTS,
        moving_connections::TESTS,
        rivals::TESTS,
        routine_changes::TESTS,
        single_node::TESTS,
        suspicion::TESTS,
        tenants::TESTS,
    ]
    .concat()
}
