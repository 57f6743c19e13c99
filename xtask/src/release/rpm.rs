//! Builds the RPM package from the files of the Debian package, so that only one list of them exists.

use std::{
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result};

use crate::{arch::Arch, files, host};

/// The directories that RPM-based distributions name differently.
const RENAMED_DIRS: [(&str, &str); 2] = [
    ("lib/systemd", "usr/lib/systemd"),
    (
        "usr/share/zsh/vendor-completions",
        "usr/share/zsh/site-functions",
    ),
];

/// Builds the RPM package in `work_dir`, and returns its path.
pub(super) fn convert_package(deb: &Path, arch: Arch, work_dir: &Path) -> Result<PathBuf> {
    let payload = work_dir.join("payload");
    files::create_dir_all(&payload)?;
    host::run_command(Command::new("dpkg-deb").arg("-x").arg(deb).arg(&payload))?;
    for (debian, rpm) in RENAMED_DIRS {
        let (from, to) = (payload.join(debian), payload.join(rpm));
        if from.exists() {
            files::create_dir_all(&to)?;
            files::rename(&from, &to)?;
        }
    }
    let mut build = Command::new("rpmbuild");
    build.args(["-bb", "--quiet", "--target", arch.machine_name()]);
    for definition in [
        format!("_topdir {}", work_dir.display()),
        format!("_dbpath {}/db", work_dir.display()),
        format!("payload {}", payload.display()),
        format!("naru_version {}", env!("CARGO_PKG_VERSION")),
    ] {
        build.arg("--define").arg(definition);
    }
    host::run_command(build.arg(host::workspace_root().join("crates/naru/rpm/naru.spec")))?;
    let built = files::list_dir(&work_dir.join("RPMS").join(arch.machine_name()))?;
    built.into_iter().next().context("rpmbuild made no package")
}
