//! Kernels of Debian, unpacked in a cache of their own; nothing is installed.

use std::{
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result};

use super::{
    mirror::Mirror,
    series::{self, Series},
};
use crate::{
    arch::Arch,
    files, host,
    setup::{self, Need, show},
};

/// What an arm64 guest runs beside the tests: a shell, and `ip` with its libraries.
const USERLAND: &str =
    "busybox-static iproute2 libbpf1 libbsd0 libc6 libcap2 libelf1 libmd0 libmnl0 zlib1g";

/// The cache of kernels.
pub(in crate::test) struct Store {
    root: PathBuf,
    /// By architecture.
    mirrors: [Mirror; 2],
}

/// An unpacked kernel.
#[derive(Clone, Debug)]
pub(in crate::test) struct Kernel {
    pub(in crate::test) series: Series,
    /// As `uname -r` says it.
    pub(in crate::test) release: String,
    dir: PathBuf,
}

// === impl Store ===

impl Store {
    /// The cache of this user; made where there is none.
    pub(in crate::test) fn open() -> Result<Self> {
        let root = host::cache()?.join("kernels");
        Ok(Self {
            mirrors: [Arch::Amd64, Arch::Arm64]
                .map(|it| Mirror::new(root.join("apt").join(it.name()), it)),
            root,
        })
    }

    /// The newest kernel of a series: from the cache where the mirrors were asked within
    /// a day or cannot be reached, else from there.
    pub(in crate::test) fn kernel(&self, series: Series) -> Result<Kernel> {
        let (name, dir) = (series.name, self.root.join(series.name));
        let mirror = &self.mirrors[series.arch as usize];
        if series == series::BUILT {
            if !dir.exists() {
                setup::demand(&[Need::Cross, Need::Linux])?;
                mirror
                    .packages()
                    .context("Debian's mirrors cannot be reached")?;
                self.fetch(series, &[series::SOURCES.into()], &dir)?;
            }
            return Kernel::open(series, dir);
        }
        files::make(&dir)?;
        let cached: Vec<_> = files::list(&dir)?
            .iter()
            .map(|it| files::name(it))
            .collect();
        let cached = series.newest(cached.iter().map(String::as_str));
        if let Some(cached) = cached.filter(|_| mirror.is_fresh) {
            return Kernel::open(series, dir.join(cached));
        }
        let Some(packages) = mirror.packages() else {
            let package = cached.with_context(|| {
                format!(
                    "no kernel of series {name} is at hand, and Debian's mirrors cannot be \
                     reached; go online once"
                )
            })?;
            println!("  the mirrors cannot be reached; going on with {package}");
            return Kernel::open(series, dir.join(package));
        };
        let newest = series.newest(packages.lines()).with_context(|| {
            format!(
                "Debian's mirrors have no kernel of series {name}; see \
                 xtask/src/test/debian/series.rs"
            )
        })?;
        if cached != Some(newest) {
            self.fetch(series, &series::parts(newest, packages), &dir.join(newest))?;
            if let Some(old) = cached {
                files::remove(&dir.join(old))?;
            }
        }
        Kernel::open(series, dir.join(newest))
    }

    /// A small root file system for arm64. Ask for a kernel first, which fetches the lists.
    pub(in crate::test) fn userland(&self) -> Result<PathBuf> {
        let dir = self.root.join("userland-arm64");
        if !dir.exists() {
            let packages: Vec<_> = USERLAND
                .split(' ')
                .map(|it| format!("{it}/bookworm"))
                .collect();
            let tree = self.unpack(Arch::Arm64, "arm64 programs", &packages)?;
            files::remove(&tree.join("usr/lib/aarch64-linux-gnu/gconv"))?;
            files::rename(&tree, &dir)?;
        }
        Ok(dir)
    }

    /// Downloads packages, and gives the directory that they are unpacked in.
    fn unpack(&self, arch: Arch, label: &str, packages: &[String]) -> Result<PathBuf> {
        let part = self.root.join("part");
        let (debs, tree) = (part.join("debs"), part.join("tree"));
        files::remove(&part)?;
        files::make(&debs)?;
        self.mirrors[arch as usize].download(label, packages, &debs)?;
        for file in files::list(&debs)? {
            let mut unpack = Command::new("dpkg-deb");
            show("unpacking", unpack.arg("--extract").args([&file, &tree]))?;
        }
        files::remove(&debs)?;
        Ok(tree)
    }

    /// Downloads the packages of a kernel and unpacks them.
    fn fetch(&self, series: Series, packages: &[String], to: &Path) -> Result<()> {
        let tree = self.unpack(series.arch, &format!("kernel {}", series.name), packages)?;
        if series == series::BUILT {
            files::write(&tree.join("build.sh"), include_str!("build.sh"))?;
            show(
                "building Linux",
                Command::new("sh")
                    .args(["-e", "build.sh"])
                    .current_dir(&tree),
            )?;
        }
        // Newer packages have them where /lib points to.
        if !tree.join("lib/modules").exists() {
            files::make(&tree.join("lib"))?;
            files::rename(&tree.join("usr/lib/modules"), &tree.join("lib/modules"))?;
        }
        let kernel = Kernel::open(series, tree)?;
        // The list of which module needs which.
        let mut index = Command::new(tool("depmod")?);
        index.arg("-b").arg(&kernel.dir).arg(&kernel.release);
        show("modules", &mut index)?;
        files::rename(&kernel.dir, to)
    }
}

// === impl Kernel ===

impl Kernel {
    fn open(series: Series, dir: PathBuf) -> Result<Self> {
        let mut releases = files::list(&dir.join("lib/modules"))?;
        let release = releases.pop();
        let release =
            release.with_context(|| format!("{} has no modules; remove it", dir.display()))?;
        Ok(Self {
            series,
            release: files::name(&release),
            dir,
        })
    }

    pub(in crate::test) fn image(&self) -> PathBuf {
        let here = self.dir.join(format!("boot/vmlinuz-{}", self.release));
        if here.exists() {
            here
        } else {
            // Newer packages have it beside the modules.
            self.modules().join(&self.release).join("vmlinuz")
        }
    }

    /// The directory with a directory for this release.
    pub(in crate::test) fn modules(&self) -> PathBuf {
        self.dir.join("lib/modules")
    }

    /// The files of a module and of those that it needs, in the order of loading.
    pub(in crate::test) fn module_files(&self, module: &str) -> Result<Vec<PathBuf>> {
        let modprobe = tool("modprobe")?.display().to_string();
        let base = self.dir.display().to_string();
        let args = ["-d", &base, "-S", &self.release, "--show-depends", module];
        let text = host::output(&modprobe, &args)
            .with_context(|| format!("kernel {} has no module {module}", self.release))?;
        // What is built in has no file.
        let files = text.lines().filter_map(|line| line.strip_prefix("insmod "));
        Ok(files.map(|path| path.trim().into()).collect())
    }
}

fn tool(name: &str) -> Result<PathBuf> {
    host::find(name).with_context(|| format!("no {name}; `apt-get install kmod`"))
}
