//! Runs the commands of the start page `docs/two-hosts.md` on newly booted machines.

use libtest_mimic::Failed;
use naru_tests::start_page::{CLIENT, WORKSTATION, parse_steps};

use crate::{
    guest::Guest,
    vm_testbed::{VmTestbed, shut_down_testbed},
};

/// Gives a host the two files that the page copies from the workstation.
const COPY_FILES: &str = "cp /vagrant/naru.deb /vagrant/gossip.key /root/";

pub(crate) fn commands_for_two_hosts_work_as_written() -> Result<(), Failed> {
    // The shared machines have Naru already, and would compete for the CPUs.
    shut_down_testbed();
    let testbed = VmTestbed::boot();
    let steps = parse_steps(include_str!("../../../docs/two-hosts.md"));
    for host in &testbed.nodes {
        host.sh(COPY_FILES);
    }
    for step in steps.iter().filter(|step| step.machines != [WORKSTATION]) {
        step.run(|machine, script| {
            let name = if machine == CLIENT { "client" } else { machine };
            let guest = testbed.guests().find(|guest| guest.machine.name == name);
            run_script(guest.expect(name), script)
        });
    }
    testbed.guests().for_each(Guest::kill);
    Ok(())
}

/// Runs a script of several lines in root's home directory, and returns its standard output.
fn run_script(guest: &Guest, script: &str) -> Result<String, String> {
    // The command channel takes one line at a time.
    let escaped: String = script
        .bytes()
        .map(|byte| format!("\\x{byte:02x}"))
        .collect();
    match guest.run(&format!("cd /root && bash -ec $'{escaped}' 2>/tmp/errors")) {
        (0, output) => Ok(output),
        (_, output) => Err(format!("{output}\n{}", guest.sh("cat /tmp/errors"))),
    }
}
