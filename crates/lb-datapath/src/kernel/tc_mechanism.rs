//! The two mechanisms for attaching TC programs.

use serde::{Deserialize, Serialize};

use super::features;

/// The mechanism for attaching TC programs that the operator requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum RequestedTcMechanism {
    /// Use TCX if the kernel supports it, otherwise clsact filters.
    #[default]
    Auto,
    /// Use TCX links. Requires Linux 6.6 or newer.
    Tcx,
    /// Use filters of the clsact qdisc.
    Clsact,
}

/// The mechanism by which TC programs are actually attached to an interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum TcMechanism {
    /// The programs are attached with TCX links.
    Tcx,
    /// The programs are attached as filters of the clsact qdisc.
    Clsact,
}

// === impl RequestedTcMechanism ===

impl RequestedTcMechanism {
    /// Resolves the requested mode to the mechanism to use on the running kernel.
    pub(crate) fn resolve_for_kernel(self) -> TcMechanism {
        match self {
            Self::Tcx => TcMechanism::Tcx,
            Self::Clsact => TcMechanism::Clsact,
            Self::Auto if features::has_tcx() => TcMechanism::Tcx,
            Self::Auto => TcMechanism::Clsact,
        }
    }
}

// === impl TcMechanism ===

impl TcMechanism {
    /// Returns the name that the CLI prints: `tcx` or `clsact`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Tcx => "tcx",
            Self::Clsact => "clsact",
        }
    }

    pub(crate) fn other_mechanism(self) -> Self {
        match self {
            Self::Tcx => Self::Clsact,
            Self::Clsact => Self::Tcx,
        }
    }
}
