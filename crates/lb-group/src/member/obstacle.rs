//! The reason that a member gives for an address that it cannot serve.

use serde::{Deserialize, Serialize};

/// Maximum length of a gossiped reason in bytes. It may quote the output of a check.
const MAX_REASON_LEN: usize = 300;

/// The reason why a member withholds an address, or fails its self-test for it. Elections do not depend on it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Obstacle {
    /// Nothing needs a repair: the member awaits its first check results, yields to the owner, or has
    /// drained its backends.
    Expected,
    /// A health check fails with this message.
    Check(String),
    /// The member has this fault, such as a link that is down.
    Fault(String),
}

impl Obstacle {
    /// Cuts the reason to a length that fits into gossip.
    #[must_use]
    pub fn shorten(mut self) -> Self {
        if let Self::Check(reason) | Self::Fault(reason) = &mut self {
            reason.truncate(reason.floor_char_boundary(MAX_REASON_LEN));
        }
        self
    }
}
