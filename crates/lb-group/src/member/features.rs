//! Forwarding features that need support from the receiving node.
//!
//! Every node announces the features that it supports, with one gossip key each. A node uses a feature
//! towards a peer only after that peer has announced it, so two releases can run in one group.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

/// The name of the feature of `--default-mode dsr`, in gossip and in `state.json`.
const DEFAULT_DSR: &str = "default-dsr";

/// The features of one node, by name. Unknown names from other releases are kept.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ForwardingFeatures(pub(super) BTreeSet<String>);

impl ForwardingFeatures {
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
