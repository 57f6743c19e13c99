//! Forwarding features that need support from the receiving node.
//!
//! Every node announces the features that it supports, with one gossip key each. A node uses a feature
//! towards a peer only after that peer has announced it, so two releases can run in one group.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

/// The features that every supported release has. 0.5.0 uses DSR, GUE and group drains only towards a peer that
/// announces them. These names are used in gossip and in `state.json`.
const COMMON_FEATURES: [&str; 5] = [
    "gue",
    "bgp-dsr",
    "gue-from-members",
    "peer-probes",
    "shared-services",
];
const DEFAULT_DSR: &str = "default-dsr";

/// The features of one node, by name. Unknown names from later releases are kept.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ForwardingFeatures(pub(super) BTreeSet<String>);

impl ForwardingFeatures {
    /// Returns the features that do not depend on the agent's flags.
    pub fn of_this_release() -> Self {
        Self(COMMON_FEATURES.map(str::to_owned).into())
    }

    /// Returns these features, with that of `--default-mode dsr` added if `is_default`.
    #[must_use]
    pub fn with_default_dsr(mut self, is_default: bool) -> Self {
        self.0.extend(is_default.then(|| DEFAULT_DSR.to_owned()));
        self
    }

    /// Returns whether the node runs with `--default-mode dsr`, and so accepts DSR frames for Services that do not
    /// choose a mode.
    pub fn has_default_dsr(&self) -> bool {
        self.0.contains(DEFAULT_DSR)
    }
}
