//! Detects dependencies that would give a crate access to the async runtime or to BPF.

use std::{collections::BTreeSet, path::Path};

use anyhow::{Context, Result, ensure};

use crate::host;

const IO_CRATES: [&str; 2] = ["aya", "tokio"];

/// Returns one line for each of [`IO_CRATES`] that `package` or its tests depend on, directly or not.
///
/// `Cargo.lock` cannot tell, because it also lists the optional dependencies that only other packages
/// enable, such as `aya` for `lb-common`.
pub(super) fn find_io_dependencies(root: &Path, package: &str) -> Result<Vec<String>> {
    let output = host::cargo_command("tree")
        .current_dir(root)
        .args(["--locked", "--all-features", "--prefix=none", "-p", package])
        .output()
        .context("cannot run `cargo tree`")?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "`cargo tree` failed: {errors}");
    let tree = String::from_utf8_lossy(&output.stdout);
    let names: BTreeSet<&str> = tree
        .lines()
        .filter_map(|line| line.split(' ').next())
        .collect();
    let found = IO_CRATES.into_iter().filter(|name| names.contains(name));
    Ok(found
        .map(|name| format!("{package}: see `cargo tree -p {package} -i {name}`"))
        .collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn indirect_dependencies_count_but_features_of_other_packages_do_not() {
        let find = |package| find_io_dependencies(host::workspace_root(), package);
        assert_eq!(find("lb-userspace").unwrap().len(), 2);
        assert_eq!(find("lb-model").unwrap().len(), 0);
        assert!(find("no-such-package").is_err());
    }
}
