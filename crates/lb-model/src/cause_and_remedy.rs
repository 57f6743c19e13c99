//! An error in the two parts that a user needs.

use std::fmt;

/// The cause of an error, and its remedy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CauseAndRemedy {
    /// The fault.
    pub cause: String,
    /// The steps that end the fault. Empty if none are known.
    pub remedy: String,
}

impl CauseAndRemedy {
    /// Creates the value from its parts.
    pub fn new(cause: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self {
            cause: cause.into(),
            remedy: remedy.into(),
        }
    }

    /// Recovers the parts of a message that exists only as text, such as a chain of I/O errors or one from gossip.
    /// Naru's messages put their remedy, if they have one, after the last semicolon.
    pub fn from_message(message: &str) -> Self {
        let (cause, remedy) = message.rsplit_once("; ").unwrap_or((message, ""));
        Self::new(cause, remedy)
    }

    /// Puts the affected object, or the effect, before the cause.
    pub fn with_context(self, context: impl fmt::Display) -> Self {
        Self::new(format!("{context}: {}", self.cause), self.remedy)
    }
}

impl fmt::Display for CauseAndRemedy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.remedy.as_str() {
            "" => f.write_str(&self.cause),
            remedy => write!(f, "{}; {remedy}", self.cause),
        }
    }
}
