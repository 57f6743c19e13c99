//! The election rules that keep a group of floating addresses on one host. A group is one entry of
//! `floating_addresses` in the configuration file.
//!
//! The rules evaluate each gossip member by the groups that this member has published, not by the local
//! configuration file. All nodes thus elect the same owner, even while their configuration files
//! differ.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use super::{IneligibleReason, MemberElectionState, VipGroup, VipOwnerCandidate, tie_break_hash};

/// Adjusts the rank and eligibility of `candidate` so that floating addresses that `member` has
/// configured together get the same owner. Does nothing in the election of a service's VIP.
pub(super) fn apply_floating_group_rules(
    candidate: &mut VipOwnerCandidate,
    group: &VipGroup<'_>,
    member: &MemberElectionState,
    members: &BTreeMap<String, MemberElectionState>,
) {
    let Some(ip) = group.floating_ip else {
        return;
    };
    candidate.on_link_vip_count = 0;
    let Some(&first_ip_of_group) = member.floating_group_by_address.get(&ip) else {
        // A member that lacks the floating address publishes the self-tests of the services on it.
        candidate.fails_vip_self_test = false;
        return;
    };
    let entries = member.floating_group_by_address.iter();
    let entry: BTreeSet<IpAddr> = entries
        .filter_map(|(&sibling, &first)| (first == first_ip_of_group).then_some(sibling))
        .collect();
    let others = members.iter().filter(|(name, _)| **name != candidate.node);
    let mut others = others.map(|(_, other)| other);
    // An address that no host can have, as after a typing error, is no reason to move the others.
    let unservable = entry.intersection(&member.unservable_vips);
    let unservable = unservable.filter(|ip| {
        others
            .clone()
            .any(|other| can_own_floating_address(other, **ip))
    });
    candidate.unservable_vip_count = unservable.count();
    let would_split_entry = !member.announced_vips.contains(&ip)
        && others.any(|other| {
            !other.announced_vips.is_disjoint(&entry) && !can_own_floating_address(other, ip)
        });
    if would_split_entry {
        candidate
            .ineligible_reason
            .get_or_insert(IneligibleReason::EntryOwnedElsewhere);
    }
    candidate.tie_break_hash = tie_break_hash(&candidate.node, first_ip_of_group);
    candidate.is_announcing = !member.announced_vips.is_disjoint(&entry);
    candidate.fails_vip_self_test = member.vips_failing_self_test.contains(&ip);
}

fn can_own_floating_address(member: &MemberElectionState, ip: IpAddr) -> bool {
    member.priority_by_floating_address.contains_key(&ip) && !member.unservable_vips.contains(&ip)
}

#[cfg(test)]
mod tests {
    use lb_model::{DesiredState, FloatingAddressConfig, FloatingAddressGroup};

    use super::*;
    use crate::election::{ElectionContext, elect_vip_owner, vip_groups};

    fn list_ips(letters: &str) -> impl Iterator<Item = IpAddr> {
        letters
            .bytes()
            .map(|letter| IpAddr::from([10, 0, 0, letter]))
    }

    /// Builds a member with one entry. Each letter stands for an address.
    fn build_member(entry: &str, priority: u32, announced: &str) -> MemberElectionState {
        let first = list_ips(entry).next().unwrap();
        MemberElectionState {
            priority_by_floating_address: list_ips(entry).map(|ip| (ip, priority)).collect(),
            floating_group_by_address: list_ips(entry).map(|ip| (ip, first)).collect(),
            announced_vips: list_ips(announced).collect(),
            ..MemberElectionState::default()
        }
    }

    /// Returns the winner for each address of `letters`, and checks that both files lead to it.
    fn elect_owners(letters: &str, members: [MemberElectionState; 2]) -> String {
        let names = ["1", "2"].map(String::from);
        let members: BTreeMap<_, _> = names.into_iter().zip(members).collect();
        let context = ElectionContext {
            members: &members,
            nodes: &BTreeMap::new(),
            no_preempt: false,
            ignore_exclude_from_lb_label: false,
        };
        let elect_with_file_of = |member: &MemberElectionState, ip: IpAddr| {
            let first = member.floating_group_by_address.get(&ip)?;
            let ips = member
                .floating_group_by_address
                .keys()
                .filter(|ip| *ip != first);
            let addresses = [first]
                .into_iter()
                .chain(ips)
                .map(|&ip| FloatingAddressConfig {
                    address: ip.into(),
                    interface: None,
                });
            let desired = DesiredState {
                floating_address_groups: vec![FloatingAddressGroup {
                    addresses: addresses.collect(),
                    ..FloatingAddressGroup::default()
                }],
                ..DesiredState::default()
            };
            let winner = elect_vip_owner(&vip_groups(&desired)[&ip], &context).winner;
            Some(winner.unwrap_or_else(|_| "-".to_owned()))
        };
        let winners = list_ips(letters).map(|ip| {
            let views = members
                .values()
                .filter_map(|member| elect_with_file_of(member, ip));
            let mut winners: BTreeSet<String> = views.collect();
            assert_eq!(winners.len(), 1, "{ip}: {members:#?}");
            winners.pop_first().unwrap()
        });
        winners.collect()
    }

    #[test]
    fn a_new_first_address_in_one_file_moves_nothing() {
        for new in 'b'..='z' {
            let (edited, both) = (format!("{new}a"), format!("a{new}"));
            let elect = |first: (&str, &str), second: (&str, &str)| {
                let members = [first, second].map(|(entry, held)| build_member(entry, 0, held));
                elect_owners(&both, members)
            };
            assert_eq!(elect((&edited, "a"), ("a", "")), "11");
            assert_eq!(elect((&edited, ""), ("a", "a")), "2-");
            assert_eq!(elect((&edited, ""), (&edited, "a")), "22");
            assert!(["11", "22"].contains(&elect((&edited, ""), (&both, "")).as_str()));
        }
    }

    #[test]
    fn an_address_that_the_owner_cannot_have_moves_its_entry_only_to_a_host_that_can() {
        let without_b = |mut member: MemberElectionState| {
            member.unservable_vips.extend(list_ips("b"));
            member
        };
        let (owner, standby) = (
            without_b(build_member("ab", 2, "a")),
            build_member("ab", 1, ""),
        );
        assert_eq!(
            elect_owners("ab", [owner.clone(), without_b(standby.clone())]),
            "1-"
        );
        assert_eq!(
            elect_owners("ab", [owner.clone(), build_member("a", 1, "")]),
            "1-"
        );
        assert_eq!(elect_owners("a", [owner, standby.clone()]), "2");
        assert_eq!(
            elect_owners("ab", [without_b(build_member("ab", 2, "")), standby]),
            "22"
        );
    }

    #[test]
    fn an_owner_whose_checks_fail_yields_only_to_a_host_whose_checks_pass() {
        let failing = |mut member: MemberElectionState| {
            member.vips_failing_self_test.extend(list_ips("a"));
            member
        };
        let owner = failing(build_member("a", 1, "a"));
        assert_eq!(
            elect_owners("a", [owner.clone(), failing(build_member("a", 2, ""))]),
            "1"
        );
        assert_eq!(elect_owners("a", [owner, build_member("a", 0, "")]), "2");
    }
}
