//! The disk of the testbed's machines: Debian 12 with systemd, built once and cached.

use std::{
    hash::{DefaultHasher, Hash, Hasher},
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result};

use crate::{files, host, setup::show};

/// What a box of Vagrant's has, as far as the testbed's scripts need it: they install
/// nothing where this is there, and the machines have no way out. The second line is
/// for the cases with IPIP and IPVS.
const PACKAGES: &str = "systemd,systemd-sysv,udev,kmod,iproute2,procps,python3,curl,\
                        busybox,iptables,iputils-arping,ipvsadm";
/// What mmdebstrap is told. It runs as root where this is root, else in a user namespace.
const RECIPE: [&str; 6] = [
    "--variant=apt",
    "--format=ext2",
    "--aptopt=APT::Install-Recommends \"false\"",
    "--dpkgopt=path-exclude=/usr/share/man/*",
    "--dpkgopt=path-exclude=/usr/share/locale/*",
    // Each machine gets its own.
    "--customize-hook=rm -f \"$1/etc/resolv.conf\" \"$1/etc/hostname\"",
];
const SUITE: &str = "bookworm";
/// Room on the disk; what is not used takes none on the host.
const SIZE: &str = "1500M";

/// The disk, from the cache where it was built by this recipe.
pub(super) fn image(cache: &Path) -> Result<PathBuf> {
    let dir = cache.join("machines");
    let path = dir.join(name());
    if path.is_file() {
        return Ok(path);
    }
    // Those of older recipes go.
    files::remove(&dir)?;
    files::make(&dir)?;
    let part = dir.join("part.ext2");
    let mut build = Command::new("timeout");
    build
        .args(["1200", "mmdebstrap"])
        .arg(format!("--include={PACKAGES}"))
        .args(RECIPE)
        .arg(SUITE);
    show("disk of Debian 12", build.arg(&part))?;
    let resize = host::find("resize2fs").context("no resize2fs; `apt-get install e2fsprogs`")?;
    show("its size", Command::new(resize).arg(&part).arg(SIZE))?;
    files::rename(&part, &path)?;
    Ok(path)
}

/// Another recipe has another name. The hash need not be the same everywhere: elsewhere
/// there is another cache.
fn name() -> String {
    let mut hasher = DefaultHasher::new();
    (PACKAGES, RECIPE, SUITE, SIZE).hash(&mut hasher);
    format!("{SUITE}-{:016x}.ext2", hasher.finish())
}
