//! Keeps the environment variables of the calling cargo out of the nested eBPF build.

use std::{ffi::OsStr, process::Command};

/// Prefixes of cargo variables that the nested build inherits. They are the user's settings, such
/// as where packages are stored and how they are fetched.
const INHERITED_PREFIXES: [&str; 6] = [
    "CARGO_HOME",
    "CARGO_HTTP_",
    "CARGO_NET_",
    "CARGO_REGISTRIES_",
    "CARGO_REGISTRY_",
    "CARGO_TERM_",
];

const REMOVED_PREFIXES: [&str; 5] = ["CARGO", "RUSTC", "RUSTDOC", "RUSTFLAGS", "RUSTUP_TOOLCHAIN"];

/// Removes from `command` the environment variables that a calling cargo or rustup set for its own
/// compiler.
///
/// Otherwise a build started by a build script would use the outer toolchain, flags and target
/// directory, or would block on a lock that the outer cargo holds.
pub(crate) fn remove_parent_cargo_env_vars(command: &mut Command) {
    for (name, _) in std::env::vars_os() {
        if is_parent_cargo_env_var(&name) {
            command.env_remove(name);
        }
    }
}

fn is_parent_cargo_env_var(name: &OsStr) -> bool {
    let Some(name) = name.to_str() else {
        return false;
    };
    // This path points to the outer toolchain's libraries; the eBPF compiler has its own.
    if name == "LD_LIBRARY_PATH" {
        return true;
    }
    REMOVED_PREFIXES
        .iter()
        .any(|prefix| name.starts_with(prefix))
        && !INHERITED_PREFIXES
            .iter()
            .any(|prefix| name.starts_with(prefix))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_set_by_the_outer_cargo_are_removed_and_user_settings_are_inherited() {
        for name in [
            "CARGO",
            "CARGO_ENCODED_RUSTFLAGS",
            "CARGO_TARGET_DIR",
            "CARGO_MAKEFLAGS",
            "RUSTC",
            "RUSTC_WORKSPACE_WRAPPER",
            "RUSTFLAGS",
            "RUSTUP_TOOLCHAIN",
            "LD_LIBRARY_PATH",
        ] {
            assert!(is_parent_cargo_env_var(name.as_ref()), "{name}");
        }
        for name in [
            "CARGO_HOME",
            "CARGO_NET_OFFLINE",
            "RUSTUP_HOME",
            "PATH",
            "HOME",
        ] {
            assert!(!is_parent_cargo_env_var(name.as_ref()), "{name}");
        }
    }
}
