//! Copies the workspace's version into the manifests and the chart.

use std::path::PathBuf;

use anyhow::Result;

use crate::{files, host};

const IMAGE_PREFIX: &str = "image: naru.invalid/naru:";

/// The files in `deploy/`, each with the beginnings of the lines that end with the version.
const VERSION_LINES: [(&str, &[&str]); 4] = [
    ("agent.yaml", &[IMAGE_PREFIX]),
    ("controller.yaml", &[IMAGE_PREFIX]),
    ("kustomization.yaml", &["newTag: "]),
    ("helm/naru/Chart.yaml", &["version: ", "appVersion: "]),
];

/// Returns the path of each file that names the version, and its text with the current version.
pub(super) fn stamp_deploy_files() -> Result<Vec<(PathBuf, String)>> {
    let stamp_file = |(name, prefixes): &(&str, &[&str])| {
        let path = host::workspace_root().join("deploy").join(name);
        let text = files::read(&path)?;
        let lines = text.lines().map(|line| stamp_line(line, prefixes) + "\n");
        Ok((path, lines.collect()))
    };
    VERSION_LINES.iter().map(stamp_file).collect()
}

fn stamp_line(line: &str, prefixes: &[&str]) -> String {
    let mut prefixes = prefixes.iter();
    let old_version = prefixes.find_map(|prefix| line.trim_start().strip_prefix(prefix));
    match old_version.and_then(|version| line.strip_suffix(version)) {
        Some(start) => format!("{start}{}", env!("CARGO_PKG_VERSION")),
        None => line.to_owned(),
    }
}
