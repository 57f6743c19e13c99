//! The `upgrade` test tier: tests the upgrade from the latest release to the current build, and the
//! way back.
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
mod firewall;
mod group;
mod hooks;
mod map_sizes;
mod node;

use std::path::PathBuf;

/// Returns the program of the latest release.
pub fn release_binary() -> PathBuf {
    let dir = std::env::var_os("NARU_LATEST_RELEASE").map(PathBuf::from);
    dir.expect("NARU_LATEST_RELEASE is not set: `cargo xtask test upgrade`")
        .join("naru")
}
