//! Groups findings by their cause, so that people read one line for each repair.
//!
//! If findings share a [`Symptom`], the one whose [`FindingId`] comes first counts as the cause of the others.
//! Findings with the same id are independent, unless they ask for the same repair of one backend.

use std::{
    collections::BTreeMap,
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    net::{IpAddr, SocketAddr},
};

use super::{Finding, FindingId, ReportedFinding, Severity};

/// An observation that several components can make independently.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Symptom {
    /// This backend does not serve its clients.
    BackendFails(SocketAddr),
    /// A service on this address has no backend.
    NoBackendAt(IpAddr),
    /// Gossip does not reach this node.
    NodeUnheard(String),
    /// The agent of this node is away.
    AgentAbsent(String),
    /// This error, which each of the findings quotes.
    Error(String),
}

/// A finding that no other one explains, with those that it explains.
#[derive(Clone, Debug)]
pub struct Cause {
    /// The finding whose remedy ends them all.
    pub finding: ReportedFinding,
    /// The findings that follow from it, the most severe first.
    pub effects: Vec<ReportedFinding>,
}

impl Cause {
    /// Returns the severity of the finding, or that of a worse effect.
    pub fn severity(&self) -> Severity {
        self.effects
            .first()
            .unwrap_or(&self.finding)
            .severity
            .min(self.finding.severity)
    }
}

/// Returns the [`ReportedFinding::cause_group`] of each finding. They must be in the order of the table.
pub(super) fn assign_cause_groups(findings: &[&Finding]) -> Vec<Option<u32>> {
    let mut first_by_symptom: BTreeMap<&Symptom, usize> = BTreeMap::new();
    let mut groups = vec![None; findings.len()];
    for (index, finding) in findings.iter().enumerate() {
        let causes = finding.symptoms.iter().filter_map(|symptom| {
            let first = *first_by_symptom.entry(symptom).or_insert(index);
            let is_same_repair = matches!(symptom, Symptom::BackendFails(_))
                && findings[first].remedy == finding.remedy;
            (findings[first].id < finding.id || first < index && is_same_repair).then_some(first)
        });
        if let Some(first) = causes.min() {
            // Nodes that find the same cause give it the same number.
            let hash = BuildHasherDefault::<DefaultHasher>::new().hash_one(&findings[first].cause);
            groups[index] = Some(*groups[first].get_or_insert(hash as u32));
        }
    }
    groups
}

/// Returns the causes of `findings`, the most severe first. If gossip has left a cause out, its first effect
/// stands for it.
pub fn group_by_cause<'a>(findings: impl IntoIterator<Item = &'a ReportedFinding>) -> Vec<Cause> {
    let mut findings = Vec::from_iter(findings.into_iter().cloned());
    findings.sort_by_cached_key(|finding| FindingId::from_name(&finding.id));
    let (mut causes, mut index_by_group): (Vec<Cause>, BTreeMap<u32, usize>) = Default::default();
    for finding in findings {
        let index = finding
            .cause_group
            .map(|group| *index_by_group.entry(group).or_insert(causes.len()));
        match index.and_then(|index| causes.get_mut(index)) {
            Some(cause) => cause.effects.push(finding),
            None => causes.push(Cause {
                finding,
                effects: Vec::new(),
            }),
        }
    }
    for cause in &mut causes {
        cause.effects.sort_by_key(|effect| effect.severity);
    }
    causes.sort_by_key(Cause::severity);
    causes
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use k8s_openapi::jiff::Timestamp;

    use super::*;
    use crate::FindingRegistry;

    #[test]
    fn a_cause_takes_its_chain_of_effects_and_their_severity_but_no_other_finding() {
        let error = || Symptom::Error("no such Service".into());
        let address = || Symptom::NoBackendAt([192, 0, 2, 1].into());
        let mut registry = FindingRegistry::new("nuc01".into());
        let findings = vec![
            Finding::new(FindingId::NoOwner, "address", "1").with_symptoms([address()]),
            Finding::new(FindingId::NoBackend, "listener", "2").with_symptoms([error(), address()]),
            Finding::new(FindingId::NoBackend, "neighbour", "3").with_symptoms([address()]),
            Finding::new(FindingId::SettingIneffective, "route", "4").with_symptoms([error()]),
        ];
        registry.replace_all(findings, (Instant::now(), Timestamp::UNIX_EPOCH));
        let summarize = |findings: &[ReportedFinding]| {
            let causes = group_by_cause(findings).into_iter();
            Vec::from_iter(causes.map(|cause| {
                format!(
                    "{} {} {}",
                    cause.severity().name(),
                    cause.finding.subject,
                    cause.effects.len()
                )
            }))
        };
        let all = registry.list_findings();
        assert_eq!(summarize(&all), ["trouble route 2", "trouble neighbour 0"]);
        assert_eq!(
            summarize(&all[..3]),
            ["trouble listener 1", "trouble neighbour 0"]
        );
    }
}
