//! Findings: everything that the agent knows to be wrong. Does no I/O apart from logging.
//!
//! ```text
//! components ─► Finding ─► FindingRegistry ─► ReportedFinding ─► status, page, metric, gossip, Events
//!                                         └─► log
//! ```
//!
//! A component derives its findings from its present state whenever it is asked. It neither logs them
//! nor remembers what it has reported.
//!
//! Findings that share a [`Symptom`] have one cause, and people see only the first of them in the table. A command
//! that contains a backend's name goes through [`Finding::with_command`], which quotes it. This crate must not know
//! the components.
#![forbid(unsafe_code)]

mod causes;
mod registry;
mod table;

use std::{fmt, net::SocketAddr, time::Duration};

use lb_model::{CauseAndRemedy, escape_control_characters, quote_shell_word};
use serde::{Deserialize, Serialize};

pub use self::causes::{Cause, Symptom, group_by_cause};
pub use self::registry::FindingRegistry;
pub use self::table::{Declaration, FindingId};

/// The effect of a finding on clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Severity {
    /// Clients are not served, and `naru status --check` fails.
    Trouble,
    /// Clients may be affected later, or are served in another way than the user has asked for.
    Warning,
    /// Nothing is known to be wrong, but this is the first thing to check if clients fail.
    #[serde(other)]
    Hint,
}

impl Severity {
    /// Returns the name used in metrics and in the manual.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Trouble => "trouble",
            Self::Warning => "warning",
            Self::Hint => "hint",
        }
    }
}

/// A problem that a component sees now.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Finding {
    id: FindingId,
    /// The affected object, or `None` for this node as a whole.
    subject: Option<String>,
    severity: Severity,
    cause: String,
    remedy: String,
    /// The shell command with which the remedy ends.
    command: Option<String>,
    /// The links to the findings that cause this one, or that it causes.
    symptoms: Vec<Symptom>,
    /// The backends whose failure the finding reports.
    failed_backends: Vec<SocketAddr>,
    /// Counts that support the cause. They are apart from it, because a changed cause is logged and
    /// gossiped again.
    evidence: Option<String>,
    /// The time for which a trouble counts as a warning, because it often ends by itself.
    grace_period: Duration,
}

impl Finding {
    /// Creates a finding about `subject`, with the severity and the remedy of the table.
    pub fn new(id: FindingId, subject: impl ToString, cause: impl Into<String>) -> Self {
        Self {
            subject: Some(subject.to_string()),
            ..Self::about_this_node(id, cause)
        }
    }

    /// Creates a finding about this node as a whole.
    pub fn about_this_node(id: FindingId, cause: impl Into<String>) -> Self {
        let declaration = id.declaration();
        Self {
            id,
            subject: None,
            severity: declaration.severity,
            cause: cause.into(),
            remedy: declaration.remedy.to_owned(),
            command: None,
            symptoms: Vec::new(),
            failed_backends: Vec::new(),
            evidence: None,
            grace_period: Duration::ZERO,
        }
    }

    /// Creates a finding with the remedy of `diagnosis`, or else that of the table.
    pub fn from_diagnosis(
        id: FindingId,
        subject: impl ToString,
        diagnosis: CauseAndRemedy,
    ) -> Self {
        let finding = Self::new(id, subject, diagnosis.cause);
        match diagnosis.remedy.is_empty() {
            true => finding,
            false => finding.with_remedy(diagnosis.remedy),
        }
    }

    /// Creates a finding from an error that exists only as text.
    pub fn from_error(id: FindingId, subject: impl ToString, error: impl fmt::Display) -> Self {
        Self::from_diagnosis(
            id,
            subject,
            CauseAndRemedy::from_message(&format!("{error:#}")),
        )
    }

    /// Replaces the remedy with `purpose` and a command to paste into a shell. Each word stays one argument.
    pub fn with_command(mut self, purpose: &str, words: &[&str]) -> Self {
        let command = Vec::from_iter(words.iter().map(|word| quote_shell_word(word))).join(" ");
        self.remedy = format!("{purpose} with `{command}`");
        self.command = Some(command);
        self
    }

    /// Links the finding to the others that have one of these symptoms.
    pub fn with_symptoms(mut self, symptoms: impl IntoIterator<Item = Symptom>) -> Self {
        self.symptoms.extend(symptoms);
        self
    }

    /// Names the backends whose failure the finding reports, so that another component can add the cause.
    pub fn with_failed_backends(mut self, backends: impl IntoIterator<Item = SocketAddr>) -> Self {
        self.failed_backends.extend(backends);
        self
    }

    /// Returns the backends whose failure the finding reports.
    pub fn failed_backends(&self) -> &[SocketAddr] {
        &self.failed_backends
    }

    /// Replaces the table's remedy with one that names the objects at hand.
    pub fn with_remedy(mut self, remedy: impl Into<String>) -> Self {
        self.remedy = remedy.into();
        self
    }

    /// Adds counts that support the cause.
    pub fn with_evidence(mut self, evidence: String) -> Self {
        self.evidence = Some(evidence);
        self
    }

    /// Makes a trouble count as a warning until it has lasted for `period`.
    pub const fn with_grace_period(mut self, period: Duration) -> Self {
        self.grace_period = period;
        self
    }

    /// Turns a trouble into a warning unless clients depend on its subject on this node.
    pub const fn demote_unless(mut self, affects_clients: bool) -> Self {
        if !affects_clients {
            self.severity = Severity::Warning;
        }
        self
    }

    /// Lowers the severity to a hint.
    pub const fn into_hint(mut self) -> Self {
        self.severity = Severity::Hint;
        self
    }

    /// Returns whether the finding means that clients are not served.
    pub fn is_trouble(&self) -> bool {
        self.severity == Severity::Trouble
    }

    /// Returns the affected object, or `None` for this node as a whole.
    pub fn subject(&self) -> Option<&str> {
        self.subject.as_deref()
    }

    /// Returns the kind of the finding.
    pub const fn id(&self) -> FindingId {
        self.id
    }

    fn describe_cause(&self) -> String {
        match &self.evidence {
            Some(evidence) => format!("{} ({evidence})", self.cause),
            None => self.cause.clone(),
        }
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; {}", self.describe_cause(), self.remedy)
    }
}

/// A finding as the status and gossip carry it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportedFinding {
    /// The name of a [`FindingId`], possibly one of a later release.
    pub id: String,
    /// The affected object, such as a Service, an address or an interface.
    pub subject: String,
    /// The effect on clients.
    pub severity: Severity,
    /// The node that has found it.
    pub node: String,
    /// The time at which that node first found it, in the format of RFC 3339.
    pub since: String,
    /// The symptom and its reason.
    pub cause: String,
    /// The steps that end the finding.
    pub remedy: String,
    /// The shell command with which the remedy ends. No other part of a finding may be presented as a command.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub command: Option<String>,
    /// A number that findings with a common cause share. The first of them in the table names that cause.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause_group: Option<u32>,
}

impl fmt::Display for ReportedFinding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = CauseAndRemedy::new(&self.cause, &self.remedy).to_string();
        f.write_str(&escape_control_characters(&text))
    }
}
