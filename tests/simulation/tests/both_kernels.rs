//! Scripts that run in the simulation and in the tier `lan`, so that the simulated kernel cannot drift from Linux.

#[derive(Clone, Copy, Debug)]
pub(crate) enum OwnerFault {
    AgentStopped,
    AgentKilled,
    CableUnplugged,
}

/// A group with a VIP in mode `nat`. Nodes go by their names.
pub(crate) trait Testbed {
    type Connections;

    fn wait_until(&self, description: &str, condition: impl FnMut() -> bool);
    /// Waits until all nodes are ready and the VIP has stopped moving.
    fn wait_for_settled_owner(&self) -> String;
    /// Returns the nodes whose answers to ARP reach the client.
    fn list_owners(&self) -> Vec<String>;
    fn set_fault(&self, node: &str, fault: OwnerFault, is_present: bool);
    fn has_finding(&self, node: &str, id: &str) -> bool;
    fn hold_connections(&self) -> Self::Connections;
    fn assert_alive(&self, connections: &Self::Connections);
}

/// Causes `fault` on the owner. Returns that node and its successor.
fn take_over_after(testbed: &impl Testbed, fault: OwnerFault) -> [String; 2] {
    let (owner, mut owners) = (testbed.wait_for_settled_owner(), Vec::new());
    testbed.set_fault(&owner, fault, true);
    testbed.wait_until("another node has the VIP", || {
        owners = testbed.list_owners();
        owners.len() == 1 && owners[0] != owner
    });
    [owner, owners.remove(0)]
}

pub(crate) fn connections_outlive_a_stopped_and_a_killed_agent(testbed: &impl Testbed) {
    for fault in [OwnerFault::AgentStopped, OwnerFault::AgentKilled] {
        testbed.wait_for_settled_owner();
        let connections = testbed.hold_connections();
        let [owner, _] = take_over_after(testbed, fault);
        testbed.assert_alive(&connections);
        testbed.set_fault(&owner, fault, false);
        testbed.wait_for_settled_owner();
        testbed.assert_alive(&connections);
    }
}

pub(crate) fn both_sides_report_a_pulled_cable_until_it_is_back(testbed: &impl Testbed) {
    let [owner, successor] = take_over_after(testbed, OwnerFault::CableUnplugged);
    let query_findings = || {
        [(&owner, "link-down"), (&successor, "node-lost")]
            .map(|(node, id)| testbed.has_finding(node, id))
    };
    testbed.wait_until("both report it", || query_findings() == [true; 2]);
    testbed.set_fault(&owner, OwnerFault::CableUnplugged, false);
    testbed.wait_until("both findings end", || query_findings() == [false; 2]);
    testbed.wait_for_settled_owner();
    testbed.assert_alive(&testbed.hold_connections());
}
