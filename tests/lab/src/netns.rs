//! Runs commands and closures inside a network namespace of the lab.

use std::ffi::OsStr;
use std::fs::File;
use std::path::PathBuf;
use std::process::Command;
use std::thread;
use std::time::Duration;

use nix::sched::{CloneFlags, setns};

use crate::error::{Error, Result};
use crate::host_command::{run_command, run_with_stdin, system_command};
use crate::wait::retry_until_ok;

/// The directory in which `ip netns` bind-mounts named namespaces.
pub(crate) const NETNS_DIR: &str = "/run/netns";
const DAD_TIMEOUT: Duration = Duration::from_secs(30);

/// A handle to a named network namespace, as managed by `ip netns`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NetNs {
    name: String,
}

impl NetNs {
    pub(crate) fn new(name: String) -> Self {
        Self { name }
    }

    /// Returns the namespace's name, as `ip netns` lists it.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the path of the namespace's file under `/run/netns`.
    pub fn path(&self) -> PathBuf {
        PathBuf::from(NETNS_DIR).join(&self.name)
    }

    /// Builds a command that runs in this network namespace. Uses `nsenter`, which keeps the mount
    /// namespace, because `ip netns exec` would hide bpffs and the cgroup mounts.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = system_command("nsenter");
        command
            .arg(format!("--net={}", self.path().display()))
            .arg("--")
            .arg(program);
        command
    }

    /// Runs a command in this namespace, waits for it to exit, and returns its stdout.
    pub fn run<S: AsRef<OsStr>>(&self, program: &str, args: &[S]) -> Result<String> {
        run_command(self.command(program).args(args))
    }

    /// Runs a command in this namespace with `input` on its stdin, and returns its stdout.
    pub fn run_with_stdin<S: AsRef<OsStr>>(
        &self,
        program: &str,
        args: &[S],
        input: &str,
    ) -> Result<String> {
        run_with_stdin(self.command(program).args(args), input)
    }

    /// Runs a script with `sh -e` in this namespace and returns its stdout.
    pub fn run_shell(&self, script: &str) -> Result<String> {
        self.run("sh", &["-ec", script])
    }

    /// Runs a closure on a new thread in this namespace and waits for its result. Sockets that the
    /// closure creates stay in this namespace.
    pub fn run_inside<T: Send>(&self, work: impl FnOnce() -> T + Send) -> Result<T> {
        thread::scope(|scope| {
            let handle = scope.spawn(|| self.move_current_thread_in().map(|()| work()));
            handle
                .join()
                .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }

    /// Runs a closure on a new thread in this namespace, without waiting for it to finish.
    pub fn spawn_thread<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> thread::JoinHandle<Result<T>> {
        let namespace = self.clone();
        thread::spawn(move || namespace.move_current_thread_in().map(|()| work()))
    }

    /// Returns the MAC address of a network device in this namespace.
    pub fn mac_address(&self, device: &str) -> Result<[u8; 6]> {
        let found = self.run_inside(|| -> Result<Option<[u8; 6]>> {
            let interfaces = nix::ifaddrs::getifaddrs()
                .map_err(Error::io(format!("listing the devices of {}", self.name)))?;
            Ok(interfaces
                .filter(|interface| interface.interface_name == device)
                .find_map(|interface| interface.address?.as_link_addr()?.addr()))
        })??;
        found.ok_or_else(|| Error::new(&self.name, format!("there is no device {device}")))
    }

    /// Sets sysctls in this namespace. Each key is a path relative to `/proc/sys/net`.
    pub fn set_sysctls(&self, settings: &[(&str, &str)]) -> Result<()> {
        self.run_inside(|| {
            for (key, value) in settings {
                let path = format!("/proc/sys/net/{key}");
                std::fs::write(&path, value)
                    .map_err(Error::io(format!("{path} = {value} in {}", self.name)))?;
            }
            Ok(())
        })?
    }

    /// Runs `ip` commands, one per line, in this namespace. A single `ip -batch` is much faster
    /// than one process per command.
    pub fn run_ip_batch(&self, lines: &str) -> Result<()> {
        run_with_stdin(
            system_command("ip").args(["-n", &self.name, "-batch", "-"]),
            lines,
        )
        .map(drop)
    }

    /// Waits for duplicate address detection. A router solicits neighbours from its link-local
    /// address, and holds the packets that it forwards while that address is tentative.
    pub fn wait_for_link_local_addresses(&self) -> Result<()> {
        retry_until_ok(DAD_TIMEOUT, || {
            let tentative = self.run_shell("ip -6 address show scope link tentative")?;
            match tentative.is_empty() {
                true => Ok(()),
                false => Err(Error::new(
                    &self.name,
                    format!("has tentative addresses:\n{tentative}"),
                )),
            }
        })
    }

    /// Moves the calling thread into this namespace permanently.
    fn move_current_thread_in(&self) -> Result<()> {
        let path = self.path();
        let file = File::open(&path).map_err(Error::io(path.display()))?;
        setns(file, CloneFlags::CLONE_NEWNET)
            .map_err(Error::io(format!("entering namespace {}", self.name)))
    }
}
