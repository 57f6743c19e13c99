//! Forwarding features that need support from the receiving node.
//!
//! Every node announces the features it supports, with one gossip key each. A node uses a feature
//! towards a peer only after that peer has announced it, so different releases can run in one
//! group. To add a feature, add a variant to [`ForwardingFeature`], and check for it where the
//! agent selects the forwarding mode for a peer.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

/// A forwarding feature that a node may use only towards peers that support it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ForwardingFeature {
    /// The node decapsulates packets that peers send in GUE.
    Gue,
    /// The node accepts direct server return (DSR) frames for a Service that uses DSR only because
    /// it is advertised by BGP. An older release (commit 4b4955e) ignores BGP objects, and drops
    /// such frames.
    BgpDsr,
    /// The node runs with `--default-mode dsr`, and so accepts DSR frames for Services that do not
    /// choose a mode.
    DefaultDsr,
    /// The node accepts GUE from every member, and not only from the nodes of its configuration.
    GueFromMembers,
    /// The node's BPF programs answer the probe datagrams with which peers test that DSR packets reach
    /// it.
    PeerProbes,
    /// The node publishes the frontends for which it accepts DSR, takes part in the group's drains, and gives
    /// up a sole claim when it is probed.
    SharedServices,
}

impl ForwardingFeature {
    /// The features that do not depend on the agent's flags.
    const ALL: [Self; 5] = [
        Self::Gue,
        Self::BgpDsr,
        Self::GueFromMembers,
        Self::PeerProbes,
        Self::SharedServices,
    ];

    /// Returns the name used in gossip and in `state.json`. Released names never change.
    const fn gossip_name(self) -> &'static str {
        match self {
            Self::Gue => "gue",
            Self::BgpDsr => "bgp-dsr",
            Self::DefaultDsr => "default-dsr",
            Self::GueFromMembers => "gue-from-members",
            Self::PeerProbes => "peer-probes",
            Self::SharedServices => "shared-services",
        }
    }
}

/// The features of one node, by name. Unknown names from later releases are kept.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ForwardingFeatures(pub(super) BTreeSet<String>);

impl ForwardingFeatures {
    /// Returns the features of this release.
    pub fn supported_by_this_release() -> Self {
        ForwardingFeature::ALL.into_iter().collect()
    }

    /// Returns the forwarding features of a peer that gossips only the legacy key `tunnels`, as an
    /// older release (commit dfde454) does.
    pub fn implied_by_legacy_gue_gossip_key() -> Self {
        [ForwardingFeature::Gue, ForwardingFeature::BgpDsr]
            .into_iter()
            .collect()
    }

    /// Returns these features, with `feature` added if `is_supported`.
    #[must_use]
    pub fn with_feature(mut self, feature: ForwardingFeature, is_supported: bool) -> Self {
        self.0
            .extend(is_supported.then(|| feature.gossip_name().to_owned()));
        self
    }

    /// Checks whether the node supports `feature`.
    pub fn contains(&self, feature: ForwardingFeature) -> bool {
        self.0.contains(feature.gossip_name())
    }

    /// Checks whether the node has announced no feature at all.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl FromIterator<ForwardingFeature> for ForwardingFeatures {
    fn from_iter<I: IntoIterator<Item = ForwardingFeature>>(features: I) -> Self {
        let names = features.into_iter().map(ForwardingFeature::gossip_name);
        Self(names.map(str::to_owned).collect())
    }
}
