//! Downloads packages from Debian's mirrors with a private apt configuration. The host's apt state
//! is not modified, and only its network settings are reused.

use std::{
    cell::OnceCell,
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context, Result};

use super::series;
use crate::{arch::Arch, files, host, setup::run_with_progress};

/// The age after which the package lists are updated again.
const MAX_LIST_AGE: Duration = Duration::from_secs(24 * 60 * 60);
/// The name of the file whose modification time records the last update of the package lists.
const UPDATE_STAMP_FILE: &str = "asked";

/// A client for Debian's mirrors for one architecture, with its own directory of package lists.
pub(super) struct MirrorClient {
    dir: PathBuf,
    arch: Arch,
    /// Whether an earlier run updated the package lists less than a day ago.
    pub(super) has_fresh_package_lists: bool,
    kernel_packages: OnceCell<Option<String>>,
}

// === impl MirrorClient ===

impl MirrorClient {
    pub(super) fn new(dir: PathBuf, arch: Arch) -> Self {
        let last_update =
            fs::metadata(dir.join(UPDATE_STAMP_FILE)).and_then(|metadata| metadata.modified());
        Self {
            dir,
            arch,
            has_fresh_package_lists: last_update
                .is_ok_and(|time| time.elapsed().is_ok_and(|age| age < MAX_LIST_AGE)),
            kernel_packages: OnceCell::new(),
        }
    }

    /// Returns the names of all kernel packages, one per line, or `None` if the mirrors are
    /// unreachable. Only the first call queries the mirrors.
    pub(super) fn kernel_package_names(&self) -> Option<&str> {
        let fetch = || {
            self.fetch_kernel_package_names()
                .inspect_err(|error| eprintln!("  {error:#}"))
        };
        self.kernel_packages.get_or_init(|| fetch().ok()).as_deref()
    }

    fn fetch_kernel_package_names(&self) -> Result<String> {
        self.write_apt_config()?;
        let mut update = self.command_with_apt_config("timeout");
        update.args(["300", "apt-get", "update", "--error-on=any"]);
        run_with_progress("mirror lists", &mut update)?;
        files::write(&self.dir.join(UPDATE_STAMP_FILE), "")?;
        let mut search = self.command_with_apt_config("apt-cache");
        search.args(["search", "--names-only", series::KERNEL_PACKAGE_PATTERN]);
        let output = search.output().context("cannot run apt-cache")?;
        let output = String::from_utf8_lossy(&output.stdout);
        let names = output.lines().filter_map(|line| line.split(' ').next());
        Ok(names.map(|name| format!("{name}\n")).collect())
    }

    /// Downloads packages into a directory, and shows a progress line with `label`.
    pub(super) fn download_packages(
        &self,
        label: &str,
        packages: &[String],
        destination: &Path,
    ) -> Result<()> {
        let mut download = self.command_with_apt_config("timeout");
        download
            .args(["1800", "apt-get", "download"])
            .args(packages);
        // `apt-get download` writes to the current directory.
        run_with_progress(label, download.current_dir(destination))
    }

    /// Writes the private apt configuration. Copies the network settings, such as proxies and
    /// timeouts, from the host's configuration.
    fn write_apt_config(&self) -> Result<()> {
        for dir in ["lists/partial", "cache/archives/partial"] {
            files::create_dir_all(&self.dir.join(dir))?;
        }
        let host_settings = host::capture_stdout("apt-config", &["dump", "Acquire"])
            .context("cannot run apt-config; the kernels come as Debian packages")?;
        let host_settings = host_settings.lines();
        let host_settings = host_settings.filter(|line| !line.starts_with("Acquire::IndexTargets"));
        let host_settings: String = host_settings.map(|line| format!("{line}\n")).collect();
        let (dir, arch) = (self.dir.display(), self.arch.name());
        let text = format!(
            "{host_settings}\
             Dir::State::lists \"{dir}/lists\";\n\
             Dir::Cache \"{dir}/cache\";\n\
             Dir::Etc \"{dir}/etc\";\n\
             APT::Architecture \"{arch}\";\n\
             APT::Architectures {{ \"{arch}\"; }};\n\
             APT::Sandbox::User \"root\";\n\
             Acquire::Languages \"none\";\n"
        );
        files::write(&self.apt_config_path(), text)?;
        files::write(
            &self.dir.join("etc/sources.list"),
            series::apt_sources_list(),
        )
    }

    fn apt_config_path(&self) -> PathBuf {
        self.dir.join("apt.conf")
    }

    /// Returns a command whose `APT_CONFIG` points to the private apt configuration.
    fn command_with_apt_config(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        command.env("APT_CONFIG", self.apt_config_path());
        command
    }
}
