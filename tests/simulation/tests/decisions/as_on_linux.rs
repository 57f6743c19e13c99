//! Runs the scripts of [`both_kernels`] in the simulation.

use naru_simulation::{Client, Host, StopReason, Switch};

use super::support::{
    assert_connections_alive, has_finding, hold_connections, start_members, wait_for,
    wait_for_stable_owner, wait_until_ready,
};
use crate::{
    both_kernels::{self, OwnerFault, Testbed},
    group::{Group, Mode, VIP, WEB},
};

crate::list_tests! {
    the_scripts_for_both_kernels_hold: 1,
}

fn find_node(group: &Group, name: &str) -> Host {
    *group.nodes.iter().find(|node| node.name() == name).unwrap()
}

impl Testbed for Group {
    type Connections = Vec<Client>;

    fn wait_until(&self, description: &str, condition: impl FnMut() -> bool) {
        wait_for(description, condition);
    }

    fn wait_for_settled_owner(&self) -> String {
        wait_until_ready(&self.nodes);
        wait_for_stable_owner(self, VIP).name()
    }

    fn list_owners(&self) -> Vec<String> {
        let owners = self.list_owners(VIP).into_iter();
        owners
            .filter(|owner| owner.is_plugged_in())
            .map(Host::name)
            .collect()
    }

    fn set_fault(&self, node: &str, fault: OwnerFault, is_present: bool) {
        let node = find_node(self, node);
        match fault {
            OwnerFault::CableUnplugged => node.set_unplugged(Switch::LAN, is_present),
            _ if !is_present => self.start_agent(node),
            OwnerFault::AgentStopped => node.stop_agent(StopReason::Shutdown),
            OwnerFault::AgentKilled => node.kill_agent(),
        }
    }

    fn has_finding(&self, node: &str, id: &str) -> bool {
        has_finding(find_node(self, node), id)
    }

    fn hold_connections(&self) -> Vec<Client> {
        hold_connections(self, WEB, 10)
    }

    fn assert_alive(&self, connections: &Vec<Client>) {
        assert_connections_alive(connections);
    }
}

fn the_scripts_for_both_kernels_hold() {
    let group = Group::new(2);
    group.configure(&group.describe_services(Mode::Nat, ""));
    start_members(&group);
    both_kernels::connections_outlive_a_stopped_and_a_killed_agent(&group);
    both_kernels::both_sides_report_a_pulled_cable_until_it_is_back(&group);
}
