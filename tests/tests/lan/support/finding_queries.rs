//! Queries of the findings in an agent's status, by their ids.

use naru_lab::{Agent, retry_until_ok};
use serde_json::Value;

use super::scene::{WAIT_TIMEOUT, cli_json, json_rows, string_field};

/// Returns the first finding with this id, which may be that of another node.
pub fn find_finding(agent: &Agent, id: &str) -> Option<Value> {
    let status = cli_json(agent, "status");
    let mut findings = json_rows(&status["findings"]).iter();
    findings.find(|finding| finding["id"] == id).cloned()
}

/// Waits until the status has a finding with this id and severity, and returns it.
#[track_caller]
pub fn wait_for_finding(agent: &Agent, id: &str, severity: &str) -> Value {
    wait_for_match(agent, &format!("{id} is a {severity}"), |finding, _| {
        finding["id"] == id && finding["severity"] == severity
    })
}

/// Waits until the agent itself, and not only a peer, has a finding with this id and severity about
/// `subject`. Returns it.
#[track_caller]
pub fn wait_for_own_finding(
    agent: &Agent,
    id: &str,
    severity: &str,
    subject: impl ToString,
) -> Value {
    let subject = subject.to_string();
    let description = format!("{id} is a {severity} for {subject}");
    wait_for_match(agent, &description, |finding, status| {
        finding["id"] == id
            && finding["severity"] == severity
            && finding["subject"] == subject
            && finding["node"] == status["node"]
    })
}

/// Waits until the status has no finding with this id, from any node.
#[track_caller]
pub fn wait_until_cleared(agent: &Agent, id: &str) {
    let waited = retry_until_ok(WAIT_TIMEOUT, || find_finding(agent, id).map_or(Ok(()), Err));
    if let Err(finding) = waited {
        panic!("timed out waiting until {id} is cleared: {finding:#}");
    }
}

/// Returns the first text between backticks in the remedy.
pub fn extract_quoted_remedy(finding: &Value) -> &str {
    let mut parts = string_field(finding, "remedy").split('`');
    parts.nth(1).unwrap_or_else(|| panic!("{finding}"))
}

/// Returns the words of the remedy from after `verb` up to the end of that clause.
pub fn extract_remedy(finding: &Value, verb: &str) -> Vec<String> {
    extract_clause(string_field(finding, "remedy"), verb)
}

/// Returns the words of `text` from after the last `verb` up to the end of that clause.
pub fn extract_clause(text: &str, verb: &str) -> Vec<String> {
    let parts = text.rsplit_once(verb);
    let (_, rest) = parts.unwrap_or_else(|| panic!("no `{verb}` in: {text}"));
    let clause = rest.split([',', ';', '(', '`']).next().unwrap();
    clause.split_whitespace().map(str::to_owned).collect()
}

/// Waits for a finding that `matches`, which also gets the whole status.
#[track_caller]
fn wait_for_match(
    agent: &Agent,
    description: &str,
    matches: impl Fn(&Value, &Value) -> bool,
) -> Value {
    // A finding may have to wait 30 s for the next probe of its backend.
    let waited = retry_until_ok(2 * WAIT_TIMEOUT, || {
        let status = cli_json(agent, "status");
        let mut findings = json_rows(&status["findings"]).iter();
        let found = findings.find(|finding| matches(finding, &status));
        found.cloned().ok_or_else(|| status["findings"].clone())
    });
    match waited {
        Ok(finding) => finding,
        Err(findings) => panic!("timed out waiting until {description}: {findings:#}"),
    }
}
