//! Concludes from the addresses of the other nodes whose connections a failure or a move concerns. Does no I/O.

use std::net::IpAddr;

use ipnet::IpNet;
use lb_group::member::MembershipView;

/// Returns the addresses of `peer` that no other member has: those that are `listed` for it, and those that it
/// last gossiped, in case the source no longer lists it.
pub(super) fn select_own_addresses_of_peer(
    peer: &str,
    listed: impl Iterator<Item = IpAddr>,
    view: &MembershipView,
) -> Vec<IpAddr> {
    let last_state = view.absent_member_states.get(peer).into_iter();
    let gossiped = last_state.flat_map(|state| state.host_addresses.iter().copied());
    let is_shared = |ip: &IpAddr| {
        view.members
            .iter()
            .any(|(name, member)| name != peer && member.state.host_addresses.contains(ip))
    };
    listed.chain(gossiped).filter(|ip| !is_shared(ip)).collect()
}

/// Returns whether the previous owner of `floating` can still reach the clients on that address's link. It
/// cannot if neither it nor this host has an address there that does not float.
pub(super) fn has_fixed_address_on_link(
    floating: IpNet,
    own_addresses_on_link: impl Iterator<Item = IpAddr>,
    addresses_of_previous_owner: impl Iterator<Item = IpAddr>,
    is_floating: impl Fn(&IpAddr) -> bool,
) -> bool {
    let in_subnet = addresses_of_previous_owner.filter(|address| floating.contains(address));
    own_addresses_on_link
        .chain(in_subnet)
        .any(|address| address.is_ipv4() == floating.addr().is_ipv4() && !is_floating(&address))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use lb_group::member::{Member, MemberState};

    use super::*;

    fn parse_addresses(text: &str) -> impl Iterator<Item = IpAddr> {
        text.split_whitespace().map(|ip| ip.parse().unwrap())
    }

    #[test]
    fn a_dead_peer_is_known_by_its_last_gossip_but_not_by_an_address_that_a_member_shares() {
        let with_addresses = |addresses| {
            Arc::new(MemberState {
                host_addresses: parse_addresses(addresses).collect(),
                ..MemberState::default()
            })
        };
        let live = Member {
            address: "10.0.0.1:7946".parse().unwrap(),
            generation: 1,
            state: with_addresses("10.0.0.1 172.17.0.1"),
        };
        let view = MembershipView {
            members: [("a".to_owned(), live)].into(),
            absent_member_states: [("b".to_owned(), with_addresses("10.5.0.2 172.17.0.1"))].into(),
            ..MembershipView::default()
        };
        assert_eq!(
            select_own_addresses_of_peer("b", parse_addresses("10.0.0.2"), &view),
            Vec::from_iter(parse_addresses("10.0.0.2 10.5.0.2"))
        );
    }

    #[test]
    fn a_previous_owner_reaches_clients_only_by_a_fixed_address_of_their_link_and_family() {
        let floating: IpNet = "203.0.113.7/29".parse().unwrap();
        let judge = |own, of_previous_owner| {
            has_fixed_address_on_link(
                floating,
                parse_addresses(own),
                parse_addresses(of_previous_owner),
                |ip| *ip == floating.addr(),
            )
        };
        assert!(!judge("203.0.113.7 fd00::1", "203.0.113.7 10.0.0.2"));
        assert!(judge("10.0.0.1", ""));
        assert!(judge("", "203.0.113.2"));
    }
}
