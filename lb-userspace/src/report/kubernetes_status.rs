//! Reports this node's announcements, and the group's findings, to Kubernetes.

use std::{
    cell::LazyCell,
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use itertools::Itertools;
use k8s_openapi::jiff::Timestamp;
use lb_findings::{FindingId, FindingRegistry, ReportedFinding, Severity, group_by_cause};
use lb_group::ownership::AddressMove;
use lb_kube::status::{
    AddressMoveEvent, NodeStatusReport, ServiceProblem, ServiceProblems, StatusWriter,
};
use lb_model::{LoadBalancerName, ServiceName};
use lb_source::cluster::KubeSource;

use crate::{
    addresses::ServiceAddresses, host::links::HostInterfaces, options::Options,
    peers::members::GossipState, vips::Vips,
};

/// The age from which a finding is reported for a Service, unless its Event has a reason of its own. A new
/// Service waits for its address and its pods.
const SETTLING_TIME: Duration = Duration::from_secs(15);
/// The reason of the Events for all other findings.
const GENERAL_EVENT_REASON: &str = "problemFound";

/// Writes this node's status objects and Events.
pub(super) struct KubernetesReporter {
    writer: StatusWriter,
    /// The problems of the Services. `None` if another node reports them.
    problems: Option<ServiceProblems>,
}

impl KubernetesReporter {
    pub(super) fn start(cluster: KubeSource, node_name: String) -> Self {
        Self {
            writer: StatusWriter::start(cluster, node_name),
            problems: None,
        }
    }

    /// Publishes an Event for each of this node's gains and losses of addresses.
    pub(super) fn publish_address_moves(
        &self,
        moves: &[AddressMove],
        options: &Options,
        addresses: &ServiceAddresses,
    ) {
        let assignment = addresses.assigner().latest_assignment.as_ref();
        let Some(assignment) = assignment.filter(|_| !moves.is_empty()) else {
            return;
        };
        let moves: BTreeMap<IpAddr, &AddressMove> = moves
            .iter()
            .map(|change| (change.address, change))
            .collect();
        for (name, addresses) in &assignment.addresses {
            for change in addresses.iter().filter_map(|ip| moves.get(ip)) {
                let AddressMove {
                    address, reason, ..
                } = change;
                let verb = if change.is_gained_by_this_node {
                    "gained"
                } else {
                    "lost"
                };
                self.writer.publish_address_move_event(AddressMoveEvent {
                    name: name.clone(),
                    is_gained_by_this_node: change.is_gained_by_this_node,
                    note: format!(
                        "node {:?} has {verb} {address}: {reason}",
                        options.node_name
                    ),
                });
            }
        }
    }

    /// Derives the problems of the Services from the findings of the whole group. Only one node reports
    /// them.
    pub(super) fn derive_problems(
        &mut self,
        own: &FindingRegistry,
        gossip: &GossipState,
        addresses: &ServiceAddresses,
        vips: &Vips,
    ) {
        let assignment = addresses.assigner().latest_assignment.as_ref();
        let is_writer = gossip.is_this_node_ranked_first_by(|_| ());
        self.problems = assignment.filter(|_| is_writer).map(|assignment| {
            let own = own.list_stable_findings();
            let findings = own.iter().chain(gossip.list_findings_of_peers());
            let requests = &assignment.desired_state_with_addresses.address_requests;
            let subjects = Subjects {
                is_load_balancer: &|name| requests.contains_key(name),
                addresses: &assignment.addresses,
                bgp_peers_by_address: &vips.bgp().advertised_vips,
            };
            select_service_problems(findings.collect(), &subjects, Timestamp::now())
        });
    }

    /// Reports which Services this node announces by L2 or BGP, the state of its BGP sessions, and what it
    /// has learned about addresses.
    pub(super) fn publish_status(
        &self,
        links: &HostInterfaces,
        gossip: &GossipState,
        addresses: &ServiceAddresses,
        vips: &Vips,
    ) {
        let Some(assignment) = &addresses.assigner().latest_assignment else {
            return;
        };
        let claims = vips.ownership().announced_addresses();
        let attached = links.client_facing_interfaces();
        let announced = assignment.addresses.iter().filter_map(|(name, addresses)| {
            let claimed: Vec<_> = addresses.iter().filter_map(|ip| claims.get(ip)).collect();
            let interfaces: BTreeSet<u32> = claimed.iter().copied().flatten().copied().collect();
            let names = interfaces
                .iter()
                .filter_map(|index| links.by_index.get(index));
            let names = names.map(|link| link.name.clone());
            let interface_names = if interfaces == attached {
                BTreeSet::new()
            } else {
                names.collect()
            };
            (!claimed.is_empty()).then(|| (name.clone(), interface_names))
        });
        let announced = announced.collect();
        let routed = assignment.addresses.iter().filter_map(|(name, addresses)| {
            let bgp_peers = addresses
                .iter()
                .filter_map(|ip| vips.bgp().advertised_vips.get(ip));
            let bgp_peers: BTreeSet<String> = bgp_peers.flatten().cloned().collect();
            (!bgp_peers.is_empty()).then(|| (name.clone(), bgp_peers))
        });
        let sessions = vips.bgp().session_statuses().into_iter();
        // Skip sessions in their first connection attempt, whose outcome is not known yet.
        let with_outcome =
            sessions.filter(|session| session.established || session.last_error.is_some());
        let sessions =
            with_outcome.map(|session| (session.name, (session.peer_address, session.last_error)));
        let desired = &assignment.desired_state_with_addresses;
        let unusable = addresses.list_locally_unusable(vips.ownership());
        self.writer.set_status(NodeStatusReport {
            l2_announcements: announced,
            bgp_announcements: routed.collect(),
            bgp_sessions: sessions.collect(),
            service_problems: self.problems.clone(),
            unusable_addresses: unusable
                .filter(|(ip, _)| desired.pools.values().any(|pool| pool.contains(*ip)))
                .collect(),
            prefixes_and_dhcp_leases: reports_dynamic_addresses(gossip)
                .then(|| desired.dynamic_addresses.clone()),
        });
    }
}

/// Returns whether this node reports the group's IPv6 prefixes and DHCP leases. A member that gossips
/// prefixes is preferred, because older Naru versions learn none.
fn reports_dynamic_addresses(gossip: &GossipState) -> bool {
    gossip.is_this_node_ranked_first_by(|state| state.interface_ipv6_prefixes.is_empty())
}

/// Returns the reason of the Event for a finding, unless the finding is not for the user of a Service.
fn find_event_reason(id: FindingId, finding: &ReportedFinding) -> Option<&'static str> {
    use FindingId::*;
    match id {
        // These explain why an address is not announced, even while no client misses it.
        NoOwner | AddressInUse | AddressHeldByNode => Some("announceFailed"),
        RepliesBypassNaru => Some("selfTestFailed"),
        // A trouble that is demoted affects no client.
        _ if finding.severity != id.declaration().severity
            || finding.severity == Severity::Hint =>
        {
            None
        }
        OverLimit => Some("OverLimit"),
        NodeAddressUnserved | NoAdvertiser | FamilyNotAdvertised | AggregateDrawsClients => {
            Some("announceFailed")
        }
        HostFirewallDrops | DroppedBehindHost => Some("selfTestFailed"),
        BackendRefuses
        | BackendSilent
        | RepliesLost
        | RouterDropsHandshakes
        | DataUnacknowledged => Some("clientsFail"),
        _ => Some(GENERAL_EVENT_REASON),
    }
}

/// The relations by which the subject of a finding leads to Services and Gateways.
struct Subjects<'a> {
    is_load_balancer: &'a dyn Fn(&LoadBalancerName) -> bool,
    addresses: &'a BTreeMap<LoadBalancerName, BTreeSet<IpAddr>>,
    bgp_peers_by_address: &'a BTreeMap<IpAddr, BTreeSet<String>>,
}

/// Returns the problems of each Service, one for each reason of an Event. The most severe comes first,
/// and a cause before its effects.
fn select_service_problems(
    findings: Vec<&ReportedFinding>,
    subjects: &Subjects<'_>,
    now: Timestamp,
) -> ServiceProblems {
    let causes = group_by_cause(findings.iter().copied()).into_iter();
    let cause_by_group = BTreeMap::from_iter(
        causes.filter_map(|cause| Some((cause.finding.cause_group?, cause.finding))),
    );
    let describe = |finding: &ReportedFinding| match finding
        .cause_group
        .and_then(|group| cause_by_group.get(&group))
    {
        Some(cause) if cause.remedy != finding.remedy => {
            format!("{}. The cause: {cause}", finding.cause)
        }
        _ => finding.to_string(),
    };
    let known = findings
        .into_iter()
        .filter_map(|finding| Some((FindingId::from_name(&finding.id)?, finding)));
    let mut known: Vec<_> = known.collect();
    known.sort_by_key(|(id, finding)| (finding.severity, *id, &finding.node));
    let names_by_address = LazyCell::new(|| {
        let pairs = subjects.addresses.iter();
        pairs
            .flat_map(|(name, ips)| ips.iter().map(move |ip| (*ip, name)))
            .into_group_map()
    });
    let list_names_at = |ip: &IpAddr| {
        names_by_address
            .get(ip)
            .into_iter()
            .flatten()
            .copied()
            .cloned()
    };
    let mut problems = ServiceProblems::new();
    for (id, finding) in known {
        let Some(event_reason) = find_event_reason(id, finding) else {
            continue;
        };
        let is_general = event_reason == GENERAL_EVENT_REASON;
        if is_general
            && finding
                .since
                .parse()
                .is_ok_and(|since: Timestamp| now - SETTLING_TIME < since)
        {
            continue;
        }
        let names: Vec<LoadBalancerName> = if let Ok(ip) = finding.subject.parse() {
            list_names_at(&ip).collect()
        } else if id == FindingId::BgpSessionDown {
            let advertised = subjects.bgp_peers_by_address.iter();
            let to_peer = advertised.filter(|(_, peers)| peers.contains(&finding.subject));
            to_peer.flat_map(|(ip, _)| list_names_at(ip)).collect()
        } else {
            let port = ServiceName(finding.subject.clone());
            let name = LoadBalancerName(port.service_or_gateway_name().to_owned());
            Vec::from_iter((!is_general || (subjects.is_load_balancer)(&name)).then_some(name))
        };
        for name in names {
            let listed = problems.entry(name).or_default();
            if listed
                .iter()
                .all(|other| other.event_reason != event_reason)
            {
                listed.push(ServiceProblem {
                    finding_id: id.name(),
                    event_reason,
                    message: format!("on node {:?}, {}", finding.node, describe(finding)),
                });
            }
        }
    }
    problems
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns each Service, finding id and reason of an Event, `age_secs` after the findings began.
    fn list_problems(findings: &[(FindingId, &str, Severity)], age_secs: i64) -> Vec<String> {
        let findings = findings
            .iter()
            .map(|&(id, subject, severity)| ReportedFinding {
                id: id.name().to_owned(),
                subject: subject.to_owned(),
                severity,
                node: "nuc01".to_owned(),
                since: Timestamp::UNIX_EPOCH.to_string(),
                cause: "cause".to_owned(),
                remedy: "remedy".to_owned(),
                command: None,
                cause_group: None,
            });
        let findings: Vec<_> = findings.collect();
        let addresses = [("shop/web", 1), ("shop/dns", 1), ("shop/db", 2)].map(|(name, last)| {
            (
                LoadBalancerName(name.to_owned()),
                [[192, 0, 2, last].into()].into(),
            )
        });
        let subjects = Subjects {
            is_load_balancer: &|name| name.0.starts_with("shop/"),
            addresses: &addresses.into(),
            bgp_peers_by_address: &[([192, 0, 2, 2].into(), ["router".to_owned()].into())].into(),
        };
        let now = Timestamp::from_second(age_secs).unwrap();
        let mut lines = Vec::new();
        for (name, problems) in select_service_problems(findings.iter().collect(), &subjects, now) {
            for problem in problems {
                assert_eq!(problem.message, r#"on node "nuc01", cause; remedy"#);
                lines.push(format!(
                    "{name} {} {}",
                    problem.finding_id, problem.event_reason
                ));
            }
        }
        lines
    }

    #[test]
    fn a_finding_concerns_the_services_of_its_port_address_or_router_unless_it_is_demoted() {
        let findings = [
            (FindingId::HostFirewallDrops, "192.0.2.2", Severity::Warning),
            (FindingId::HostFirewallDrops, "192.0.2.1", Severity::Trouble),
            (FindingId::BackendRefuses, "shop/db:5432", Severity::Trouble),
            (FindingId::BgpSessionDown, "router", Severity::Trouble),
            (FindingId::NodeLost, "nuc02", Severity::Warning),
        ];
        let expected = [
            "shop/db bgp-session-down problemFound",
            "shop/db backend-refuses clientsFail",
            "shop/dns host-firewall-drops selfTestFailed",
            "shop/web host-firewall-drops selfTestFailed",
        ];
        assert_eq!(list_problems(&findings, 60), expected);
    }

    #[test]
    fn only_a_load_balancer_that_stays_without_backends_has_a_problem() {
        let findings = ["shop/web:80", "internal/web:80"]
            .map(|port| (FindingId::NoBackend, port, Severity::Trouble));
        assert!(list_problems(&findings, 5).is_empty());
        assert_eq!(
            list_problems(&findings, 60),
            ["shop/web no-backend problemFound"]
        );
    }
}
