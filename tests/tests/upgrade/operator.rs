//! Shows that the operator's sequences find real faults: those of the build 925797c.

use naru_tests::{
    naru_binary,
    operator::{Sequence, agents},
};

use crate::RELEASE_925797C;

/// Asserts that the first steps of a seed break the rule with 925797c, and not with the current build.
fn assert_only_release_fails(seed: u64, step_count: usize, violation: &str) {
    let sequence = Sequence::generate(seed).keep_first_steps(step_count);
    let found = agents::run_sequence(&sequence, &RELEASE_925797C.binary_path()).unwrap_err();
    assert!(found.contains(violation), "{found}");
    agents::run_sequence(&sequence, &naru_binary()).unwrap_or_else(|found| panic!("{found}"));
}

#[test]
fn the_sequences_find_that_925797c_drops_the_dsr_clients_of_a_backend_that_its_own_host_has_drained()
 {
    assert_only_release_fails(250, 2, "are not served");
}

#[test]
fn the_sequences_find_that_925797c_lets_connections_to_a_shared_backend_hang() {
    assert_only_release_fails(210, 1, "hang");
}

#[test]
fn the_sequences_find_that_925797c_forgets_its_configuration_in_a_reboot_with_a_typo() {
    assert_only_release_fails(231, 2, "are not served");
}
