//! Checks the directions in which crates depend on each other, and that those of pure decisions have no access to
//! the async runtime or to BPF.

use std::{collections::BTreeSet, path::Path};

use anyhow::{Context, Result, ensure};

use crate::{files, host};

const IO_CRATES: [&str; 2] = ["aya", "tokio"];
/// The crates of pure decisions.
pub(super) const PURE_CRATES: [&str; 5] = [
    "lb-compile",
    "lb-findings",
    "lb-group",
    "lb-ipam",
    "lb-model",
];

/// The crates of Naru that each one in `crates/` may use, also in its tests. All but the
/// [`SHARED_CRATES`] may use those too.
const ALLOWED_DEPENDENCIES: [(&str, &[&str]); 17] = [
    ("lb-common", &[]),
    ("lb-model", &["lb-common"]),
    ("lb-object", &[]),
    ("lb-source", &["lb-linux"]),
    ("lb-findings", &[]),
    ("lb-ipam", &[]),
    ("lb-group", &["lb-findings", "lb-ipam"]),
    ("lb-compile", &[]),
    ("lb-linux", &[]),
    ("lb-datapath", &["lb-compile", "lb-linux"]),
    ("lb-bgp", &["lb-linux"]),
    ("lb-health", &["lb-linux"]),
    ("lb-gossip", &["lb-group", "lb-linux"]),
    ("lb-api", &["lb-findings", "lb-group", "lb-ipam"]),
    (
        "lb-observe",
        &["lb-api", "lb-findings", "lb-ipam", "lb-linux"],
    ),
    ("lb-kube", &["lb-ipam", "lb-observe", "lb-source"]),
    ("lb-install", &["lb-group", "lb-source"]),
];
const SHARED_CRATES: [&str; 2] = ["lb-common", "lb-model"];

/// Returns one line for each dependency between the crates that [`ALLOWED_DEPENDENCIES`] lacks.
pub(super) fn find_forbidden_dependencies(root: &Path) -> Result<Vec<String>> {
    let mut violations = Vec::new();
    for dir in files::list_dir(&root.join("crates"))? {
        let name = files::file_name(&dir);
        if name.starts_with("lb-") {
            violations.extend(check_manifest(
                &name,
                &files::read(&dir.join("Cargo.toml"))?,
            ));
        }
    }
    Ok(violations)
}

fn check_manifest(name: &str, manifest: &str) -> Vec<String> {
    let Some((_, allowed)) = ALLOWED_DEPENDENCIES
        .iter()
        .find(|(known, _)| *known == name)
    else {
        return vec![format!("{name}: add it to ALLOWED_DEPENDENCIES")];
    };
    let shared = SHARED_CRATES
        .iter()
        .filter(|_| !SHARED_CRATES.contains(&name));
    let allowed: BTreeSet<&str> = allowed.iter().chain(shared).copied().collect();
    let keys = manifest
        .lines()
        .filter_map(|line| line.split([' ', '.', '=']).next());
    let forbidden = keys.filter(|key| key.starts_with("lb-") && !allowed.contains(key));
    forbidden.map(|key| format!("{name} uses {key}")).collect()
}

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
    fn a_crate_may_use_only_those_below_it_and_a_new_one_needs_a_row() {
        let manifest = "name = \"lb-bgp\"\nlb-model.workspace = true\nlb-linux.workspace = true\n\
                        [dev-dependencies]\nlb-userspace = { workspace = true }";
        assert_eq!(
            check_manifest("lb-bgp", manifest),
            ["lb-bgp uses lb-userspace"]
        );
        assert_eq!(check_manifest("lb-common", manifest).len(), 3);
        assert_eq!(check_manifest("lb-new", "").len(), 1);
    }

    #[test]
    fn indirect_dependencies_count_but_features_of_other_packages_do_not() {
        let find = |package| find_io_dependencies(host::workspace_root(), package);
        assert_eq!(find("lb-userspace").unwrap().len(), 2);
        assert_eq!(find("lb-model").unwrap().len(), 0);
        assert!(find("no-such-package").is_err());
    }
}
