//! What can be said about the testbed without booting it.

use std::process::Command;

use anyhow::{Context, Result, bail};

use crate::{
    files, host,
    test::lint::{Outcome, Piece},
};

pub(super) const PIECES: &[Piece] = &[
    ("the scripts please shellcheck", scripts),
    ("the Vagrantfile is valid, by whatever provider", vagrant),
    ("the service's file is valid", service),
];

fn scripts() -> Result<Outcome> {
    let mut scripts = files::list(&host::root().join("vagrant/provision"))?;
    scripts.retain(|path| path.extension().is_some_and(|end| end == "sh"));
    let mut check = Command::new("shellcheck");
    host::status(check.arg("--external-sources").args(scripts))?;
    Ok(Outcome::Passed)
}

/// With each kind of cluster; what Vagrant keeps is kept below target/.
fn vagrant() -> Result<Outcome> {
    let validate = |cluster: &str| {
        let dir = host::target().join("xtask/vagrant");
        let mut vagrant = Command::new("vagrant");
        vagrant
            .args(["validate", "--ignore-provider"])
            .current_dir(host::root().join("vagrant"))
            .env("CLUSTER", cluster)
            .env("VAGRANT_HOME", dir.join("home"))
            .env("VAGRANT_DOTFILE_PATH", dir.join("machines"))
            .env("VAGRANT_CHECKPOINT_DISABLE", "1");
        vagrant
    };
    for cluster in ["none", "k3s", "kubeadm"] {
        host::status(&mut validate(cluster))?;
    }
    // Nor is it a Vagrantfile that takes anything.
    let output = validate("no-such").output();
    if output.context("cannot run vagrant")?.status.success() {
        bail!("CLUSTER=no-such is taken for valid");
    }
    Ok(Outcome::Passed)
}

/// Where the host has systemd's own tool; the guests load the file anyway.
fn service() -> Result<Outcome> {
    let Some(analyze) = host::find("systemd-analyze") else {
        let reason = "no systemd-analyze here: the machines tell";
        return Ok(Outcome::Skipped(reason.into()));
    };
    let unit = files::read(&host::root().join("crates/naru/debian/naru.service"))?;
    // The program that it names need not be installed here.
    let unit = unit.replace("/usr/bin/naru", "/bin/true");
    let here = host::target().join("xtask/unit/naru.service");
    files::write(&here, unit)?;
    let mut verify = Command::new(analyze);
    let output = verify.args(["verify", "--man=no"]).arg(&here).output();
    let output = output.context("cannot run systemd-analyze")?;
    let text = String::from_utf8_lossy(&output.stderr);
    // It also speaks of other units, which are the host's affair.
    let ours: Vec<_> = text.lines().filter(|it| it.contains("naru")).collect();
    if !ours.is_empty() {
        bail!("{}", ours.join("\n"));
    }
    Ok(Outcome::Passed)
}
