//! Checks that the agents of the tier `lan` have raised every finding. That a test names a finding does not show
//! this, because the test may assert its absence.

use anyhow::Result;

use super::results::{TestCounts, TestResults};
use crate::tidy;

/// The findings that the lab's agents do not log, each with the file of a test that asserts its presence.
#[rustfmt::skip]
const RAISED_ELSEWHERE: &[(&str, &str)] = &[
    // These agents run under systemd, or cannot write their log.
    ("file-unused", "tests/tests/lan/cli/start_pages.rs"),
    ("gossip-key-missing", "tests/tests/lan/cli/start_pages/mistakes.rs"),
    ("log-lines-lost", "tests/tests/lan/findings/host.rs"),
    ("notify-fails", "tests/tests/control/programs.rs"),
    ("program-replaceable", "tests/tests/control/programs.rs"),
    ("program-restricted", "tests/tests/control/programs.rs"),
    ("state-not-saved", "tests/tests/lan/findings/host.rs"),
    // These need a cluster.
    ("agent-missing", "tests/tests/cluster/install/absent_nodes.rs"),
    ("definition-deleted", "tests/tests/cluster/install/addresses.rs"),
    // These depend only on gossip, the configuration and the packets of clients, so the simulation raises them.
    ("configs-differ", "tests/simulation/tests/decisions/routine_changes.rs"),
    ("default-mode-differs", "tests/simulation/tests/decisions/group_changes.rs"),
    ("dhcp-interface-unused", "tests/simulation/tests/decisions/tenants.rs"),
    ("duplicate-node-name", "tests/simulation/tests/decisions/group_changes.rs"),
    ("elections-differ", "tests/simulation/tests/decisions/agreement.rs"),
    ("external-ip-taken", "tests/simulation/tests/decisions/tenants.rs"),
    ("floating-check-fails", "tests/simulation/tests/decisions/floating_addresses.rs"),
    ("gossip-key-invalid", "tests/simulation/tests/decisions/group_changes.rs"),
    ("node-lost", "tests/simulation/tests/decisions/suspicion.rs"),
    ("over-limit", "tests/simulation/tests/decisions/tenants.rs"),
    ("owner-unheard", "tests/simulation/tests/decisions/suspicion.rs"),
    ("replies-lost", "tests/simulation/tests/decisions/false_witnesses.rs"),
    ("second-address-missing", "tests/simulation/tests/decisions/tenants.rs"),
    // These need a long wait, a heavy load or an old program, so a unit test raises them.
    ("agent-stopped", "lb-userspace/src/peers/members/messages.rs"),
    ("connections-evicted", "lb-userspace/src/diagnosis/flow_table.rs"),
    ("lease-not-renewed", "lb-userspace/src/addresses/dhcp/tests.rs"),
    ("node-never-heard", "lb-userspace/src/peers/members/messages.rs"),
    ("node-too-old", "lb-userspace/src/peers/members/messages.rs"),
    ("replica-store-full", "lb-userspace/src/connections/replication/tests.rs"),
    ("replication-stalled", "lb-userspace/src/connections/replication/tests.rs"),
    ("takeover-incomplete", "lb-userspace/src/connections/replication/room.rs"),
];

/// Returns the result of one test, which fails if the agents' `logs` lack a finding.
pub(super) fn check_agent_logs(logs: &str) -> Result<TestResults> {
    let mut missing = tidy::list_finding_ids()?;
    missing
        .retain(|id| !is_raised(logs, id) && RAISED_ELSEWHERE.iter().all(|(other, _)| other != id));
    if missing.is_empty() {
        return Ok(TestCounts::ONE_PASSED.into());
    }
    let failure = format!(
        "---- every finding is raised ----\nno agent has logged {}. Add a test that raises it, or name its test in {}",
        missing.join(", "),
        file!()
    );
    Ok(TestResults {
        failure_outputs: vec![failure],
        ..TestCounts::ONE_FAILED.into()
    })
}

/// The agent ends the line of a new finding with its id in brackets.
fn is_raised(logs: &str, id: &str) -> bool {
    logs.contains(&format!(" [{id}]\n"))
}

#[cfg(test)]
mod tests {
    use lb_findings::FindingId;

    use super::*;
    use crate::{files, host};

    #[test]
    fn the_test_of_each_exception_still_names_its_finding() {
        for (id, path) in RAISED_ELSEWHERE {
            let finding = FindingId::ALL
                .iter()
                .find(|finding| finding.name() == *id)
                .expect(id);
            let text = files::read(&host::workspace_root().join(path)).unwrap();
            let tests = text.split("#[cfg(test)]").last().unwrap();
            let variant = format!("FindingId::{finding:?}");
            assert!(tests.contains(id) || tests.contains(&variant), "{id}");
        }
    }

    #[test]
    fn the_check_fails_for_a_finding_that_the_logs_only_mention() {
        let ids = tidy::list_finding_ids().unwrap();
        let logs: String = ids
            .iter()
            .map(|id| format!("WARN a cause [{id}]\n"))
            .collect();
        assert_eq!(
            check_agent_logs(&logs).unwrap().counts,
            TestCounts::ONE_PASSED
        );

        let results = check_agent_logs(&logs.replace("[no-backend]", "no-backend")).unwrap();
        assert_eq!(results.counts, TestCounts::ONE_FAILED);
        assert!(results.failure_outputs[0].contains("logged no-backend. "));
    }
}
