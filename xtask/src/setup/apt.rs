//! Installs Debian and Ubuntu packages with apt.

use std::{process::Command, sync::Once};

use super::progress::run_and_print_error;
use crate::host::{self, RootAccess};

/// Returns whether this machine has `apt-get`.
pub(super) fn is_apt_available() -> bool {
    host::find_executable("apt-get").is_some()
}

/// Returns whether this machine has `apt-get` and this process has the privileges to use it.
pub(super) fn can_install_packages() -> bool {
    is_apt_available() && host::detect_root_access() != RootAccess::None
}

/// Returns whether apt's package lists contain all of `packages`.
pub(super) fn has_packages(packages: &[&str]) -> bool {
    update_package_lists_once();
    let show = ["show", "--no-all-versions"];
    host::capture_stdout("apt-cache", &[&show, packages].concat()).is_some()
}

/// Installs packages. A failure is printed, not returned.
pub(super) fn install_packages(packages: &[&str]) {
    update_package_lists_once();
    run_and_print_error("packages", &mut install_command(packages));
}

fn update_package_lists_once() {
    static FETCHED: Once = Once::new();
    FETCHED.call_once(|| {
        run_and_print_error("package lists", &mut apt_update_command());
    });
}

pub(super) fn apt_update_command() -> Command {
    apt_get(&["update"])
}

/// Returns the command that installs `packages`. Omits recommended packages, which would pull in
/// daemons and manuals.
pub(super) fn install_command(packages: &[&str]) -> Command {
    let install = ["install", "--yes", "--no-install-recommends"];
    apt_get(&[&install, packages].concat())
}

/// Returns an `apt-get` command that runs as root. Forces the C locale, because a held lock is
/// detected by its English error message.
fn apt_get(args: &[&str]) -> Command {
    let mut command = host::root_command("env");
    command
        .args(["LC_ALL=C", "DEBIAN_FRONTEND=noninteractive", "apt-get"])
        .args(args);
    command
}
