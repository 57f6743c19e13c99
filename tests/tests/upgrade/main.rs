//! The tier `upgrade`: today's program against the released ones, on the way up and on the way back.
//!
//! `NARU_RELEASES` names a directory with `COMMIT/naru` for each release.
#![allow(
    clippy::expect_used,
    clippy::panic,
    clippy::unwrap_used,
    missing_docs,
    unreachable_pub
)]

mod formats;
mod testbed;
mod traffic;

mod commands;
mod group;
mod node;

use std::path::PathBuf;

/// A released commit.
#[derive(Clone, Copy, Debug)]
pub struct Release {
    pub commit: &'static str,
    /// Whether open connections survive going back to it.
    pub clean_downgrade: bool,
    /// Whether it accepts DSR frames for Services that BGP advertises.
    pub bgp_dsr: bool,
}

impl Release {
    pub fn program(self) -> PathBuf {
        let releases = std::env::var_os("NARU_RELEASES").map(PathBuf::from);
        let releases = releases.expect("NARU_RELEASES is not set: `cargo xtask test upgrade`");
        releases.join(self.commit).join("naru")
    }
}

/// Defines a module with every test for one release.
macro_rules! test_against {
    ($module:ident, $release:expr) => {
        mod $module {
            use super::*;

            #[test]
            fn flags_exit_codes_and_json_of_commands_are_kept() {
                commands::compare($release);
            }

            #[test]
            fn a_node_under_load_is_upgraded_and_downgraded() {
                node::upgrade_and_downgrade($release);
            }

            #[test]
            fn a_group_is_upgraded_and_downgraded_node_by_node() {
                group::upgrade_and_downgrade($release);
            }

            #[test]
            fn each_version_takes_over_from_a_killed_agent_of_the_other() {
                group::fail_over($release);
            }
        }
    };
}

test_against!(
    release_4b4955e,
    Release {
        commit: "4b4955e",
        clean_downgrade: false,
        bgp_dsr: false,
    }
);
test_against!(
    release_dfde454,
    Release {
        commit: "dfde454",
        clean_downgrade: true,
        bgp_dsr: true,
    }
);
