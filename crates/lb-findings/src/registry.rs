//! Keeps the current findings of this node with their start times, and logs their changes.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Instant,
};

use k8s_openapi::jiff::Timestamp;
use lb_model::label_service;

use super::{Finding, FindingId, ReportedFinding, Severity, causes::assign_cause_groups};

/// Maximum number of findings that a node gossips.
const MAX_GOSSIPED: usize = 32;
/// Maximum number of gossiped findings with one id, so that a common one crowds out no other.
const MAX_GOSSIPED_PER_ID: usize = 8;
/// Maximum length of a gossiped subject, cause or remedy in bytes. Each may quote the configuration.
const MAX_GOSSIPED_TEXT_LEN: usize = 600;

/// The id and the subject, which make a finding the same one over time.
type Identity = (FindingId, Option<String>);

/// The current findings of this node.
#[derive(Debug)]
pub struct FindingRegistry {
    node_name: String,
    entries: BTreeMap<Identity, Entry>,
}

#[derive(Debug)]
struct Entry {
    /// The start on the monotonic clock, for grace periods.
    raised_at: Instant,
    /// The start on the wall clock, for people.
    since: Timestamp,
    /// A subject can have several causes, as a service does with several failing backends.
    findings: Vec<Finding>,
}

impl FindingRegistry {
    /// Creates an empty registry for the node `node_name`.
    pub const fn new(node_name: String) -> Self {
        Self {
            node_name,
            entries: BTreeMap::new(),
        }
    }

    /// Replaces all findings, and logs those that are new, changed or gone. Returns whether there was
    /// any. A change of the evidence alone does not count.
    pub fn replace_all(
        &mut self,
        findings: Vec<Finding>,
        (now, wall_time): (Instant, Timestamp),
    ) -> bool {
        let previous = std::mem::take(&mut self.entries);
        let known = previous.values().flat_map(|entry| &entry.findings);
        let mut unconfirmed: BTreeSet<Finding> = known.map(strip_evidence).collect();
        let mut has_changed = false;
        for mut finding in BTreeSet::from_iter(findings) {
            let identity = (finding.id, finding.subject.clone());
            let (raised_at, since) = previous
                .get(&identity)
                .map_or((now, wall_time), |entry| (entry.raised_at, entry.since));
            if now < raised_at + finding.grace_period {
                finding.severity = Severity::Warning;
            }
            if !unconfirmed.remove(&strip_evidence(&finding)) {
                has_changed = true;
                match finding.severity {
                    Severity::Trouble => tracing::error!("{finding} [{}]", finding.id.name()),
                    Severity::Warning => tracing::warn!("{finding} [{}]", finding.id.name()),
                    Severity::Hint => tracing::info!("{finding} [{}]", finding.id.name()),
                }
            }
            let entry = self.entries.entry(identity).or_insert(Entry {
                raised_at,
                since,
                findings: Vec::new(),
            });
            entry.findings.push(finding);
        }
        for identity @ (id, subject) in previous.keys() {
            if !self.entries.contains_key(identity) {
                let subject = subject.as_ref().unwrap_or(&self.node_name);
                tracing::info!("resolved for {} [{}]", label_service(subject), id.name());
            }
        }
        has_changed || !unconfirmed.is_empty()
    }

    /// Makes the next call of [`Self::replace_all`] log every finding. Their start times stay.
    pub fn forget_logged_findings(&mut self) {
        for entry in self.entries.values_mut() {
            entry.findings.clear();
        }
    }

    /// Returns the time since which a finding with the same id and subject is known.
    pub fn find_start(&self, finding: &Finding) -> Option<Instant> {
        let entry = self.entries.get(&(finding.id, finding.subject.clone()))?;
        Some(entry.raised_at)
    }

    /// Returns the findings, troubles first, and then in the order of the table.
    pub fn list_findings(&self) -> Vec<ReportedFinding> {
        self.report_each(Finding::describe_cause)
    }

    /// Returns the findings without their evidence, so that they stay equal while nothing but a count
    /// changes.
    pub fn list_stable_findings(&self) -> Vec<ReportedFinding> {
        self.report_each(|finding| finding.cause.clone())
    }

    /// Returns the most important findings, in a bounded size.
    pub fn list_findings_to_gossip(&self) -> Vec<ReportedFinding> {
        let mut count_by_id: BTreeMap<String, usize> = BTreeMap::new();
        let mut findings = self.list_stable_findings();
        findings.retain(|finding| {
            let count = count_by_id.entry(finding.id.clone()).or_default();
            *count += 1;
            *count <= MAX_GOSSIPED_PER_ID
        });
        findings.truncate(MAX_GOSSIPED);
        for finding in &mut findings {
            finding
                .command
                .take_if(|_| finding.remedy.len() > MAX_GOSSIPED_TEXT_LEN);
            for text in [
                &mut finding.subject,
                &mut finding.cause,
                &mut finding.remedy,
            ] {
                text.truncate(text.floor_char_boundary(MAX_GOSSIPED_TEXT_LEN));
            }
        }
        findings
    }

    fn report_each(&self, describe_cause: impl Fn(&Finding) -> String) -> Vec<ReportedFinding> {
        let findings = Vec::from_iter(self.entries.values().flat_map(|entry| &entry.findings));
        let mut cause_groups = assign_cause_groups(&findings).into_iter();
        let mut reported = Vec::new();
        for ((id, subject), entry) in &self.entries {
            reported.extend(entry.findings.iter().map(|finding| ReportedFinding {
                id: id.name().to_owned(),
                subject: subject.as_ref().unwrap_or(&self.node_name).clone(),
                severity: finding.severity,
                node: self.node_name.clone(),
                since: format!("{:.0}", entry.since),
                cause: describe_cause(finding),
                remedy: finding.remedy.clone(),
                command: finding.command.clone(),
                cause_group: cause_groups.next().flatten(),
            }));
        }
        reported.sort_by_key(|finding| finding.severity);
        reported
    }
}

fn strip_evidence(finding: &Finding) -> Finding {
    Finding {
        evidence: None,
        symptoms: Vec::new(),
        ..finding.clone()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Returns a function that gives both clocks' times, a number of seconds after the Unix epoch.
    fn start_clocks() -> impl Fn(u64) -> (Instant, Timestamp) {
        let start = Instant::now();
        move |seconds| {
            let elapsed = Duration::from_secs(seconds);
            (start + elapsed, Timestamp::UNIX_EPOCH + elapsed)
        }
    }

    #[test]
    fn each_id_names_one_kind() {
        for &id in FindingId::ALL {
            assert_eq!(FindingId::from_name(id.name()), Some(id));
        }
    }

    #[test]
    fn a_finding_keeps_its_start_time_until_it_is_resolved() {
        let (mut registry, at) = (FindingRegistry::new("nuc01".into()), start_clocks());
        let mut report = |causes: &[&str], seconds| {
            let raise = |cause: &&str| Finding::new(FindingId::NoBackend, "web", *cause);
            registry.replace_all(causes.iter().map(raise).collect(), at(seconds));
            let findings = registry.list_findings().into_iter();
            findings.map(|finding| finding.since).collect::<Vec<_>>()
        };
        assert_eq!(report(&["drained"], 1), ["1970-01-01T00:00:01Z"]);
        assert_eq!(report(&["unhealthy"], 2), ["1970-01-01T00:00:01Z"]);
        assert!(report(&[], 3).is_empty());
        assert_eq!(report(&["drained"], 4), ["1970-01-01T00:00:04Z"]);
    }

    #[test]
    fn new_evidence_is_shown_but_is_no_change() {
        let (mut registry, at) = (FindingRegistry::new("nuc01".into()), start_clocks());
        let flood = |count: u32| {
            let finding = Finding::about_this_node(FindingId::SynFlood, "SYNs are dropped");
            vec![finding.with_evidence(format!("{count} so far"))]
        };
        assert!(registry.replace_all(flood(1), at(0)));
        let gossiped = registry.list_findings_to_gossip();
        assert!(!registry.replace_all(flood(2), at(1)));
        assert_eq!(registry.list_findings_to_gossip(), gossiped);
        let shown = registry.list_findings().remove(0);
        assert_eq!(shown.cause, "SYNs are dropped (2 so far)");
        assert_eq!(shown.subject, "nuc01");
        assert!(registry.replace_all(Vec::new(), at(2)));
    }

    #[test]
    fn a_trouble_is_a_warning_during_its_grace_period() {
        let (mut registry, at) = (FindingRegistry::new("nuc01".into()), start_clocks());
        let failure =
            Finding::from_error(FindingId::ReconcileFailed, "maps", "no memory; add some");
        let failure = failure.with_grace_period(Duration::from_secs(10));
        let severities = [0, 9, 10].map(|seconds| {
            let has_changed = registry.replace_all(vec![failure.clone()], at(seconds));
            (registry.list_findings()[0].severity, has_changed)
        });
        let (warning, trouble) = (Severity::Warning, Severity::Trouble);
        assert_eq!(
            severities,
            [(warning, true), (warning, false), (trouble, true)]
        );
        assert_eq!(registry.list_findings()[0].remedy, "add some");
    }

    #[test]
    fn gossip_is_bounded_and_a_common_finding_crowds_out_no_rare_one() {
        let mut registry = FindingRegistry::new("nuc01".into());
        let common = (0..1000).map(|n| Finding::new(FindingId::NoBackend, n, "가".repeat(999)));
        let rare = Finding::new(FindingId::BackendSilent, "dns", "no reply");
        registry.replace_all(common.chain([rare]).collect(), start_clocks()(0));
        let gossiped = registry.list_findings_to_gossip();
        assert_eq!(gossiped.len(), MAX_GOSSIPED_PER_ID + 1);
        assert_eq!(gossiped[0].cause.len(), MAX_GOSSIPED_TEXT_LEN);
        assert_eq!(gossiped[MAX_GOSSIPED_PER_ID].id, "backend-silent");
    }
}
