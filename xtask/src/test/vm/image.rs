//! Builds and caches the disk image of the testbed's machines: Debian 12 with systemd.

use std::{
    hash::{DefaultHasher, Hash, Hasher},
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result};

use crate::{files, host, setup::run_with_progress};

/// The packages to preinstall. The first line is the part of a Vagrant box that the provisioning
/// scripts need; the guests have no internet access to install it. The second line is for the tests of
/// IPIP, IPVS, drivers and Docker, and the third for the move from keepalived.
const PACKAGES: &str = "systemd,systemd-sysv,udev,kmod,iproute2,procps,python3,curl,\
                        busybox,iptables,iputils-arping,ipvsadm,ethtool,docker.io,apparmor,\
                        keepalived,haproxy";
/// The options for mmdebstrap, which uses a user namespace unless it runs as root.
const MMDEBSTRAP_OPTIONS: [&str; 7] = [
    "--variant=apt",
    "--format=ext2",
    "--aptopt=APT::Install-Recommends \"false\"",
    "--dpkgopt=path-exclude=/usr/share/man/*",
    "--dpkgopt=path-exclude=/usr/share/locale/*",
    // Each machine gets its own resolv.conf and hostname.
    "--customize-hook=rm -f \"$1/etc/resolv.conf\" \"$1/etc/hostname\"",
    // Only one test needs these two, and every boot would start them.
    "--customize-hook=chroot \"$1\" systemctl disable keepalived haproxy",
];
const SUITE: &str = "bookworm";
/// The size of the disk. The image is sparse, so unused space takes no room on the host.
const DISK_SIZE: &str = "2G";

/// Returns the path of the disk image. Builds the image unless the cache has one that was built
/// with the current settings.
pub(super) fn ensure_disk_image(cache: &Path) -> Result<PathBuf> {
    let dir = cache.join("machines");
    let path = dir.join(image_file_name());
    if path.is_file() {
        return Ok(path);
    }
    // Removes images that were built with older settings.
    files::remove_dir_all(&dir)?;
    files::create_dir_all(&dir)?;
    let partial_image = dir.join("part.ext2");
    let mut build = Command::new("timeout");
    build
        .args(["1200", "mmdebstrap"])
        .arg(format!("--include={PACKAGES}"))
        .args(MMDEBSTRAP_OPTIONS)
        .arg(SUITE);
    run_with_progress("Debian 12 disk", build.arg(&partial_image))?;
    let resize =
        host::find_executable("resize2fs").context("no resize2fs; `apt-get install e2fsprogs`")?;
    run_with_progress(
        "resizing the disk",
        Command::new(resize).arg(&partial_image).arg(DISK_SIZE),
    )?;
    files::rename(&partial_image, &path)?;
    Ok(path)
}

/// Returns a file name that contains a hash of the build settings. The hash need not be stable
/// across machines, because each has its own cache.
fn image_file_name() -> String {
    let mut hasher = DefaultHasher::new();
    (PACKAGES, MMDEBSTRAP_OPTIONS, SUITE, DISK_SIZE).hash(&mut hasher);
    format!("{SUITE}-{:016x}.ext2", hasher.finish())
}
