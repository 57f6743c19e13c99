//! Finds the source and the gossip key of an agent whose command line names no source.

use std::path::{Path, PathBuf};

use lb_findings::{Finding, FindingId};
use lb_source::{ConfigSource, manifest};

/// The directory in which the package expects the agent's files.
pub(crate) const DEFAULT_CONFIG_DIR: &str = "/etc/naru";

/// The files that an agent uses without being told to.
#[derive(Clone, Debug)]
pub(crate) struct DefaultFiles {
    config: PathBuf,
    manifests: PathBuf,
    gossip_key: PathBuf,
}

impl DefaultFiles {
    /// Names the files in `dir`, which need not exist.
    pub(crate) fn in_directory(dir: &Path) -> Self {
        Self {
            config: dir.join("naru.yaml"),
            manifests: dir.join("manifests"),
            gossip_key: dir.join("gossip.key"),
        }
    }

    /// Returns the configuration file if it exists, and otherwise the directory of manifests. Manifests that
    /// an earlier agent has served come first, so that a stray file does not end their services. Nor does
    /// an empty directory end the services of a file that is missing for a moment.
    pub(crate) fn find_source(&self, state_dir: &Path) -> Option<ConfigSource> {
        let was_served = |source| manifest::has_saved_versions(source, state_dir);
        let uses_file = match manifest::has_manifests(&self.manifests) {
            true => self.config.exists() && !was_served(&self.manifests),
            false => self.config.exists() || was_served(&self.config),
        };
        match uses_file {
            true => Some(ConfigSource::Config(self.config.clone())),
            false => {
                (self.manifests.is_dir()).then(|| ConfigSource::Manifests(self.manifests.clone()))
            }
        }
    }

    /// Returns the file with the gossip key, if it exists.
    pub(crate) fn find_gossip_key(&self) -> Option<PathBuf> {
        self.gossip_key.exists().then(|| self.gossip_key.clone())
    }

    /// Returns a finding if the key is missing that this node needs to gossip with `peer`.
    pub(crate) fn report_missing_key(&self, peer: &str) -> Option<Finding> {
        let key = self.gossip_key.display();
        let cause = format!("this host does not gossip with node {peer}, because it has no {key}");
        let finding = Finding::about_this_node(FindingId::GossipKeyMissing, cause);
        (!self.gossip_key.exists()).then_some(finding)
    }

    /// Returns a finding for each of the files that exists, but that an agent with this `source` does not use.
    pub(crate) fn report_unused(&self, source: &ConfigSource, has_gossip: bool) -> Vec<Finding> {
        let has_manifests = manifest::has_manifests(&self.manifests);
        let (config, manifests) = (self.config.display(), self.manifests.display());
        let report = |path: &Path, reason: &str| {
            let cause = format!("{} is not used, because {reason}", path.display());
            Finding::new(FindingId::FileUnused, path.display(), cause)
        };
        let report_newer = |path| report(path, "the agent has started without it");
        let mut findings = Vec::new();
        if self.config.exists() && has_manifests {
            let unused = match source {
                ConfigSource::Config(_) => &self.manifests,
                _ => &self.config,
            };
            let remedy =
                format!("keep only {config} or the files in {manifests}, and restart the agent");
            findings.push(report(unused, "an agent has one source").with_remedy(remedy));
        } else if self.config.exists() && !matches!(source, ConfigSource::Config(_)) {
            findings.push(report_newer(&self.config));
        } else if has_manifests && !matches!(source, ConfigSource::Manifests(_)) {
            findings.push(report_newer(&self.manifests));
        }
        if !has_gossip && self.gossip_key.exists() {
            findings.push(report_newer(&self.gossip_key));
        }
        findings
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn the_file_precedes_the_manifests_and_whatever_is_not_used_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let files = DefaultFiles::in_directory(dir.path());
        let find_source = || files.find_source(&dir.path().join("state"));
        let list_unused = |source: &ConfigSource, has_gossip| {
            let findings = files.report_unused(source, has_gossip);
            Vec::from_iter(
                findings
                    .into_iter()
                    .map(|finding| PathBuf::from(finding.subject().unwrap())),
            )
        };
        assert!(find_source().is_none() && files.find_gossip_key().is_none());

        fs::create_dir(&files.manifests).unwrap();
        fs::write(files.manifests.join("README"), "").unwrap();
        let manifests = find_source().unwrap();
        assert!(matches!(manifests, ConfigSource::Manifests(_)));
        assert!(list_unused(&manifests, false).is_empty());

        fs::write(&files.config, "").unwrap();
        fs::write(&files.gossip_key, "").unwrap();
        assert_eq!(
            list_unused(&manifests, false),
            [&*files.config, &files.gossip_key]
        );
        let config = find_source().unwrap();
        assert!(matches!(config, ConfigSource::Config(_)));
        assert_eq!(files.find_gossip_key().as_ref(), Some(&files.gossip_key));
        assert!(list_unused(&config, true).is_empty());

        fs::write(files.manifests.join("web.yaml"), "").unwrap();
        assert_eq!(list_unused(&config, true), [&*files.manifests]);
        assert_eq!(list_unused(&manifests, true), [&*files.config]);
    }
}
