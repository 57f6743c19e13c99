//! Static checks of the testbed's scripts, the Vagrantfile and the systemd unit, which need no
//! virtual machine.

use std::process::Command;

use anyhow::{Context, Result, bail};

use crate::{
    files, host,
    test::lint::{Check, CheckOutcome},
};

pub(super) const CHECKS: &[Check] = &[
    ("the scripts pass shellcheck", check_provision_scripts),
    ("the Vagrantfile is valid", check_vagrantfile),
    ("the systemd unit is valid", check_systemd_unit),
];

fn check_provision_scripts() -> Result<CheckOutcome> {
    let mut scripts = Vec::new();
    for dir in ["vagrant/box", "vagrant/provision", "xtask/src/test/vagrant"] {
        scripts.extend(files::list_dir(&host::workspace_root().join(dir))?);
    }
    scripts.retain(|path| path.extension().is_some_and(|extension| extension == "sh"));
    let mut check = Command::new("shellcheck");
    host::run_command(check.arg("--external-sources").args(scripts))?;
    Ok(CheckOutcome::Passed)
}

/// Validates the Vagrantfile for each `CLUSTER` value. Vagrant's state is stored under target/.
fn check_vagrantfile() -> Result<CheckOutcome> {
    let validate = |cluster: &str| {
        let dir = host::target_dir().join("xtask/vagrant");
        let mut vagrant = Command::new("vagrant");
        vagrant
            .args(["validate", "--ignore-provider"])
            .current_dir(host::workspace_root().join("vagrant"))
            .env("CLUSTER", cluster)
            .env("VAGRANT_HOME", dir.join("home"))
            .env("VAGRANT_DOTFILE_PATH", dir.join("machines"))
            .env("VAGRANT_CHECKPOINT_DISABLE", "1");
        vagrant
    };
    for cluster in ["none", "k3s", "kubeadm"] {
        host::run_command(&mut validate(cluster))?;
    }
    // The Vagrantfile must also reject an unknown cluster type.
    let output = validate("no-such").output();
    if output.context("cannot run vagrant")?.status.success() {
        bail!("the Vagrantfile accepts the invalid value CLUSTER=no-such");
    }
    Ok(CheckOutcome::Passed)
}

/// Verifies the systemd unit with `systemd-analyze`. Skips the check if that tool is missing, since
/// the guests load the unit anyway.
fn check_systemd_unit() -> Result<CheckOutcome> {
    let Some(analyze) = host::find_executable("systemd-analyze") else {
        let reason = "systemd-analyze is not installed; the guests still load the unit";
        return Ok(CheckOutcome::Skipped(reason.into()));
    };
    let mut verify = Command::new(analyze);
    verify.args(["verify", "--man=no"]);
    for name in ["naru.service", "naru-programs.service"] {
        let unit = files::read(&host::workspace_root().join("crates/naru/debian").join(name))?;
        // `systemd-analyze` requires the executable to exist, and `naru` may not be installed on the
        // host.
        let unit_path = host::target_dir().join("xtask/unit").join(name);
        files::write(&unit_path, unit.replace("/usr/bin/naru", "/bin/true"))?;
        verify.arg(unit_path);
    }
    let output = verify.output();
    let output = output.context("cannot run systemd-analyze")?;
    let text = String::from_utf8_lossy(&output.stderr);
    // Ignores messages about the host's other units.
    let problems: Vec<_> = text.lines().filter(|line| line.contains("naru")).collect();
    if !problems.is_empty() {
        bail!("{}", problems.join("\n"));
    }
    Ok(CheckOutcome::Passed)
}
