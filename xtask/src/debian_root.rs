//! Runs the scripts that build and enter Debian roots, and removes such roots.

use std::{path::Path, process::Command};

use anyhow::Result;

use crate::host;

/// Returns the command that runs a script of the workspace as root, in new mount and PID namespaces.
pub(crate) fn isolate_script(path: &str) -> Command {
    let mut unshare = host::root_command("unshare");
    unshare.args(["--mount-proc", "--pid", "--kill-child", "sh"]);
    unshare.arg(host::workspace_root().join(path));
    unshare
}

pub(crate) fn remove_as_root(dir: &Path) -> Result<()> {
    host::run_command(
        host::root_command("rm")
            .args(["-rf", "--one-file-system"])
            .arg(dir),
    )
}
