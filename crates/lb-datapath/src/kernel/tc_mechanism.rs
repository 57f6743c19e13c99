//! Selects one of the two mechanisms for attaching TC programs.

use lb_model::TcMechanism;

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
