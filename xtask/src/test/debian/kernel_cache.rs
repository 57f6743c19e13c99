//! Downloads Debian kernels and unpacks them into a cache directory, without installing them on the
//! host.

use std::{
    path::{Path, PathBuf},
    process::Command,
    sync::{Mutex, PoisonError},
};

use anyhow::{Context, Result};

use super::{
    mirror::MirrorClient,
    series::{self, KernelSeries},
};
use crate::{
    arch::Arch,
    files, host,
    setup::{self, Task, run_with_progress},
};

/// The packages for an arm64 guest's root file system: a shell, and `ip` with its libraries.
const ARM64_ROOTFS_PACKAGES: &str =
    "busybox-static iproute2 libbpf1 libbsd0 libc6 libcap2 libelf1 libmd0 libmnl0 zlib1g";

const QEMU_PACKAGES: [&str; 4] = [
    "qemu-system-x86",
    "qemu-system-common",
    "qemu-system-data",
    "seabios",
];

/// The on-disk cache of unpacked kernels.
pub(in crate::test) struct KernelCache {
    root: PathBuf,
    /// One mirror client per architecture, indexed by `Arch`.
    mirrors: [MirrorClient; 2],
}

/// A kernel whose image and modules are unpacked in the cache.
#[derive(Clone, Debug)]
pub(in crate::test) struct Kernel {
    pub(in crate::test) series: KernelSeries,
    /// The kernel release, as printed by `uname -r`.
    pub(in crate::test) release: String,
    dir: PathBuf,
}

// === impl KernelCache ===

impl KernelCache {
    /// Opens the current user's kernel cache, and creates the cache directory if necessary.
    pub(in crate::test) fn open() -> Result<Self> {
        let root = host::cache_dir()?.join("kernels");
        Ok(Self {
            mirrors: [Arch::Amd64, Arch::Arm64]
                .map(|arch| MirrorClient::new(root.join("apt").join(arch.name()), arch)),
            root,
        })
    }

    /// Returns the newest kernel of a series, and downloads it if necessary. Uses the cached kernel
    /// if the package lists are less than a day old or the mirrors are unreachable.
    pub(in crate::test) fn ensure_kernel(&self, series: KernelSeries) -> Result<Kernel> {
        let (name, dir) = (series.name, self.root.join(series.name));
        let mirror = &self.mirrors[series.arch as usize];
        if series == series::BUILT_FROM_SOURCE {
            if !dir.exists() {
                setup::ensure_prerequisites(&[Task::Cross, Task::Linux])?;
                mirror
                    .kernel_package_names()
                    .context("Debian's mirrors cannot be reached")?;
                self.download_kernel(series, &[series::KERNEL_SOURCE_PACKAGE.into()], &dir)?;
            }
            return Kernel::open(series, dir);
        }
        files::create_dir_all(&dir)?;
        let cached: Vec<_> = files::list_dir(&dir)?
            .iter()
            .map(|path| files::file_name(path))
            .collect();
        let cached = series.newest_package(cached.iter().map(String::as_str));
        if let Some(cached) = cached.filter(|_| mirror.has_fresh_package_lists) {
            return Kernel::open(series, dir.join(cached));
        }
        let Some(packages) = mirror.kernel_package_names() else {
            let package = cached.with_context(|| {
                format!(
                    "no kernel of series {name} is cached, and Debian's mirrors cannot be \
                     reached; go online once"
                )
            })?;
            println!("  the mirrors cannot be reached; using the cached {package}");
            return Kernel::open(series, dir.join(package));
        };
        let newest = series.newest_package(packages.lines()).with_context(|| {
            format!(
                "Debian's mirrors have no kernel of series {name}; see \
                 xtask/src/test/debian/series.rs"
            )
        })?;
        if cached != Some(newest) {
            self.download_kernel(
                series,
                &series::packages_of_kernel_image(newest, packages),
                &dir.join(newest),
            )?;
            if let Some(old) = cached {
                files::remove_dir_all(&dir.join(old))?;
            }
        }
        Kernel::open(series, dir.join(newest))
    }

    /// Returns a minimal arm64 root file system, and downloads it if necessary.
    pub(in crate::test) fn ensure_arm64_rootfs(&self) -> Result<PathBuf> {
        self.ensure_userland(Arch::Arm64, ARM64_ROOTFS_PACKAGES)
    }

    /// Returns Debian's static busybox for x86-64, and downloads it if necessary. The host's may need
    /// libraries that an initramfs lacks, and its package conflicts with the static one.
    pub(super) fn ensure_busybox(&self) -> Result<PathBuf> {
        let userland = self.ensure_userland(Arch::Amd64, "busybox-static")?;
        Ok(userland.join("bin/busybox"))
    }

    /// Returns the program `qemu-system-x86_64` of Debian 12's backports, and downloads it if necessary. It
    /// needs the libraries of Debian 12.
    pub(in crate::test) fn ensure_backported_qemu(&self) -> Result<PathBuf> {
        let dir = self.root.join("qemu");
        if !dir.exists() {
            let packages = QEMU_PACKAGES.map(|name| format!("{name}/bookworm-backports"));
            // `ensure_kernel` has fetched the package lists.
            files::rename(
                &self.download_and_extract(Arch::Amd64, "QEMU", &packages)?,
                &dir,
            )?;
        }
        Ok(dir.join("usr/bin/qemu-system-x86_64"))
    }

    /// Returns the directory with the files of these space-separated packages of Debian 12.
    fn ensure_userland(&self, arch: Arch, packages: &str) -> Result<PathBuf> {
        // Guests start in parallel, and their downloads share one staging directory.
        static DOWNLOAD_LOCK: Mutex<()> = Mutex::new(());
        let _guard = DOWNLOAD_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
        let dir = self.root.join(format!("userland-{}", arch.name()));
        if !dir.exists() {
            let packages = packages.split(' ').map(|name| format!("{name}/bookworm"));
            // `ensure_kernel` has fetched the package lists.
            let tree =
                self.download_and_extract(arch, "guest programs", &Vec::from_iter(packages))?;
            files::remove_dir_all(&tree.join("usr/lib/aarch64-linux-gnu/gconv"))?;
            files::rename(&tree, &dir)?;
        }
        Ok(dir)
    }

    /// Downloads and extracts packages, and returns the directory that holds their files.
    fn download_and_extract(
        &self,
        arch: Arch,
        label: &str,
        packages: &[String],
    ) -> Result<PathBuf> {
        let staging_dir = self.root.join("part");
        let (debs, tree) = (staging_dir.join("debs"), staging_dir.join("tree"));
        files::remove_dir_all(&staging_dir)?;
        files::create_dir_all(&debs)?;
        self.mirrors[arch as usize].download_packages(label, packages, &debs)?;
        for file in files::list_dir(&debs)? {
            let mut unpack = Command::new("dpkg-deb");
            run_with_progress("unpacking", unpack.arg("--extract").args([&file, &tree]))?;
        }
        files::remove_dir_all(&debs)?;
        Ok(tree)
    }

    /// Downloads and extracts a kernel's packages, builds the kernel if the series requires it, and
    /// moves the result to `destination`.
    fn download_kernel(
        &self,
        series: KernelSeries,
        packages: &[String],
        destination: &Path,
    ) -> Result<()> {
        let tree =
            self.download_and_extract(series.arch, &format!("kernel {}", series.name), packages)?;
        if series == series::BUILT_FROM_SOURCE {
            files::write(&tree.join("build.sh"), include_str!("build.sh"))?;
            run_with_progress(
                "building Linux",
                Command::new("sh")
                    .args(["-e", "build.sh"])
                    .current_dir(&tree),
            )?;
        }
        // Newer packages put the modules under /usr/lib, and rely on the /lib symlink.
        if !tree.join("lib/modules").exists() {
            files::create_dir_all(&tree.join("lib"))?;
            files::rename(&tree.join("usr/lib/modules"), &tree.join("lib/modules"))?;
        }
        let kernel = Kernel::open(series, tree)?;
        // Generates the module dependency index that modprobe needs.
        let mut depmod = Command::new(find_kmod_tool("depmod")?);
        depmod.arg("-b").arg(&kernel.dir).arg(&kernel.release);
        run_with_progress("modules", &mut depmod)?;
        files::rename(&kernel.dir, destination)
    }
}

// === impl Kernel ===

impl Kernel {
    fn open(series: KernelSeries, dir: PathBuf) -> Result<Self> {
        let mut releases = files::list_dir(&dir.join("lib/modules"))?;
        let release = releases.pop();
        let release =
            release.with_context(|| format!("{} has no modules; remove it", dir.display()))?;
        Ok(Self {
            series,
            release: files::file_name(&release),
            dir,
        })
    }

    pub(in crate::test) fn image_path(&self) -> PathBuf {
        let in_boot = self.dir.join(format!("boot/vmlinuz-{}", self.release));
        if in_boot.exists() {
            in_boot
        } else {
            // Newer packages put the image in the module directory.
            self.modules_dir().join(&self.release).join("vmlinuz")
        }
    }

    /// Returns the kernel's `lib/modules` directory, which has a subdirectory for the release.
    pub(in crate::test) fn modules_dir(&self) -> PathBuf {
        self.dir.join("lib/modules")
    }

    /// Returns the files of a kernel module and its dependencies, in load order.
    pub(in crate::test) fn module_files(&self, module: &str) -> Result<Vec<PathBuf>> {
        let modprobe = find_kmod_tool("modprobe")?.display().to_string();
        let base = self.dir.display().to_string();
        let args = ["-d", &base, "-S", &self.release, "--show-depends", module];
        let text = host::capture_stdout(&modprobe, &args)
            .with_context(|| format!("kernel {} has no module {module}", self.release))?;
        // Built-in modules have no file, and so no `insmod` line.
        let files = text.lines().filter_map(|line| line.strip_prefix("insmod "));
        Ok(files.map(|path| path.trim().into()).collect())
    }
}

fn find_kmod_tool(name: &str) -> Result<PathBuf> {
    host::find_executable(name).with_context(|| format!("no {name}; `apt-get install kmod`"))
}
