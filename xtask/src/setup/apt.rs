//! Installs Debian and Ubuntu packages with apt.

use std::{path::Path, process::Command};

use anyhow::Result;

use super::progress::{run_and_print_error, run_with_progress};
use crate::host::{self, RootAccess};

/// Recommended packages would pull in daemons and manuals. Without `--no-remove`, a conflict would cost
/// the user a package.
const INSTALL_ARGS: [&str; 4] = ["install", "--yes", "--no-install-recommends", "--no-remove"];

/// Returns whether this machine has `apt-get`.
fn is_apt_available() -> bool {
    host::find_executable("apt-get").is_some()
}

/// Returns whether this machine has `apt-get` and this process has the privileges to use it.
pub(super) fn can_install_packages() -> bool {
    is_apt_available() && host::detect_root_access() != RootAccess::None
}

/// Returns whether apt knows all of `packages`, and can install them without removing another one.
fn are_installable(packages: &[&str]) -> bool {
    let simulate = [&INSTALL_ARGS[..], &["--simulate"], packages].concat();
    host::capture_stdout("apt-get", &simulate).is_some()
}

/// Installs those of `packages` that apt can install. A failure is printed, not returned.
pub(super) fn install_packages(mut packages: Vec<&str>) {
    if packages.is_empty() {
        return;
    }
    run_and_print_error("package lists", &mut apt_get(&["update"]));
    // apt installs nothing if it lacks one package.
    if !are_installable(&packages) {
        packages.retain(|package| are_installable(&[package]));
    }
    run_and_print_error("packages", apt_get(&INSTALL_ARGS).args(packages));
}

/// Downloads the file of `package` into `dir`, without installing it.
pub(super) fn download_package(package: &str, dir: &Path) -> Result<()> {
    let mut download = Command::new("apt-get");
    download.args(["download", package]).current_dir(dir);
    run_with_progress(package, &mut download).or_else(|error| {
        if !can_install_packages() {
            return Err(error);
        }
        // The package lists may be missing, or name a version that the archive no longer has.
        run_and_print_error("package lists", &mut apt_get(&["update"]));
        run_with_progress(package, &mut download)
    })
}

/// Returns the line that tells the user how to install `packages`.
pub(super) fn format_install_instructions(packages: &[&str]) -> String {
    let (packages, sudo) = (
        packages.join(" "),
        if host::is_root() { "" } else { "sudo " },
    );
    match is_apt_available() {
        true => format!("{sudo}apt-get install --no-install-recommends {packages}"),
        false => format!("# install the packages that Debian calls: {packages}"),
    }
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
