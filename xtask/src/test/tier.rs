//! Defines the test tiers with their time budgets, prerequisites and test binaries.

use std::{path::Path, time::Duration};

use anyhow::Result;
use clap::ValueEnum;

use crate::{files, host, setup::Task};

/// A group of tests that have the same requirements on the machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum TestTier {
    /// Formatting, clippy, house rules, licences, security advisories and documentation
    Lint,
    /// Unit and integration tests that need no root privileges
    Unit,
    /// Real agents and kernel programs on simulated hosts, with seeded faults
    Simulation,
    /// Single packets run through the eBPF program with BPF_PROG_TEST_RUN
    Packet,
    /// Random packets and configuration changes, checked against a model of the eBPF program
    Model,
    /// End-to-end tests with real sockets in a LAN of network namespaces
    Lan,
    /// Generated combinations of set-ups, hosts, services, clients and faults
    Scenarios,
    /// Random changes of a host, compared between Naru and keepalived with HAProxy
    Twins,
    /// Tests of the status page in Chromium
    Browser,
    /// Tests of the agent with a real Kubernetes control plane
    Cluster,
    /// Kubernetes' upstream network e2e tests, with Naru replacing kube-proxy
    Conformance,
    /// Random Services and traffic, compared between Naru and the real kube-proxy
    Differential,
    /// The package's program with the manual's examples, with real servers, and beside keepalived with HAProxy
    Control,
    /// Gateway API tests in a cluster, including the upstream conformance suite
    Gateway,
    /// The upgrade from the latest release, and the way back
    Upgrade,
    /// Services and pods that come and go, while nothing in the agent may keep growing
    Soak,
    /// Coverage-guided fuzzing of the parsers
    Fuzz,
    /// The eBPF programs and NIC drivers on several kernel versions, in virtual machines
    Kernel,
    /// The Debian package on the testbed of vagrant/, with nodes and a client as virtual machines
    Vm,
    /// The manual's commands for that testbed, with Vagrant and libvirt
    Vagrant,
    /// The README's commands in a fresh Debian 13 root, and the lab on a stock kernel
    Fresh,
}

/// The share of a tier's tests that runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TestScope {
    /// No tier is named: `packet` runs one variant, and `lan` one test for each mechanism.
    Quick,
    /// `--rest` is given: the tests of `Usual` that `Quick` leaves out.
    Rest,
    /// The long tests are left out.
    Usual,
    /// `--all` is given: long tests run too.
    All,
}

// === impl Tier ===

impl TestTier {
    /// The tiers that run if none is named on the command line.
    pub(crate) const DEFAULT: [Self; 4] = [Self::Unit, Self::Simulation, Self::Packet, Self::Lan];
    /// The tiers of which only a part runs if none is named.
    pub(super) const SPLIT: [Self; 2] = [Self::Packet, Self::Lan];

    /// Returns the time that the tier may take on two cores of an AMD EPYC, excluding the build. The summary
    /// reports a tier that exceeds it, so that slowdowns get fixed before they add up.
    pub(super) const fn time_budget(self, scope: TestScope) -> Duration {
        let is_quick = matches!(scope, TestScope::Quick);
        Duration::from_secs(match self {
            Self::Lint => 240,
            Self::Unit => 120,
            Self::Simulation => 90,
            Self::Packet if is_quick => 45,
            Self::Packet => 130,
            Self::Model => 80,
            Self::Lan if is_quick => 90,
            Self::Lan => 630,
            Self::Scenarios => 300,
            Self::Twins | Self::Browser => 90,
            Self::Cluster => 3600,
            Self::Conformance => 7200,
            Self::Differential => 300,
            Self::Control | Self::Gateway => 900,
            Self::Upgrade => 240,
            Self::Soak => 1000,
            Self::Fuzz => 300,
            Self::Kernel => 350,
            Self::Vm => 1500,
            Self::Vagrant | Self::Fresh => 3600,
        })
    }

    /// Returns the tasks whose prerequisites must be installed before the tier can run.
    pub(super) const fn setup_tasks(self) -> &'static [Task] {
        match self {
            Self::Lint => &[Task::Build, Task::Style, Task::Lint],
            Self::Unit | Self::Simulation => &[Task::Build],
            Self::Packet
            | Self::Model
            | Self::Lan
            | Self::Scenarios
            | Self::Upgrade
            | Self::Soak => &[Task::Build, Task::Lab],
            Self::Twins => &[Task::Build, Task::Lab, Task::Twins],
            Self::Browser => &[Task::Build, Task::Lab, Task::Browser],
            Self::Cluster | Self::Conformance | Self::Gateway => {
                &[Task::Build, Task::Lab, Task::ControlPlane, Task::Image]
            }
            Self::Differential => &[Task::Build, Task::Lab, Task::ControlPlane],
            Self::Control => &[
                Task::Build,
                Task::Lab,
                Task::Bench,
                Task::Package,
                Task::Servers,
            ],
            Self::Fuzz => &[Task::Build, Task::Fuzz],
            Self::Kernel => &[Task::Build, Task::Kernel],
            Self::Vm => &[Task::Build, Task::Package, Task::Image, Task::Vm],
            Self::Vagrant => &[Task::Build, Task::Package, Task::Vagrant],
            Self::Fresh => &[Task::Build, Task::Lab, Task::Fresh],
        }
    }

    /// Returns whether the tier starts `naru` and `naru-lab` as separate processes.
    pub(super) fn needs_naru_binaries(self) -> bool {
        matches!(
            self,
            Self::Lan
                | Self::Scenarios
                | Self::Twins
                | Self::Browser
                | Self::Cluster
                | Self::Conformance
                | Self::Differential
                | Self::Control
                | Self::Gateway
                | Self::Upgrade
                | Self::Soak
                | Self::Kernel
        )
    }

    /// Returns the names of the tier's test binaries. The list is empty for `unit` and `lan`, whose
    /// binaries are discovered on disk, and for tiers without any.
    pub(super) const fn hardcoded_test_binary_names(self) -> &'static [&'static str] {
        match self {
            Self::Simulation => &["simulation"],
            Self::Packet => &["packet"],
            // Each binary contains one long test.
            Self::Model => &["model", "churn", "crowding"],
            Self::Scenarios => &["scenarios"],
            Self::Twins => &["twins"],
            Self::Browser => &["browser"],
            Self::Cluster => &["cluster"],
            Self::Conformance => &["conformance"],
            Self::Differential => &["differential"],
            Self::Control => &["control"],
            Self::Gateway => &["gateway"],
            Self::Upgrade => &["upgrade"],
            Self::Soak => &["soak"],
            Self::Kernel => &["packet", "kernel"],
            Self::Vm => &["vm"],
            Self::Vagrant => &["vagrant"],
            Self::Lint | Self::Unit | Self::Lan | Self::Fuzz | Self::Fresh => &[],
        }
    }

    /// Returns the `cargo test` flags that select the tier's test binaries.
    pub(super) fn cargo_target_flags(self) -> Result<Vec<String>> {
        let mut flags = Vec::new();
        let mut binaries: Vec<String> = self
            .hardcoded_test_binary_names()
            .iter()
            .map(ToString::to_string)
            .collect();
        if self == Self::Unit {
            flags = ["--lib", "--bins"].map(String::from).into();
            // Adds the integration tests of every package except `naru-tests` and `naru-simulation`.
            let mut packages = files::list_dir(host::workspace_root())?;
            for parent in ["crates", "tests"] {
                packages.extend(files::list_dir(&host::workspace_root().join(parent))?);
            }
            for package in packages {
                let dir = package.join("tests");
                if dir.is_dir()
                    && package.join("Cargo.toml").is_file()
                    && !package.ends_with("tests")
                    && !package.ends_with("simulation")
                {
                    binaries.extend(find_test_binaries(&dir)?);
                }
            }
        } else if self == Self::Lan {
            // Takes every test binary that no other tier lists, so that a new one is never left
            // out.
            binaries = find_test_binaries(&host::workspace_root().join("tests/tests"))?;
            let in_other_tiers = Self::value_variants()
                .iter()
                .flat_map(|tier| tier.hardcoded_test_binary_names());
            binaries.retain(|name| !in_other_tiers.clone().any(|listed| listed == name));
        }
        for binary in binaries {
            flags.extend(["--test".to_owned(), binary]);
        }
        Ok(flags)
    }
}

/// Returns the names of the integration test binaries in `dir`: each `.rs` file, and each directory
/// with a `main.rs`.
fn find_test_binaries(dir: &Path) -> Result<Vec<String>> {
    let mut paths = files::list_dir(dir)?;
    paths.retain(|path| {
        path.extension().is_some_and(|extension| extension == "rs")
            || path.join("main.rs").is_file()
    });
    let names = paths.iter().map(|path| path.with_extension(""));
    Ok(names.map(|path| files::file_name(&path)).collect())
}

/// Returns the name that an enum value has on the command line.
pub(super) fn cli_name(value: &impl ValueEnum) -> String {
    let value = value.to_possible_value();
    value.map_or_else(String::new, |value| value.get_name().to_owned())
}
