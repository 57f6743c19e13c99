//! Unpacks Debian's package of ufw into the cache. Installing it would remove `iptables-persistent`.

use std::{path::PathBuf, process::Command};

use anyhow::Result;

use super::{apt, run_with_progress};
use crate::{files, host};

/// Returns the directory that has the package's files.
pub(crate) fn package_dir() -> Result<PathBuf> {
    Ok(host::cache_dir()?.join("ufw"))
}

pub(super) fn detect_package() -> Option<String> {
    let dir = package_dir().ok()?;
    dir.is_dir().then(|| dir.display().to_string())
}

pub(super) fn unpack_package() -> Result<()> {
    let download_dir = host::cache_dir()?.join("ufw-download");
    files::remove_dir_all(&download_dir)?;
    files::create_dir_all(&download_dir)?;
    apt::download_package("ufw", &download_dir)?;
    // Without compiled modules, each of a test's many commands would compile them again.
    let script =
        "dpkg-deb --extract ufw_*.deb files; /usr/bin/python3 -m compileall -q files/usr/lib";
    let mut unpack = Command::new("sh");
    run_with_progress(
        "ufw",
        unpack.args(["-ec", script]).current_dir(&download_dir),
    )?;
    files::rename(&download_dir.join("files"), &package_dir()?)?;
    files::remove_dir_all(&download_dir)
}
