//! An agent whose main loop is blocked, as by a large conntrack table, while its other threads run.
#![allow(unsafe_code, reason = "only ptrace stops a single thread")]

use std::{thread::sleep, time::Duration};

use naru_lab::{Agent, LongLivedConnections, ServiceSpec};
use nix::{errno::Errno, libc};

use super::{
    group::{self, GroupBuilder},
    probe,
    scene::{VIP, assert_connections_alive, wait_until},
};
use crate::forwarding::announce_mode::imitate_proxy;

/// Keeps an agent's main thread stopped until it is dropped.
struct BlockedMainLoop(libc::pid_t);

impl BlockedMainLoop {
    fn new(agent: &Agent) -> Self {
        let thread = libc::pid_t::try_from(agent.pid().unwrap()).unwrap();
        for request in [libc::PTRACE_SEIZE, libc::PTRACE_INTERRUPT] {
            // SAFETY: these requests take no pointers.
            Errno::result(unsafe { libc::ptrace(request, thread, 0_usize, 0_usize) }).unwrap();
        }
        // Otherwise the lab would take the report of this stop for the agent's exit.
        nix::sys::wait::waitpid(nix::unistd::Pid::from_raw(thread), None).unwrap();
        Self(thread)
    }
}

impl Drop for BlockedMainLoop {
    fn drop(&mut self) {
        // SAFETY: this request takes no pointers.
        unsafe { libc::ptrace(libc::PTRACE_DETACH, self.0, 0_usize, 0_usize) };
    }
}

#[test]
fn a_busy_owner_keeps_its_address_and_a_hung_one_loses_it() {
    let cluster = GroupBuilder::tutorial()
        .with_services([ServiceSpec::nest_server()])
        .with_agent_args(["--default-mode", "announce"])
        .start();
    let lab = cluster.lab();
    let pod = &lab.topology().pods[0];
    for node in group::other_nodes(&cluster, "") {
        imitate_proxy(lab.netns(&node), (pod.address, pod.port).into());
    }
    // Only the first owner's conntrack knows these connections, and only the second owner knows the way there.
    let first = cluster.agent(&group::wait_for_stable_owner(&cluster));
    let first = first.unwrap();
    let held = LongLivedConnections::open(lab.netns("client"), probe::socket_addr(VIP, 80), 5);
    let held = held.unwrap();
    first.run_cli(&["maintenance", "on"]).unwrap();
    let owner = group::wait_for_stable_owner(&cluster);
    let wait_for_owner = |is_expected: bool| {
        wait_until("the address is where it belongs", || {
            (group::wait_for_stable_owner(&cluster) == owner) == is_expected
        });
    };

    let blocked = BlockedMainLoop::new(cluster.agent(&owner).unwrap());
    // This changes the membership view, which the owner cannot acknowledge.
    first.stop().unwrap();
    sleep(Duration::from_secs(4));
    let owners_meanwhile = cluster.probe_arp_responders(VIP).unwrap();
    drop(blocked);
    wait_for_owner(true);
    for _ in 0..4 {
        assert_connections_alive(&held, &[]);
    }
    assert_eq!(owners_meanwhile, [owner.as_str()]);

    let blocked = BlockedMainLoop::new(cluster.agent(&owner).unwrap());
    wait_for_owner(false);
    drop(blocked);
    wait_for_owner(true);
}
