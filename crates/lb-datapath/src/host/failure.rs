//! The parts of a plan that the host lacks, and why.

use super::plan::HostPart;

/// The reason why the host lacks a part of its plan, or some of it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostFailure {
    /// The part.
    pub part: HostPart,
    /// The cause, and the remedy if one is known.
    pub message: String,
    /// The consequence.
    pub kind: FailureKind,
}

/// The consequence of a [`HostFailure`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailureKind {
    /// The rest of the node works, and another attempt may succeed.
    Temporary,
    /// The kernel or the host's own rules cannot hold the part.
    Unsupported,
    /// The node cannot serve without the part, so a starting agent exits.
    Fatal,
}

impl HostFailure {
    pub(super) fn new(part: HostPart, kind: FailureKind, message: impl ToString) -> Self {
        Self {
            part,
            message: message.to_string(),
            kind,
        }
    }

    pub(super) fn temporary(part: HostPart, message: impl ToString) -> Self {
        Self::new(part, FailureKind::Temporary, message)
    }
}
