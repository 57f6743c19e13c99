//! Runs on Linux the scripts that also run on the simulated kernel.

#[path = "../../../simulation/tests/both_kernels.rs"]
mod both_kernels;

use naru_lab::{Cluster, Fault, LongLivedConnections};

use self::both_kernels::{OwnerFault, Testbed};
use crate::support::{
    finding_queries::find_finding,
    group::{GroupBuilder, wait_for_stable_owner, wait_until_all_members_are_ready},
    scene::{VIP, assert_connections_alive, wait_until},
};

impl Testbed for Cluster {
    type Connections = LongLivedConnections;

    fn wait_until(&self, description: &str, condition: impl FnMut() -> bool) {
        wait_until(description, condition);
    }

    fn wait_for_settled_owner(&self) -> String {
        wait_until_all_members_are_ready(self);
        wait_for_stable_owner(self)
    }

    fn list_owners(&self) -> Vec<String> {
        self.probe_arp_responders(VIP).unwrap()
    }

    fn set_fault(&self, node: &str, fault: OwnerFault, is_present: bool) {
        let fault = match fault {
            OwnerFault::AgentStopped => Fault::AgentStopped,
            OwnerFault::AgentKilled => Fault::AgentKilled,
            OwnerFault::CableUnplugged => Fault::CableUnplugged,
        };
        match is_present {
            true => fault.inject(self, node).unwrap(),
            false => fault.revert(self, node).unwrap(),
        }
    }

    fn has_finding(&self, node: &str, id: &str) -> bool {
        find_finding(self.agent(node).unwrap(), id).is_some()
    }

    fn hold_connections(&self) -> LongLivedConnections {
        let frontend = (VIP, self.services()[0].port).into();
        LongLivedConnections::open(self.lab().netns("client"), frontend, 10).unwrap()
    }

    fn assert_alive(&self, connections: &LongLivedConnections) {
        assert_connections_alive(connections, &[]);
    }
}

#[test]
fn the_scripts_for_both_kernels_hold() {
    let cluster = GroupBuilder::tutorial().start();
    both_kernels::connections_outlive_a_stopped_and_a_killed_agent(&cluster);
    both_kernels::both_sides_report_a_pulled_cable_until_it_is_back(&cluster);
}
