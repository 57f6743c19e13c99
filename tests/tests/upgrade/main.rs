//! The `upgrade` test tier: tests upgrades from each released version to the current build, and
//! downgrades back.
//!
//! `NARU_RELEASES` is a directory with a binary `COMMIT/naru` for each release.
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
mod translated_sockets;

mod commands;
mod dispatcher;
mod group;
mod hooks;
mod map_sizes;
mod node;
mod operator;
mod stateless_connections;

use std::path::PathBuf;

/// A released version of Naru, identified by its commit.
#[derive(Clone, Copy, Debug)]
pub struct Release {
    pub commit: &'static str,
    /// Whether open connections survive a downgrade to this release.
    pub connections_survive_downgrade: bool,
    /// Whether this release accepts DSR frames for Services that are advertised by BGP.
    pub accepts_bgp_dsr: bool,
    /// Whether this release runs its native XDP program behind a dispatcher.
    pub has_dispatcher: bool,
    /// Whether this release applies reverse NAT to a pod's replies unless its own programs have seen
    /// the connection go to the pod's address.
    pub translates_unknown_replies: bool,
    /// Whether this release attaches generic XDP to a card without native XDP.
    pub uses_generic_xdp: bool,
    /// Whether this release takes a peer for dead whose new agent appears just as it gives up on the old one.
    pub may_mistake_restart_for_failure: bool,
}

impl Release {
    pub fn binary_path(self) -> PathBuf {
        let releases = std::env::var_os("NARU_RELEASES").map(PathBuf::from);
        let releases = releases.expect("NARU_RELEASES is not set: `cargo xtask test upgrade`");
        releases.join(self.commit).join("naru")
    }
}

/// Defines a module that runs every upgrade test against one release.
macro_rules! test_against {
    ($module:ident, $release:expr) => {
        mod $module {
            use super::*;

            #[test]
            fn cli_flags_exit_codes_and_json_fields_stay_backward_compatible() {
                commands::assert_cli_is_compatible($release);
            }

            #[test]
            fn single_node_keeps_serving_and_keeps_its_state_across_upgrade_and_downgrade() {
                node::upgrade_and_downgrade($release, "auto");
            }

            #[test]
            fn single_node_with_native_xdp_keeps_serving_across_upgrade_and_downgrade() {
                node::upgrade_and_downgrade($release, "native");
            }

            #[test]
            fn upgrade_removes_generic_xdp_without_losing_a_packet() {
                hooks::assert_generic_xdp_removed_without_loss($release);
            }

            #[test]
            fn upgrade_with_another_max_flows_keeps_all_connections() {
                map_sizes::upgrade_with_another_max_flows($release);
            }

            #[test]
            fn only_a_change_from_or_to_a_release_without_dispatcher_gives_the_driver_a_program() {
                dispatcher::count_driver_attachments($release);
            }

            #[test]
            fn rolling_upgrade_and_downgrade_of_three_nodes_keep_all_vips_served() {
                group::upgrade_and_downgrade($release);
            }

            #[test]
            fn old_and_new_versions_each_take_over_the_vip_when_the_other_versions_agent_is_killed()
            {
                group::assert_mixed_version_failover($release);
            }
        }
    };
}

/// Defines a module with the tests for a release that knows only ABI 10: it has maps of a fixed size,
/// and forwards some flows to local backends without a flow entry.
macro_rules! test_against_abi_10 {
    ($module:ident, $release:expr) => {
        mod $module {
            use super::*;

            #[test]
            fn a_local_backend_can_send_first_on_a_connection_that_has_no_flow_entry() {
                stateless_connections::assert_backend_can_send_first($release);
            }

            #[test]
            fn downgrade_from_small_maps_serves_and_keeps_connections_after_preallocation() {
                map_sizes::downgrade_from_small_maps($release);
            }
        }
    };
}

const RELEASE_4B4955E: Release = Release {
    commit: "4b4955e",
    connections_survive_downgrade: false,
    accepts_bgp_dsr: false,
    has_dispatcher: false,
    translates_unknown_replies: true,
    uses_generic_xdp: true,
    may_mistake_restart_for_failure: true,
};
const RELEASE_DFDE454: Release = Release {
    commit: "dfde454",
    connections_survive_downgrade: true,
    accepts_bgp_dsr: true,
    has_dispatcher: false,
    translates_unknown_replies: true,
    uses_generic_xdp: true,
    may_mistake_restart_for_failure: false,
};
const RELEASE_93D2F48: Release = Release {
    commit: "93d2f48",
    connections_survive_downgrade: true,
    accepts_bgp_dsr: true,
    has_dispatcher: true,
    translates_unknown_replies: false,
    uses_generic_xdp: true,
    may_mistake_restart_for_failure: false,
};
const RELEASE_925797C: Release = Release {
    commit: "925797c",
    uses_generic_xdp: false,
    ..RELEASE_93D2F48
};
const RELEASE_38A2209: Release = Release {
    commit: "38a2209",
    ..RELEASE_925797C
};
const RELEASE_6483342: Release = Release {
    commit: "6483342",
    ..RELEASE_38A2209
};
const RELEASE_683DA25C: Release = Release {
    commit: "683da25c",
    ..RELEASE_6483342
};

test_against!(release_4b4955e, RELEASE_4B4955E);
test_against!(release_dfde454, RELEASE_DFDE454);
test_against!(release_93d2f48, RELEASE_93D2F48);
test_against!(release_925797c, RELEASE_925797C);
test_against!(release_38a2209, RELEASE_38A2209);
test_against!(release_6483342, RELEASE_6483342);
test_against!(release_683da25c, RELEASE_683DA25C);
test_against_abi_10!(abi_10_of_4b4955e, RELEASE_4B4955E);
test_against_abi_10!(abi_10_of_dfde454, RELEASE_DFDE454);

#[test]
fn upgrade_from_93d2f48_moves_the_api_servers_address_to_tcx_without_losing_a_packet() {
    hooks::assert_api_server_filters_replaced_without_loss(RELEASE_93D2F48);
}
