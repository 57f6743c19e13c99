//! Installs Debian and Ubuntu packages with apt.

use std::{process::Command, sync::Once};

use super::progress::run_and_print_error;
use crate::host::{self, RootAccess};

/// Recommended packages would pull in daemons and manuals. Without `--no-remove`, a conflict would cost
/// the user a package: `rustc-web` conflicts with `rustc` and `rustup`.
const INSTALL_ARGS: [&str; 4] = ["install", "--yes", "--no-install-recommends", "--no-remove"];

/// Returns whether this machine has `apt-get`.
pub(super) fn is_apt_available() -> bool {
    host::find_executable("apt-get").is_some()
}

/// Returns whether this machine has `apt-get` and this process has the privileges to use it.
pub(super) fn can_install_packages() -> bool {
    is_apt_available() && host::detect_root_access() != RootAccess::None
}

/// Returns whether apt knows all of `packages`, and can install them without removing another one.
pub(super) fn are_installable(packages: &[&str]) -> bool {
    update_package_lists_once();
    let simulate = [&INSTALL_ARGS[..], &["--simulate"], packages].concat();
    host::capture_stdout("apt-get", &simulate).is_some()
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

/// Returns the command that installs `packages`.
pub(super) fn install_command(packages: &[&str]) -> Command {
    apt_get(&[&INSTALL_ARGS, packages].concat())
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
