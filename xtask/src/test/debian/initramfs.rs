//! The initial RAM disk of a guest: busybox, a few modules, and scripts.

use std::{
    fs::{self, Permissions},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result};

use super::kernel_cache::Kernel;
use crate::{files, host};

const DIRECTORIES: [&str; 7] = ["dev", "lower", "memory", "modules", "proc", "root", "sys"];
/// Packs a directory, in the one format that the kernel unpacks.
const PACK: &str = r#"set -o pipefail; cd "$1"; find . | cpio -o -H newc -R 0:0 >"$2""#;

/// What a guest begins with.
pub(in crate::test) struct Ramdisk<'a> {
    /// The first program, a script for busybox.
    pub(in crate::test) init: &'a str,
    /// Modules that the script loads by the list `/modules/order`; what they need comes
    /// with them.
    pub(in crate::test) modules: &'a [&'a str],
    /// More files, by their names in the root directory.
    pub(in crate::test) files: &'a [(&'a str, &'a str)],
    /// Files and directories of the host that are laid over all that, and where.
    pub(in crate::test) copies: &'a [(PathBuf, &'a str)],
}

// === impl Ramdisk ===

impl Ramdisk<'_> {
    /// Writes it for a kernel.
    pub(in crate::test) fn write(&self, path: &Path, kernel: &Kernel) -> Result<()> {
        let busybox =
            host::find("busybox").context("no busybox; `apt-get install busybox-static`")?;
        let root = path.with_extension("root");
        files::remove(&root)?;
        for directory in DIRECTORIES {
            files::make(&root.join(directory))?;
        }
        files::copy(&busybox, &root.join("bin/busybox"))?;
        for (from, to) in self.copies {
            host::status(Command::new("cp").arg("-aT").arg(from).arg(root.join(to)))?;
        }
        for (name, text) in self.files.iter().chain([&("init", self.init)]) {
            files::write(&root.join(name), text)?;
        }
        let executable = Permissions::from_mode(0o755);
        fs::set_permissions(root.join("init"), executable).context("cannot make a program")?;
        let mut order = Vec::new();
        for module in self.modules {
            for file in kernel.module_files(module)? {
                let name = files::name(&file);
                if !order.contains(&name) {
                    files::copy(&file, &root.join("modules").join(&name))?;
                    order.push(name);
                }
            }
        }
        files::write(&root.join("modules/order"), order.join("\n"))?;
        let mut pack = Command::new(busybox);
        pack.args(["sh", "-ec", PACK, "sh"]).args([&root, path]);
        host::status(&mut pack)
    }
}
