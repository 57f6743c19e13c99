//! Types that describe a prerequisite: which tasks need it, and how to detect and install it.

use std::{path::Path, process::Command};

use anyhow::Result;

use super::{apt, run_with_progress};
use crate::{
    arch::Arch,
    host::{self, RootAccess},
};

/// A task for which prerequisites must be installed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Task {
    /// Building the agent with its embedded eBPF program.
    Build,
    /// Running the demo.
    Demo,
    /// Running the lab with all its servers, clients and routers.
    Lab,
    /// Testing Naru's remedies for ufw, which Debian cannot install beside iptables-persistent.
    Ufw,
    /// Comparing a host with Naru to one with keepalived and HAProxy.
    Twins,
    /// Running Redis, Unbound and sshd behind the package's program.
    Servers,
    /// Running rustfmt and clippy.
    Style,
    /// Running the lint checks other than rustfmt and clippy on the workspace.
    Lint,
    /// Running the fuzz targets.
    Fuzz,
    /// Running tests on several kernel series in QEMU.
    Kernel,
    /// Building the Debian package.
    Package,
    /// Building the container image.
    Image,
    /// Installing Naru in a cluster.
    Install,
    /// Building the files of a release that are neither the Debian package nor the image.
    Release,
    /// Cross-compiling the agent for the other supported architecture.
    Cross,
    /// Building a Linux kernel from source.
    Linux,
    /// Running the Vagrant testbed in virtual machines.
    Vm,
    /// Building the box of that testbed, and running it with Vagrant and libvirt.
    Vagrant,
    /// Building a fresh Debian root for the README's commands.
    Fresh,
    /// Testing the status page in a browser.
    Browser,
    /// Building the manual as a site.
    Site,
    /// Benchmarking Naru against other load balancers.
    Bench,
    /// Building and running a Kubernetes control plane.
    ControlPlane,
}

impl Task {
    /// Returns the extra tasks involved in building for `arch`: cross-compilation, unless `arch` is
    /// the host's architecture.
    pub(crate) fn for_arch(arch: Arch) -> &'static [Self] {
        if arch == Arch::HOST {
            &[]
        } else {
            &[Self::Cross]
        }
    }
}

/// A tool, library or system setting that some tasks require on the host.
pub(crate) struct Prerequisite {
    pub(super) name: &'static str,
    /// The reason for the prerequisite, phrased to complete the message "needed to …".
    pub(super) purpose: &'static str,
    pub(super) needed_by: &'static [Task],
    pub(super) install_method: InstallMethod,
}

/// The method of detecting and installing a prerequisite.
pub(super) enum InstallMethod {
    /// A program name or file path to look for, and the packages that provide it, in the format of
    /// [`InstallPlan::from_packages`].
    Packages(&'static str, &'static str),
    /// A detection function and a function that returns the install plan. The first must be fast
    /// and have no side effects, and returns a description of what it found. The second is called
    /// only if the prerequisite is missing.
    Custom(fn() -> Option<String>, fn() -> InstallPlan),
}

/// The actions that install a prerequisite: first the Debian packages, then the commands in order.
#[derive(Default)]
pub(crate) struct InstallPlan {
    pub(super) packages: Vec<&'static str>,
    pub(super) commands: Vec<Command>,
    /// A last step that is more than a fixed command.
    pub(super) function: Option<fn() -> Result<()>>,
    /// Whether the plan compiles a tool, which takes minutes.
    pub(super) compiles: bool,
    /// Instructions for the user, given instead of packages and commands if the installation cannot
    /// be automated.
    pub(super) manual_instructions: Option<String>,
}

/// Packages that start a daemon, which is disabled after installation so that it does not run on
/// the host, each with its systemd unit.
const DAEMON_PACKAGES: [(&str, &str); 12] = [
    ("bird2", "bird"),
    ("containerd", "containerd"),
    ("docker-registry", "docker-registry"),
    ("frr", "frr"),
    ("gobgpd", "gobgpd"),
    ("haproxy", "haproxy"),
    ("nginx", "nginx"),
    ("openssh-server", "ssh"),
    ("postgresql", "postgresql"),
    ("prometheus", "prometheus"),
    ("redis-server", "redis-server"),
    ("unbound", "unbound"),
];

// === impl Prerequisite ===

impl Prerequisite {
    pub(super) fn is_needed_by(&self, tasks: &[Task]) -> bool {
        self.needed_by.iter().any(|task| tasks.contains(task))
    }

    /// Returns a description of the installed prerequisite, such as its path or version, or `None`
    /// if it is missing.
    pub(super) fn detect(&self) -> Option<String> {
        match self.install_method {
            InstallMethod::Packages(file, _) => {
                host::find_executable(file).map(|path| path.display().to_string())
            }
            InstallMethod::Custom(detect, _) => detect(),
        }
    }

    pub(super) fn install_plan(&self) -> InstallPlan {
        match self.install_method {
            InstallMethod::Packages(_, packages) => InstallPlan::from_packages(packages),
            InstallMethod::Custom(_, install_plan) => install_plan(),
        }
    }
}

// === impl InstallPlan ===

impl InstallPlan {
    /// Returns a plan that installs comma-separated Debian packages, or a single crate given as
    /// `name@version`.
    pub(super) fn from_packages(packages: &'static str) -> Self {
        if packages.contains('@') {
            // Builds without optimisation. A release build would take longer than the rest of the
            // set-up together, and the tool runs for only a few seconds either way.
            let install = ["cargo", "install", packages, "--locked", "--debug"];
            let install = [&["CARGO_PROFILE_DEV_DEBUG=false"], &install[..]].concat();
            return Self {
                compiles: true,
                ..Self::from_command("env", &install)
            };
        }
        let packages: Vec<_> = packages.split(',').collect();
        let has_systemd = Path::new("/run/systemd/system").is_dir();
        let daemons = DAEMON_PACKAGES
            .iter()
            .filter(|(package, _)| packages.contains(package));
        let stop = |unit: &str| {
            let mut stop = host::root_command("systemctl");
            stop.args(["disable", "--now", unit]);
            stop
        };
        Self {
            commands: daemons
                .filter(|_| has_systemd)
                .map(|(_, unit)| stop(unit))
                .collect(),
            packages,
            ..Self::default()
        }
    }

    pub(super) fn from_command(program: &str, args: &[&str]) -> Self {
        let mut command = Command::new(program);
        command.args(args);
        Self {
            commands: vec![command],
            ..Self::default()
        }
    }

    pub(super) fn from_function(function: fn() -> Result<()>) -> Self {
        Self {
            function: Some(function),
            ..Self::default()
        }
    }

    pub(super) fn manual(text: &str) -> Self {
        Self {
            manual_instructions: Some(text.into()),
            ..Self::default()
        }
    }

    /// Returns a plan that runs `rustup` with `args`, or manual instructions if rustup is not
    /// installed.
    pub(super) fn from_rustup_args(args: &[&str]) -> Self {
        if host::find_executable("rustup").is_some() {
            return Self::from_command("rustup", args);
        }
        let args = args.join(" ");
        Self::manual(&format!(
            "install rustup (https://rustup.rs), then: rustup {args}"
        ))
    }

    /// Returns whether this process can carry out the whole plan: it has no manual instructions,
    /// and the necessary privileges are available.
    pub(super) fn can_run_automatically(&self) -> bool {
        let needs_sudo = self
            .commands
            .iter()
            .any(|command| command.get_program() == "sudo");
        self.manual_instructions.is_none()
            && (self.packages.is_empty() || apt::can_install_packages())
            && (!needs_sudo || host::detect_root_access() != RootAccess::None)
    }

    /// Runs the steps that follow the installation of the packages.
    pub(super) fn run_steps(&mut self, label: &str) -> Result<()> {
        for command in &mut self.commands {
            run_with_progress(label, command)?;
        }
        self.function.map_or(Ok(()), |function| function())
    }

    /// Returns the commands and instructions that follow the packages, for the user to carry out.
    pub(super) fn shell_lines(&self) -> Vec<String> {
        let commands = self.commands.iter().map(host::format_command);
        commands.chain(self.manual_instructions.clone()).collect()
    }
}

/// Parses the first two numbers of a version: `(6, 8)` for `6.8.0-45-generic`.
pub(super) fn parse_major_minor(version: &str) -> Option<(u32, u32)> {
    let mut numbers = version.split(|character: char| !character.is_ascii_digit());
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_parsed_with_the_suffixes_of_distributions() {
        assert_eq!(parse_major_minor("5.15.0-119-generic"), Some((5, 15)));
        assert_eq!(parse_major_minor("6.16-amd64\n"), Some((6, 16)));
        assert_eq!(parse_major_minor("devel"), None);
    }

    #[test]
    fn manual_install_instructions_are_printed_but_never_run_automatically() {
        assert!(!InstallPlan::manual("install rustup").can_run_automatically());
        assert_eq!(
            InstallPlan::manual("install rustup").shell_lines(),
            ["install rustup"]
        );
    }
}
