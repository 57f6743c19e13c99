//! The tier `vm`: the testbed of vagrant/ as virtual machines under software emulation.
//! Three nodes and a client boot Debian 12, are provisioned by the scripts that Vagrant
//! runs, and install the package; `tests/tests/vm` is what then happens on their LAN.
//!
//! It needs no rights on the host and no network: disk and kernel are downloaded once.

mod checks;
mod image;

use std::path::{Path, PathBuf};

use anyhow::Result;

use super::{
    cargo_test::Run,
    debian::{
        initramfs::Ramdisk,
        kernel_cache::{Kernel, Store},
        series,
    },
    lint,
    results::Tally,
    tier::Tier,
};
use crate::{arch::Arch, files, host, package};

/// What it takes to mount the disk and the shared directories, to be commanded, and to
/// have network cards: in the machines nobody else looks for drivers.
const MODULES: [&str; 7] = [
    "virtio_pci",
    "virtio_net",
    "virtio_blk",
    "ext4",
    "9pnet_virtio",
    "9p",
    "virtio_console",
];

/// Runs the tier. `tail` goes to the test program.
pub(super) fn run(tail: &[String]) -> Result<Tally> {
    let checks = lint::pieces(checks::PIECES);
    let store = Store::open()?;
    let kernel = store.kernel(series::BOOKWORM)?;
    let image = image::image(&host::cache()?)?;
    let package = package::pack(Arch::Amd64)?;
    let dir = host::target().join("xtask/vm");
    let shared = share(&dir, &package)?;
    let ramdisk = ramdisk(&dir, &kernel)?;

    let mut test = Run::of(Tier::Vm)?;
    test.env("NARU_VM_KERNEL", kernel.image())
        .env("NARU_VM_MODULES", kernel.modules())
        .env("NARU_VM_RAMDISK", ramdisk)
        .env("NARU_VM_DISK", image)
        .env("NARU_VM_SHARED", shared)
        .env("NARU_VM_LOGS", dir);
    let mut tally = test.execute(tail)?;
    tally.count += checks;
    Ok(tally)
}

/// What the machines get to see below /vagrant, as the Vagrantfile puts it together.
fn share(dir: &Path, package: &Path) -> Result<PathBuf> {
    let shared = dir.join("shared");
    files::remove(&shared)?;
    let vagrant = host::root().join("vagrant");
    for part in ["provision", "manifests"] {
        for file in files::list(&vagrant.join(part))? {
            files::copy(&file, &shared.join(part).join(files::name(&file)))?;
        }
    }
    let topology = "topology.json";
    files::copy(&vagrant.join(topology), &shared.join(topology))?;
    files::copy(package, &shared.join("naru.deb"))?;
    // No secret: nobody but these machines ever sees it.
    let key = format!("{}\n", "6e617275".repeat(8));
    files::write(&shared.join("gossip.key"), key)?;
    Ok(shared)
}

fn ramdisk(dir: &Path, kernel: &Kernel) -> Result<PathBuf> {
    let path = dir.join("ramdisk.cpio");
    let ramdisk = Ramdisk {
        copies: &[],
        init: include_str!("init.sh"),
        modules: &MODULES,
        files: &[
            ("channel.sh", include_str!("channel.sh")),
            ("channel.service", include_str!("channel.service")),
        ],
    };
    ramdisk.write(&path, kernel)?;
    Ok(path)
}
