//! Reports this node's announcements, and the group's findings, to Kubernetes.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use lb_model::{LoadBalancerName, ServiceName};
use lb_source::cluster::KubeSource;

use crate::{
    agent::{local_node::LocalNode, vip::Vips},
    findings::{FindingId, FindingRegistry, ReportedFinding, Severity},
    k8s::status::{AddressMoveEvent, NodeStatusReport, StatusWriter, WarningEvents},
    ownership::AddressMove,
};

/// Writes this node's status objects and Events.
pub(super) struct KubernetesReporter {
    writer: StatusWriter,
    warning_events: WarningEvents,
}

impl KubernetesReporter {
    pub(super) fn start(cluster: KubeSource, node_name: String) -> Self {
        Self {
            writer: StatusWriter::start(cluster, node_name),
            warning_events: WarningEvents::new(),
        }
    }

    /// Publishes an Event for each of this node's gains and losses of addresses.
    pub(super) fn publish_address_moves(&self, moves: &[AddressMove], node: &LocalNode) {
        let assignment = node.addresses.assigner().latest_assignment.as_ref();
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
                        node.options.node_name
                    ),
                });
            }
        }
    }

    /// Derives the Warning Events from the findings of the whole group. Only one node writes them. During
    /// an upgrade, older agents also write their own.
    pub(super) fn derive_events(&mut self, own: &FindingRegistry, node: &LocalNode) {
        let assignment = node.addresses.assigner().latest_assignment.as_ref();
        let gossip = node.peers.gossip();
        let is_writer = gossip.is_this_node_ranked_first_by(|state| !state.shares_findings);
        self.warning_events = match assignment.filter(|_| is_writer) {
            Some(assignment) => {
                let own = own.list_stable_findings();
                let findings = own.iter().chain(gossip.list_findings_of_peers());
                select_warning_events(findings.collect(), &assignment.addresses)
            }
            None => WarningEvents::new(),
        };
    }

    /// Reports which Services this node announces by L2 or BGP, the state of its BGP sessions, and what it
    /// has learned about addresses.
    pub(super) fn publish_status(&self, node: &LocalNode, vips: &Vips) {
        let Some(assignment) = &node.addresses.assigner().latest_assignment else {
            return;
        };
        let claims = vips.ownership().announced_addresses();
        let attached = node.host.links().client_facing_interfaces();
        let announced = assignment.addresses.iter().filter_map(|(name, addresses)| {
            let claimed: Vec<_> = addresses.iter().filter_map(|ip| claims.get(ip)).collect();
            let interfaces: BTreeSet<u32> = claimed.iter().copied().flatten().copied().collect();
            let names = interfaces
                .iter()
                .filter_map(|index| node.host.links().by_index.get(index));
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
        let unusable = node.addresses.list_locally_unusable(vips.ownership());
        self.writer.set_status(NodeStatusReport {
            l2_announcements: announced,
            bgp_announcements: routed.collect(),
            bgp_sessions: sessions.collect(),
            warning_events: self.warning_events.clone(),
            unusable_addresses: unusable
                .filter(|(ip, _)| desired.pools.values().any(|pool| pool.contains(*ip)))
                .collect(),
            prefixes_and_dhcp_leases: reports_dynamic_addresses(node)
                .then(|| desired.dynamic_addresses.clone()),
        });
    }
}

/// Returns whether this node reports the group's IPv6 prefixes and DHCP leases. A member that gossips
/// prefixes is preferred, because older Naru versions learn none.
fn reports_dynamic_addresses(node: &LocalNode) -> bool {
    node.peers
        .gossip()
        .is_this_node_ranked_first_by(|state| state.interface_ipv6_prefixes.is_empty())
}

/// Returns the reason of the Event for a finding, if it has one. The controller reports missing
/// addresses, and Kubernetes itself shows missing endpoints.
fn find_event_reason(finding: &ReportedFinding) -> Option<&'static str> {
    use FindingId::*;
    match FindingId::from_name(&finding.id)? {
        // These explain why an address is not announced, even while no client misses it.
        NoOwner | AddressInUse | AddressHeldByNode => Some("announceFailed"),
        RepliesBypassNaru => Some("selfTestFailed"),
        _ if finding.severity != Severity::Trouble => None,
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
        _ => None,
    }
}

/// Returns one Event for each Service and reason, from the most severe finding. `addresses` has the
/// addresses of each Service.
fn select_warning_events(
    mut findings: Vec<&ReportedFinding>,
    addresses: &BTreeMap<LoadBalancerName, BTreeSet<IpAddr>>,
) -> WarningEvents {
    findings.sort_by_key(|finding| finding.severity);
    let (mut events, mut notes_by_address) = (WarningEvents::new(), BTreeMap::<_, Vec<_>>::new());
    for finding in findings {
        let Some(reason) = find_event_reason(finding) else {
            continue;
        };
        let note = format!("on node {:?}, {finding}", finding.node);
        match finding.subject.parse::<IpAddr>() {
            Ok(ip) => notes_by_address.entry(ip).or_default().push((reason, note)),
            Err(_) => {
                let port = ServiceName(finding.subject.clone());
                let name = LoadBalancerName(port.service_or_gateway_name().to_owned());
                events.entry((name, reason)).or_insert(note);
            }
        }
    }
    for (name, addresses) in addresses.iter().filter(|_| !notes_by_address.is_empty()) {
        for (reason, note) in addresses
            .iter()
            .filter_map(|ip| notes_by_address.get(ip))
            .flatten()
        {
            events
                .entry((name.clone(), reason))
                .or_insert_with(|| note.clone());
        }
    }
    events
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_service_gets_one_event_for_a_reason_from_the_node_where_it_is_a_trouble() {
        let report = |id: FindingId, subject: &str, severity, node: &str| ReportedFinding {
            id: id.name().to_owned(),
            subject: subject.to_owned(),
            severity,
            node: node.to_owned(),
            since: String::new(),
            cause: "cause".to_owned(),
            remedy: "remedy".to_owned(),
        };
        let findings = [
            report(
                FindingId::HostFirewallDrops,
                "192.0.2.2",
                Severity::Warning,
                "standby",
            ),
            report(
                FindingId::HostFirewallDrops,
                "192.0.2.1",
                Severity::Trouble,
                "owner",
            ),
            report(
                FindingId::BackendRefuses,
                "shop/db:5432",
                Severity::Trouble,
                "owner",
            ),
            report(
                FindingId::NoBackend,
                "shop/web:80",
                Severity::Trouble,
                "owner",
            ),
        ];
        let name = |name: &str| LoadBalancerName(name.to_owned());
        let addresses = [("shop/web", 1), ("shop/dns", 1), ("shop/db", 2)];
        let addresses =
            addresses.map(|(service, last)| (name(service), [[192, 0, 2, last].into()].into()));
        let events = select_warning_events(findings.iter().collect(), &addresses.into());
        let expected = [
            ("shop/db", "clientsFail"),
            ("shop/dns", "selfTestFailed"),
            ("shop/web", "selfTestFailed"),
        ];
        let note = r#"on node "owner", cause; remedy"#;
        let expected = expected.map(|(service, reason)| ((name(service), reason), note.to_owned()));
        assert_eq!(events, expected.into());
    }
}
