//! The `vm` tier: runs the testbed of vagrant/ in software-emulated virtual machines. Three nodes
//! and a client boot Debian 12, run Vagrant's provisioning scripts, and install the package.
//! `tests/tests/vm` contains the tests that then run on their LAN.
//!
//! The tier needs no root privileges on the host, and no network once the disk image and the kernel
//! are cached.

mod checks;
mod image;

use std::path::{Path, PathBuf};

use anyhow::Result;

use super::{
    cargo_test::CargoTest,
    debian::{
        initramfs::Initramfs,
        kernel_cache::{Kernel, KernelCache},
        series,
    },
    lint,
    results::TestResults,
    tier::TestTier,
};
use crate::{arch::Arch, files, host, package};

/// The kernel modules for the disk, the shared directories, the command channel and the NICs. The
/// initramfs must load them, because nothing else in the guests loads drivers.
const MODULES: [&str; 9] = [
    "virtio_pci",
    "virtio_net",
    "e1000e",
    "igb",
    "virtio_blk",
    "ext4",
    "9pnet_virtio",
    "9p",
    "virtio_console",
];

/// Runs the `vm` tier. `test_args` is passed to the test binary.
pub(super) fn run_vm_tier(test_args: &[String]) -> Result<TestResults> {
    let checks = lint::run_checks(checks::CHECKS);
    let cache = KernelCache::open()?;
    let kernel = cache.ensure_kernel(series::BOOKWORM)?;
    let image = image::ensure_disk_image(&host::cache_dir()?)?;
    let package = package::build_package(Arch::Amd64, crate::image::UNPUBLISHED_REPOSITORY)?;
    let dir = host::target_dir().join("xtask/vm");
    let shared = create_shared_dir(&dir, &package)?;
    let container_image = crate::image::build_default_image()?.write_archive()?;
    files::copy(&container_image, &shared.join("naru.tar"))?;
    let qemu = find_qemu_with_igb(&cache);
    let initramfs = build_initramfs(&dir, &kernel)?;

    let mut test = CargoTest::for_tier(TestTier::Vm)?;
    if let Some(qemu) = qemu {
        test.set_env("NARU_VM_QEMU_WITH_IGB", qemu);
    }
    test.set_env("NARU_VM_KERNEL", kernel.image_path())
        .set_env("NARU_VM_MODULES", kernel.modules_dir())
        .set_env("NARU_VM_RAMDISK", initramfs)
        .set_env("NARU_VM_DISK", image)
        .set_env("NARU_VM_SHARED", shared)
        .set_env("NARU_VM_LOGS", dir);
    let mut results = test.run_tests(test_args)?;
    results.counts += checks;
    Ok(results)
}

/// Returns a QEMU that emulates Intel's card `igb`: the host's, or else the one of Debian 12's backports. The
/// tests use another card if neither does.
fn find_qemu_with_igb(cache: &KernelCache) -> Option<PathBuf> {
    let has_igb = |qemu: &PathBuf| {
        // Listing all devices would load the modules of the host's QEMU, which abort another version.
        let help = host::capture_stdout(&qemu.to_string_lossy(), &["-device", "igb,help"]);
        help.is_some_and(|help| help.starts_with("igb options"))
    };
    let backport = || {
        let downloaded = cache.ensure_backported_qemu();
        downloaded
            .inspect_err(|error| eprintln!("  {error:#}"))
            .ok()
    };
    let installed = host::find_executable("qemu-system-x86_64").filter(has_igb);
    let qemu = installed.or_else(|| backport().filter(has_igb));
    if qemu.is_none() {
        println!("  no QEMU with the card igb runs here, so that driver is not tested");
    }
    qemu
}

/// Assembles the directory that the guests see as /vagrant, with the same layout as in the
/// Vagrantfile, and returns its path.
fn create_shared_dir(dir: &Path, package: &Path) -> Result<PathBuf> {
    let shared = dir.join("shared");
    files::remove_dir_all(&shared)?;
    let vagrant = host::workspace_root().join("vagrant");
    for subdir in ["provision", "manifests"] {
        for file in files::list_dir(&vagrant.join(subdir))? {
            files::copy(&file, &shared.join(subdir).join(files::file_name(&file)))?;
        }
    }
    let topology = "topology.json";
    files::copy(&vagrant.join(topology), &shared.join(topology))?;
    files::copy(package, &shared.join("naru.deb"))?;
    // A fixed gossip key is safe here, because only these test machines use it.
    let key = format!("{}\n", "6e617275".repeat(8));
    files::write(&shared.join("gossip.key"), key)?;
    Ok(shared)
}

fn build_initramfs(dir: &Path, kernel: &Kernel) -> Result<PathBuf> {
    let path = dir.join("ramdisk.cpio");
    let initramfs = Initramfs {
        host_files: &[],
        init_script: include_str!("init.sh"),
        modules: &MODULES,
        text_files: &[
            ("channel.sh", include_str!("channel.sh")),
            ("channel.service", include_str!("channel.service")),
        ],
    };
    initramfs.write_archive(&path, kernel)?;
    Ok(path)
}
