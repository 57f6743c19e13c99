//! Concludes from the gossip of the other members what they can serve, and what they expect of this node.
//! Does no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use lb_findings::{FindingId, Severity};
pub(crate) use lb_group::{
    election::{MemberElectionState, VipGroup},
    member::MemberState,
};
use lb_model::ServiceName;
pub(crate) use lb_model::TrafficPolicy;

pub(crate) use super::members::GossipState;

/// The states of the live members other than this node, by name.
pub(crate) struct OtherMembers<'a>(BTreeMap<&'a String, &'a MemberState>);

impl<'a> FromIterator<(&'a String, &'a MemberState)> for OtherMembers<'a> {
    fn from_iter<I: IntoIterator<Item = (&'a String, &'a MemberState)>>(members: I) -> Self {
        Self(members.into_iter().collect())
    }
}

impl<'a> OtherMembers<'a> {
    pub(crate) fn from_gossip(gossip: &'a GossipState) -> Self {
        let members = gossip.other_members();
        members
            .map(|(name, member)| (name, &*member.state))
            .collect()
    }

    pub(crate) fn list_names_and_states(
        &self,
    ) -> impl Iterator<Item = (&'a String, &'a MemberState)> {
        self.0.iter().map(|(name, state)| (*name, *state))
    }

    pub(crate) fn list_states(&self) -> impl Iterator<Item = &'a MemberState> + Clone {
        self.0.values().copied()
    }

    pub(crate) fn list_election_states(
        &self,
    ) -> impl Iterator<Item = &'a MemberElectionState> + Clone {
        self.list_states().map(|state| &state.vip_election_state)
    }

    pub(crate) fn may_serve_vip(&self, ip: IpAddr) -> bool {
        self.list_election_states()
            .any(|state| !(state.starting || state.leaving || state.unservable_vips.contains(&ip)))
    }

    /// Returns whether a member draws the clients of `ip` by BGP, ARP or NDP, and reports no trouble that keeps them
    /// from `service`.
    pub(crate) fn has_member_serving(&self, service: &ServiceName, ip: IpAddr) -> bool {
        let address = ip.to_string();
        self.list_states().any(|member| {
            let state = &member.vip_election_state;
            let draws_clients = member.advertised_vips.contains(&ip)
                || state.announced_vips.contains(&ip) && !state.lingering_vips.contains(&ip);
            draws_clients
                && !member.findings.iter().any(|finding| {
                    finding.severity == Severity::Trouble
                        && (finding.id == FindingId::BgpSessionDown.name()
                            || [&service.0, &address].contains(&&finding.subject))
                })
        })
    }

    /// Returns the members that advertise their routes. One that still starts will soon do so, but too late if
    /// this node `withdraws_now`.
    pub(crate) fn list_advertisers(&self, withdraws_now: bool) -> impl Iterator<Item = &'a String> {
        self.0.iter().filter_map(move |(name, member)| {
            let state = &member.vip_election_state;
            (!(state.starting && withdraws_now || state.leaving || state.in_maintenance))
                .then_some(*name)
        })
    }

    /// Returns the VIPs for which another member may wrongly elect this node because their
    /// configurations differ. Considers the VIPs that the member still needs and has reported as not
    /// announced by the election's winner, and those in the member's files that this node has owned.
    /// Such a VIP is returned in two cases: this node's
    /// configuration lacks it, or this node's configuration forbids announcing it here while that
    /// member has no configuration.
    pub(crate) fn find_vips_wrongly_expected_of_this_node<'b>(
        &self,
        owned: impl Iterator<Item = &'b IpAddr>,
        declined: &'b BTreeSet<IpAddr>,
        groups: &BTreeMap<IpAddr, VipGroup<'_>>,
        is_excluded_by_configuration: impl Fn(IpAddr) -> bool,
    ) -> BTreeSet<IpAddr> {
        let abandoned = Vec::from_iter(owned.chain(declined).filter(|ip| !groups.contains_key(ip)));
        let mut expected = BTreeSet::new();
        for member in self.0.values() {
            let state = &member.vip_election_state;
            let frontends = member
                .service_digests
                .iter()
                .flat_map(|digests| digests.keys());
            let still_configured = abandoned
                .iter()
                .copied()
                .filter(|ip| frontends.clone().any(|frontend| frontend.addr.ip() == **ip));
            let needed = declined
                .intersection(&state.announced_vips)
                .chain(&member.vips_unannounced_by_elected_node);
            expected.extend(
                needed
                    .copied()
                    .chain(still_configured.copied())
                    .filter(|ip| {
                        groups.get(ip).is_none_or(|group| {
                            state.in_rejoin_hold_down
                                && !group.announce_scope.is_empty()
                                && is_excluded_by_configuration(*ip)
                        })
                    }),
            );
        }
        expected
    }

    /// Returns pairs of a VIP that this node owns and a peer that has no backend for it. A peer has
    /// none if the traffic policy is `Local` and no endpoint runs there, or if its self-tests of the
    /// VIP fail.
    pub(crate) fn find_peers_without_backend<'b>(
        &self,
        known_peers: impl Iterator<Item = &'b String>,
        owned: impl Iterator<Item = &'b IpAddr>,
        groups: &BTreeMap<IpAddr, VipGroup<'_>>,
    ) -> Vec<(IpAddr, String)> {
        let (known_peers, mut pairs) = (Vec::from_iter(known_peers), Vec::new());
        for (&vip, group) in owned.filter_map(|vip| groups.get_key_value(vip)) {
            let is_local = group.external_traffic_policy == TrafficPolicy::Local;
            let reports_fault = |state: &MemberElectionState| {
                // In these states, a node declines addresses whose flows it still serves.
                let declines =
                    state.starting || state.leaving || state.in_maintenance || group.is_floating();
                !declines && state.unservable_vips.contains(&vip)
            };
            let peers = known_peers.iter().copied().filter(|name| {
                is_local && !group.has_serving_endpoint_on(name)
                    || self
                        .0
                        .get(*name)
                        .is_some_and(|member| reports_fault(&member.vip_election_state))
            });
            pairs.extend(peers.map(|name| (vip, name.clone())));
        }
        pairs
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    const VIP: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 11));
    static PEER: String = String::new();

    fn with_member(state: &MemberState) -> OtherMembers<'_> {
        OtherMembers([(&PEER, state)].into())
    }

    #[test]
    fn a_vip_that_this_node_lacks_is_declined_for_as_long_as_a_member_needs_it() {
        let is_declined = |member: &MemberState, was_declined: bool, is_configured: bool| {
            let declined = BTreeSet::from_iter(was_declined.then_some(VIP));
            let groups =
                BTreeMap::from_iter(is_configured.then(|| (VIP, VipGroup::from_address(VIP))));
            with_member(member)
                .find_vips_wrongly_expected_of_this_node([].iter(), &declined, &groups, |_| true)
                .contains(&VIP)
        };
        let mut member = MemberState::default();
        assert!(!is_declined(&member, true, false));
        member.vips_unannounced_by_elected_node.insert(VIP);
        assert!(is_declined(&member, false, false) && !is_declined(&member, false, true));
        member.vips_unannounced_by_elected_node.clear();
        member.vip_election_state.announced_vips.insert(VIP);
        assert!(is_declined(&member, true, false) && !is_declined(&member, false, false));
        // A member without a configuration does not know that this node is excluded.
        member.vip_election_state.in_rejoin_hold_down = true;
        assert!(is_declined(&member, true, true));
    }

    #[test]
    fn a_member_that_declines_a_vip_lacks_its_backends_unless_it_is_in_maintenance() {
        let groups = [(VIP, VipGroup::from_address(VIP))].into();
        let judge = |member: &MemberState| {
            let members = with_member(member);
            (
                members.may_serve_vip(VIP),
                members
                    .find_peers_without_backend([&PEER].into_iter(), [VIP].iter(), &groups)
                    .len(),
            )
        };
        let mut member = MemberState::default();
        assert_eq!(judge(&member), (true, 0));
        member.vip_election_state.unservable_vips.insert(VIP);
        assert_eq!(judge(&member), (false, 1));
        member.vip_election_state.in_maintenance = true;
        assert_eq!(judge(&member), (false, 0));
    }

    #[test]
    fn a_member_serves_an_address_that_it_advertises_or_owns_unless_it_has_a_trouble_with_it() {
        let service = ServiceName("-/web:80".to_owned());
        let serves = |member: &MemberState| with_member(member).has_member_serving(&service, VIP);
        let mut member = MemberState::default();
        assert!(!serves(&member));
        member.vip_election_state.announced_vips.insert(VIP);
        assert!(serves(&member));
        member.vip_election_state.lingering_vips.insert(VIP);
        assert!(!serves(&member));
        member.advertised_vips.insert(VIP);
        assert!(serves(&member));
        for (id, subject, is_served) in [
            (FindingId::NoBackend, "-/web:80", false),
            (FindingId::NoBackend, "-/mail:25", true),
            (FindingId::BackendUnhealthy, "-/web:80", true),
            (FindingId::FamilyNotAdvertised, "10.0.0.11", false),
            (FindingId::BgpSessionDown, "router", false),
        ] {
            let mut registry = lb_findings::FindingRegistry::new(PEER.clone());
            let now = (
                std::time::Instant::now(),
                k8s_openapi::jiff::Timestamp::UNIX_EPOCH,
            );
            registry.replace_all(vec![lb_findings::Finding::new(id, subject, "")], now);
            member.findings = registry.list_findings_to_gossip();
            assert_eq!(serves(&member), is_served, "{id:?} {subject}");
        }
    }

    #[test]
    fn a_starting_member_cannot_replace_a_route_that_is_withdrawn_now() {
        let count = |member: &MemberState| {
            [false, true]
                .map(|withdraws_now| with_member(member).list_advertisers(withdraws_now).count())
        };
        let mut member = MemberState::default();
        assert_eq!(count(&member), [1, 1]);
        member.vip_election_state.starting = true;
        assert_eq!(count(&member), [1, 0]);
        member.vip_election_state.in_maintenance = true;
        assert_eq!(count(&member), [0, 0]);
    }
}
