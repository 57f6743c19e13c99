//! The violations that a scenario can show.

use std::fmt;

use naru_lab::scenario::Value;

/// One violation of a promise or a check.
#[derive(Clone, Debug)]
pub struct Finding {
    pub kind: Kind,
    /// The client that has noticed it.
    pub client: Option<Value>,
    /// The protocol of short requests, or the traffic of a long connection.
    pub traffic: Option<Value>,
    pub text: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// An agent does not start, or exits.
    AgentFails,
    /// The address does not have exactly one owner.
    Owners,
    /// A client is not served before the event.
    NotServed,
    /// New connections fail for longer than promised.
    RequestsFail,
    /// An open connection is reset, or hangs.
    Broken,
    /// An open connection pauses for longer than promised.
    Paused,
    /// A UDP flow gets another backend.
    UdpMoved,
    /// Clients see no effect of a setting.
    SettingIgnored,
    /// Clients fail, and no `naru status --check` fails and names the cause.
    StatusSilent,
    /// All clients are served, and `naru status` has a problem or a warning.
    StatusWrong,
    /// A running agent does not answer `naru status` in time.
    StatusLate,
    /// A backend gets a packet that neither a client nor the table in docs/design/mechanisms.md explains.
    UnexplainedPacket,
    /// conntrack has another tuple for a connection than Naru.
    ConntrackTuple,
    /// conntrack would forget a connection earlier than the docs promise.
    ConntrackTimeout,
}

impl Finding {
    pub fn new(kind: Kind, text: impl Into<String>) -> Self {
        Self {
            kind,
            client: None,
            traffic: None,
            text: text.into(),
        }
    }

    pub fn of_client(self, client: Value, traffic: Value) -> Self {
        Self {
            client: Some(client),
            traffic: Some(traffic),
            ..self
        }
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.kind)?;
        for value in self.client.iter().chain(&self.traffic) {
            write!(f, " {value}")?;
        }
        write!(f, ": {}", self.text)
    }
}
