//! Runs the scripts that build and enter Debian roots, and removes such roots.

use std::{
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::Result;

use crate::host;

/// Returns the command that runs a script as root, in new mount and PID namespaces.
pub(in crate::test) fn isolate_script(name: &str) -> Command {
    let mut unshare = host::root_command("unshare");
    unshare.args(["--mount-proc", "--pid", "--kill-child", "sh"]);
    unshare.arg(script_path(name));
    unshare
}

pub(in crate::test) fn script_path(name: &str) -> PathBuf {
    host::workspace_root().join("xtask/src/test").join(name)
}

pub(in crate::test) fn remove_as_root(dir: &Path) -> Result<()> {
    host::run_command(
        host::root_command("rm")
            .args(["-rf", "--one-file-system"])
            .arg(dir),
    )
}
