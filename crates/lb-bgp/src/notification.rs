//! The NOTIFICATION message, which ends a BGP session (RFC 4271 section 4.5).

use std::fmt;

/// The reason for which a speaker closes a session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Notification {
    /// The error code and subcode.
    pub code: (u8, u8),
    /// Details, whose format depends on the code.
    pub data: Vec<u8>,
}

pub(super) const CONNECTION_NOT_SYNCHRONIZED: (u8, u8) = (1, 1);
pub(super) const BAD_MESSAGE_LENGTH: (u8, u8) = (1, 2);
pub(super) const BAD_MESSAGE_TYPE: (u8, u8) = (1, 3);
pub(super) const MALFORMED_OPEN: (u8, u8) = (2, 0);
pub(super) const UNSUPPORTED_VERSION: (u8, u8) = (2, 1);
pub(super) const BAD_PEER_AS: (u8, u8) = (2, 2);
pub(super) const BAD_BGP_IDENTIFIER: (u8, u8) = (2, 3);
pub(super) const UNSUPPORTED_OPTIONAL_PARAMETER: (u8, u8) = (2, 4);
pub(super) const UNACCEPTABLE_HOLD_TIME: (u8, u8) = (2, 6);
pub(super) const MALFORMED_ATTRIBUTE_LIST: (u8, u8) = (3, 1);
pub(super) const HOLD_TIMER_EXPIRED: (u8, u8) = (4, 0);
/// The error code for an unexpected message. The subcode names the state (RFC 6608).
pub(super) const FSM_ERROR: u8 = 5;
pub(super) const ADMINISTRATIVE_SHUTDOWN: (u8, u8) = (6, 2);
const ADMINISTRATIVE_RESET: (u8, u8) = (6, 4);
pub(super) const CONFIGURATION_CHANGE: (u8, u8) = (6, 6);
pub(super) const BFD_DOWN: (u8, u8) = (6, 10);

impl Notification {
    pub(super) fn new(code: (u8, u8)) -> Self {
        Self::with_data(code, &[])
    }

    pub(super) fn with_data(code: (u8, u8), data: &[u8]) -> Self {
        let data = data.to_vec();
        Self { code, data }
    }

    /// Returns the text that an operator has attached to a shutdown or reset (RFC 9003).
    fn shutdown_communication(&self) -> Option<&str> {
        let (length, text) = self.data.split_first()?;
        let text = str::from_utf8(text.get(..usize::from(*length))?).ok()?;
        let has_text = matches!(self.code, ADMINISTRATIVE_SHUTDOWN | ADMINISTRATIVE_RESET);
        (has_text && !text.is_empty()).then_some(text)
    }
}

impl fmt::Display for Notification {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = match self.code {
            CONNECTION_NOT_SYNCHRONIZED => "connection not synchronized",
            BAD_MESSAGE_LENGTH => "bad message length",
            BAD_MESSAGE_TYPE => "bad message type",
            (1, _) => "message header error",
            UNSUPPORTED_VERSION => "unsupported version number",
            BAD_PEER_AS => "bad peer AS",
            BAD_BGP_IDENTIFIER => "bad BGP identifier",
            UNSUPPORTED_OPTIONAL_PARAMETER => "unsupported optional parameter",
            UNACCEPTABLE_HOLD_TIME => "unacceptable hold time",
            (2, 7) => "unsupported capability",
            (2, 11) => "role mismatch",
            (2, _) => "OPEN message error",
            (3, 8) => "invalid NEXT_HOP attribute",
            (3, 11) => "malformed AS_PATH",
            (3, _) => "UPDATE message error",
            (4, _) => "hold timer expired",
            (FSM_ERROR, _) => "unexpected message",
            (6, 1) => "maximum number of prefixes reached",
            ADMINISTRATIVE_SHUTDOWN => "administrative shutdown",
            (6, 3) => "peer de-configured",
            ADMINISTRATIVE_RESET => "administrative reset",
            (6, 5) => "connection rejected",
            CONFIGURATION_CHANGE => "configuration change",
            (6, 7) => "connection collision resolution",
            (6, 8) => "out of resources",
            BFD_DOWN => "BFD down",
            (6, _) => "cease",
            _ => "unknown error",
        };
        write!(f, "{name} (NOTIFICATION {}/{})", self.code.0, self.code.1)?;
        match self.shutdown_communication() {
            // Debug formatting escapes control characters.
            Some(text) => write!(f, ": {text:?}"),
            None => Ok(()),
        }
    }
}
