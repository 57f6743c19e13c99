//! What an item of the set-up is.

use std::{path::Path, process::Command};

use super::apt;
use crate::{
    arch::Arch,
    host::{self, Privilege},
};

/// For what an item is needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Need {
    /// Building the agent with the kernel part in it.
    Build,
    /// Running the lab and loading programs into the kernel.
    Lab,
    /// Formatting and clippy.
    Style,
    /// The other checks of the sources.
    Lint,
    /// Running the fuzz targets.
    Fuzz,
    /// Running tests on kernels of several series.
    Kernel,
    /// Building the Debian package.
    Package,
    /// Building the container image.
    Image,
    /// Building the agent for the other architecture.
    Cross,
    /// Building a kernel.
    Linux,
    /// Running the testbed as virtual machines.
    Vm,
    /// Looking at the status page.
    Browser,
    /// Measuring beside other balancers.
    Bench,
    /// Building a control plane.
    ControlPlane,
}

impl Need {
    /// What a build for an architecture needs beyond one for this machine.
    pub(crate) fn of(arch: Arch) -> &'static [Self] {
        if arch == Arch::HOST {
            &[]
        } else {
            &[Self::Cross]
        }
    }
}

/// Something that has to be on the machine.
pub(crate) struct Item {
    pub(super) name: &'static str,
    /// Completes "needed to …".
    pub(super) purpose: &'static str,
    pub(super) needs: &'static [Need],
    pub(super) way: Way,
}

/// How an item is found, and where it comes from.
pub(super) enum Way {
    /// A program, or a file by its path, and what brings it: see [`Remedy::packages`].
    Packages(&'static str, &'static str),
    /// What is found, if it is there; and what brings it, which is asked only if it is missing.
    /// The first must be quick and change nothing.
    Calls(fn() -> Option<String>, fn() -> Remedy),
}

/// How an item comes to the machine: packages first, then steps in order.
#[derive(Default)]
pub(crate) struct Remedy {
    pub(super) packages: Vec<&'static str>,
    pub(super) steps: Vec<Command>,
    /// What only the user can do, in place of the two.
    pub(super) advice: Option<String>,
}

/// Packages that bring a daemon of the same name, but for their version, which is not to serve this
/// machine.
const DAEMONS: [&str; 8] = [
    "bird2",
    "containerd",
    "frr",
    "gobgpd",
    "haproxy",
    "nginx",
    "postgresql",
    "prometheus",
];

// === impl Item ===

impl Item {
    pub(super) fn serves(&self, needs: &[Need]) -> bool {
        self.needs.iter().any(|need| needs.contains(need))
    }

    pub(super) fn found(&self) -> Option<String> {
        match self.way {
            Way::Packages(file, _) => host::find(file).map(|path| path.display().to_string()),
            Way::Calls(find, _) => find(),
        }
    }

    pub(super) fn remedy(&self) -> Remedy {
        match self.way {
            Way::Packages(_, packages) => Remedy::packages(packages),
            Way::Calls(_, get) => get(),
        }
    }
}

// === impl Remedy ===

impl Remedy {
    /// Debian's packages, with commas between them; or one of cargo's, with its version.
    pub(super) fn packages(packages: &'static str) -> Self {
        if packages.contains('@') {
            // Without optimisation, because building it would take longer than all else together,
            // and the few seconds that it runs hardly grow.
            let install = ["cargo", "install", packages, "--locked", "--debug"];
            let install = [&["CARGO_PROFILE_DEV_DEBUG=false"], &install[..]].concat();
            return Self::step("env", &install);
        }
        let packages: Vec<_> = packages.split(',').collect();
        let has_systemd = Path::new("/run/systemd/system").is_dir();
        let daemons = packages.iter().filter(|it| DAEMONS.contains(it));
        let stop = |package: &str| {
            let name = package.trim_end_matches(|it: char| it.is_ascii_digit());
            let mut stop = host::by_root("systemctl");
            stop.args(["disable", "--now", name]);
            stop
        };
        Self {
            steps: daemons.filter(|_| has_systemd).map(|it| stop(it)).collect(),
            packages,
            advice: None,
        }
    }

    pub(super) fn step(program: &str, args: &[&str]) -> Self {
        let mut step = Command::new(program);
        step.args(args);
        Self {
            steps: vec![step],
            ..Self::default()
        }
    }

    pub(super) fn advice(text: &str) -> Self {
        Self {
            advice: Some(text.into()),
            ..Self::default()
        }
    }

    /// What rustup does with these words.
    pub(super) fn rustup(args: &[&str]) -> Self {
        if host::find("rustup").is_some() {
            return Self::step("rustup", args);
        }
        let args = args.join(" ");
        Self::advice(&format!(
            "install rustup (https://rustup.rs), then: rustup {args}"
        ))
    }

    /// Whether all of it can be done from here.
    pub(super) fn is_allowed(&self) -> bool {
        let by_sudo = self.steps.iter().any(|it| it.get_program() == "sudo");
        self.advice.is_none()
            && (self.packages.is_empty() || apt::usable())
            && (!by_sudo || host::privilege() != Privilege::None)
    }

    /// The commands for the user to type.
    pub(super) fn lines(&self) -> Vec<String> {
        let mut lines = Vec::new();
        if !self.packages.is_empty() {
            if !apt::present() {
                lines.push("# with your system's package manager; Debian names these:".into());
            }
            lines.push(host::shown(&apt::update()));
            lines.push(host::shown(&apt::installation(&self.packages)));
        }
        lines.extend(self.steps.iter().map(host::shown));
        lines.extend(self.advice.clone());
        lines
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advice_is_never_carried_out() {
        assert!(!Remedy::advice("install rustup").is_allowed());
        assert_eq!(Remedy::advice("install rustup").lines(), ["install rustup"]);
    }
}
