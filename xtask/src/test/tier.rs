//! The tiers: what each is, what it takes, and its programs.

use std::{path::Path, time::Duration};

use anyhow::Result;
use clap::ValueEnum;

use crate::{files, host, setup::Need};

/// A group of tests that need the same of the machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Tier {
    /// Format, clippy, house rules, licences, advisories, documentation
    Lint,
    /// Everything that runs on the host alone, as an ordinary user
    Unit,
    /// Packets through the kernel program with BPF_PROG_TEST_RUN
    Packet,
    /// Random packets and changes, against a model of what the kernel program promises
    Model,
    /// Scenarios with real sockets in the lab
    Lan,
    /// The status page in Chromium
    Browser,
    /// The agent beside a real control plane
    Cluster,
    /// Kubernetes' own network tests, with Naru in the place of kube-proxy
    Conformance,
    /// The Gateway API in a cluster, and its conformance suite
    Gateway,
    /// Upgrades from the released versions, and the way back
    Upgrade,
    /// Random input to the parsers, led by what of the code it reaches
    Fuzz,
    /// The programs and real network cards, in virtual machines of several kernels
    Kernel,
    /// The testbed of vagrant/: nodes and a client as virtual machines, with the package
    Vm,
}

// === impl Tier ===

impl Tier {
    /// Those that run where none is named.
    pub(crate) const USUAL: [Self; 6] = [
        Self::Lint,
        Self::Unit,
        Self::Packet,
        Self::Model,
        Self::Lan,
        Self::Kernel,
    ];

    /// Those that `--all` adds.
    pub(super) const LONG: [Self; 2] = [Self::Vm, Self::Fuzz];

    /// How long the tier may take on two cores, its share of the build aside. One that takes
    /// longer is told of, so that somebody makes it faster before the next one is.
    pub(super) const fn budget(self) -> Duration {
        Duration::from_secs(match self {
            Self::Lint => 190,
            Self::Unit => 60,
            Self::Packet => 70,
            Self::Model => 80,
            Self::Lan => 600,
            Self::Browser => 90,
            Self::Cluster => 1200,
            Self::Conformance => 7200,
            Self::Gateway => 900,
            Self::Upgrade => 900,
            Self::Fuzz => 300,
            Self::Kernel => 350,
            Self::Vm => 900,
        })
    }

    /// What the set-up has to provide.
    pub(super) const fn needs(self) -> &'static [Need] {
        match self {
            Self::Lint => &[Need::Build, Need::Style, Need::Lint],
            Self::Unit => &[Need::Build],
            Self::Packet | Self::Model | Self::Lan | Self::Upgrade => &[Need::Build, Need::Lab],
            Self::Browser => &[Need::Build, Need::Lab, Need::Browser],
            Self::Cluster | Self::Conformance | Self::Gateway => {
                &[Need::Build, Need::Lab, Need::ControlPlane, Need::Image]
            }
            Self::Fuzz => &[Need::Build, Need::Fuzz],
            Self::Kernel => &[Need::Build, Need::Kernel],
            Self::Vm => &[Need::Build, Need::Package, Need::Vm],
        }
    }

    /// Whether it runs the agent and the lab as programs of their own.
    pub(super) fn runs_programs(self) -> bool {
        matches!(
            self,
            Self::Lan
                | Self::Browser
                | Self::Cluster
                | Self::Conformance
                | Self::Gateway
                | Self::Upgrade
                | Self::Kernel
        )
    }

    /// The test programs that are named here rather than found.
    pub(super) const fn named(self) -> &'static [&'static str] {
        match self {
            Self::Packet => &["packet"],
            // One long test each.
            Self::Model => &["model", "churn"],
            Self::Browser => &["browser"],
            Self::Cluster => &["cluster"],
            Self::Conformance => &["conformance"],
            Self::Gateway => &["gateway"],
            Self::Upgrade => &["upgrade"],
            Self::Kernel => &["packet", "kernel"],
            Self::Vm => &["vm"],
            Self::Lint | Self::Unit | Self::Lan | Self::Fuzz => &[],
        }
    }

    /// Cargo's words for the programs that the tier runs.
    pub(super) fn targets(self) -> Result<Vec<String>> {
        let mut words = Vec::new();
        let mut programs: Vec<String> = self.named().iter().map(ToString::to_string).collect();
        if self == Self::Unit {
            words = ["--lib", "--bins"].map(String::from).into();
            // Those of all packages but `naru-tests`.
            let mut packages = files::list(host::root())?;
            for parent in ["crates", "tests"] {
                packages.extend(files::list(&host::root().join(parent))?);
            }
            for package in packages {
                let dir = package.join("tests");
                if dir.is_dir()
                    && package.join("Cargo.toml").is_file()
                    && !package.ends_with("tests")
                {
                    programs.extend(programs_in(&dir)?);
                }
            }
        } else if self == Self::Lan {
            // All but those of the other tiers, so that none is left out.
            programs = programs_in(&host::root().join("tests/tests"))?;
            let others = Self::value_variants().iter().flat_map(|it| it.named());
            programs.retain(|name| !others.clone().any(|it| it == name));
        }
        for program in programs {
            words.extend(["--test".to_owned(), program]);
        }
        Ok(words)
    }
}

/// The test programs in a directory: each is a file, or a directory with a main.rs.
fn programs_in(dir: &Path) -> Result<Vec<String>> {
    let mut paths = files::list(dir)?;
    paths.retain(|path| {
        path.extension().is_some_and(|end| end == "rs") || path.join("main.rs").is_file()
    });
    let names = paths.iter().map(|path| path.with_extension(""));
    Ok(names.map(|path| files::name(&path)).collect())
}

/// What a value is called on the command line.
pub(super) fn name(value: &impl ValueEnum) -> String {
    let value = value.to_possible_value();
    value.map_or_else(String::new, |it| it.get_name().to_owned())
}
