//! The findings in the status, and the older lists `warnings` and `troubles` as views of them.

use std::collections::BTreeSet;

use lb_findings::{FindingId, ReportedFinding, Severity};
use serde::{Deserialize, Serialize};

/// The findings of a node and of its group.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct StatusFindings {
    /// The node's own findings, and those of other nodes that add to them. Troubles come first.
    pub(super) findings: Vec<ReportedFinding>,
    /// The texts of the node's own warnings, and of some troubles.
    pub warnings: Vec<String>,
    /// The node's own troubles.
    #[serde(default, rename = "troubles")]
    pub problems: Vec<Problem>,
}

/// A trouble of this node, in the form that version 0.2.0 has released.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    /// The category of the trouble.
    pub kind: ProblemKind,
    /// The affected service, VIP or BGP peer.
    #[serde(rename = "subject")]
    pub affected_object: String,
    /// The cause and the remedy.
    #[serde(rename = "text")]
    pub message: String,
}

/// The category of a [`Problem`]. Most stand for several findings.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ProblemKind {
    /// A service has no backend that accepts new flows.
    NoBackend,
    /// A Gateway, or one of its listeners, is not served.
    GatewayNotAccepted,
    /// Clients cannot reach a VIP.
    #[serde(rename = "unanswered")]
    VipUnanswered,
    /// A BGP session is down.
    #[serde(rename = "session-down")]
    BgpSessionDown,
    /// A Service exceeds a limit, or the maps have no room for it.
    OverLimit,
    /// Packets on an interface do not reach Naru's TC programs.
    HookLost,
    /// Clients' new connections or UDP flows are refused or not answered.
    ClientsFail,
    /// An interface has a carrier, but receives no packets.
    LinkSilent,
    /// A trouble for which version 0.2.0 has no category.
    #[serde(other)]
    Other,
}

/// Returns the category of a finding under `troubles`, and whether `warnings` lists it too.
const fn find_place_in_older_lists(id: FindingId) -> (ProblemKind, bool) {
    use FindingId::*;
    match id {
        NoBackend => (ProblemKind::NoBackend, false),
        GatewayNotAccepted => (ProblemKind::GatewayNotAccepted, false),
        OverLimit => (ProblemKind::OverLimit, false),
        MapsFull => (ProblemKind::OverLimit, true),
        HookLost => (ProblemKind::HookLost, true),
        LinkSilent => (ProblemKind::LinkSilent, false),
        BgpSessionDown => (ProblemKind::BgpSessionDown, true),
        NoOwner | AddressInUse | FamilyNotAdvertised | HostFirewallDrops | DroppedBehindHost
        | RepliesBypassNaru => (ProblemKind::VipUnanswered, true),
        NoAdvertiser | NodeAddressUnserved | AggregateDrawsClients | LeaseLost => {
            (ProblemKind::VipUnanswered, false)
        }
        BackendRefuses
        | BackendSilent
        | RepliesLost
        | RouterDropsHandshakes
        | DataUnacknowledged
        | StrictRpFilter
        | FloatingCheckFails
        | FloatingLinkDown => (ProblemKind::ClientsFail, false),
        // The status has fields of their own for these.
        NoConfiguration | ConfigRejected | InterfaceMissing | NodeLost => {
            (ProblemKind::Other, false)
        }
        // Set-ups that work can have these, and scripts may expect no warning from them.
        AddressOutsideSubnets
        | SourceUnreachable
        | SettingIneffective
        | ExternalIpUnannounced
        | BackendUnhealthy
        | AgentStopped
        | NoStandby
        | DuplicateNodeAddress
        | PinsPrivate
        | ConfigsDiffer => (ProblemKind::Other, false),
        _ => (ProblemKind::Other, true),
    }
}

impl StatusFindings {
    /// Combines a node's `own` findings with those that its peers gossip. A peer's finding is left out
    /// if it is already listed with the same severity, because all nodes find many of them.
    pub fn new<'a>(
        own: Vec<ReportedFinding>,
        of_peers: impl Iterator<Item = &'a ReportedFinding>,
    ) -> Self {
        let (mut warnings, mut problems) = (Vec::new(), Vec::new());
        for finding in &own {
            let id = FindingId::from_name(&finding.id);
            let (kind, is_in_warnings) =
                id.map_or((ProblemKind::Other, true), find_place_in_older_lists);
            if is_in_warnings && finding.severity != Severity::Hint {
                warnings.push(finding.to_string());
            }
            problems.extend((finding.severity == Severity::Trouble).then(|| Problem {
                kind,
                affected_object: finding.subject.clone(),
                message: finding.to_string(),
            }));
        }
        let identify = |finding: &ReportedFinding| {
            (
                finding.id.clone(),
                finding.subject.clone(),
                finding.severity,
            )
        };
        let mut listed: BTreeSet<_> = own.iter().map(identify).collect();
        let mut findings = own;
        findings.extend(
            of_peers
                .filter(|finding| listed.insert(identify(finding)))
                .cloned(),
        );
        findings.sort_by_key(|finding| finding.severity);
        Self {
            findings,
            warnings,
            problems,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn build_finding(id: FindingId, severity: Severity, node: &str) -> ReportedFinding {
        ReportedFinding {
            id: id.name().to_owned(),
            subject: "subject".to_owned(),
            severity,
            node: node.to_owned(),
            since: String::new(),
            cause: id.name().to_owned(),
            remedy: "remedy".to_owned(),
            command: None,
            cause_group: None,
        }
    }

    #[test]
    fn peers_add_only_news_and_the_older_lists_stay_those_of_one_node() {
        let own = vec![
            build_finding(FindingId::NoBackend, Severity::Trouble, "nuc01"),
            build_finding(FindingId::HostFirewallDrops, Severity::Warning, "nuc01"),
        ];
        let of_peers = [
            build_finding(FindingId::NoBackend, Severity::Trouble, "nuc02"),
            build_finding(FindingId::HostFirewallDrops, Severity::Trouble, "nuc02"),
            build_finding(FindingId::HostFirewallDrops, Severity::Trouble, "nuc03"),
        ];
        let status = StatusFindings::new(own.clone(), of_peers.iter());
        assert_eq!(
            status.findings,
            [own[0].clone(), of_peers[1].clone(), own[1].clone()]
        );
        assert_eq!(status.warnings, ["host-firewall-drops; remedy"]);
        let kinds = Vec::from_iter(status.problems.iter().map(|problem| problem.kind));
        assert_eq!(kinds, [ProblemKind::NoBackend]);
    }
}
