//! Tests single steps of the state machine on `nuc1`, in a group with `nuc2`.

use std::{sync::Arc, time::Duration};

use lb_model::{AddressOwnerChange, DesiredState, ServiceName};

use super::*;
use crate::{
    election::VipGroup,
    member::{Member, MemberState},
};

const THIS_NODE: &str = "nuc1";
const PEER: &str = "nuc2";
const INTERFACE: u32 = 2;
const PEER_MAC: Mac = Mac([2, 0, 0, 0, 0, 2]);
const FOREIGN_MAC: Mac = Mac([2, 0, 0, 0, 1, 0]);
/// An address in the group of every VIP, which is not announced itself.
const IPV6_VIP: IpAddr = IpAddr::V6(std::net::Ipv6Addr::new(0x3fff, 0, 0, 0, 0, 0, 0, 1));

/// A state machine, and the inputs of its next step.
struct Fixture {
    ownership: Ownership,
    now: Instant,
    addresses: BTreeSet<IpAddr>,
    local_election_state: MemberElectionState,
    peer: MemberState,
    is_view_outdated: bool,
    is_being_installed: bool,
}

/// Returns addresses for which `node` comes first in the election.
fn list_addresses_of(node: &str) -> impl Iterator<Item = IpAddr> {
    let addresses = (1..=254).map(|number| IpAddr::from([192, 0, 2, number]));
    addresses.filter(move |ip| {
        let mut ranking = election::rank_nodes_by_hash(*ip, [THIS_NODE, PEER].map(String::from));
        ranking.next().is_some_and(|(first, _)| first == node)
    })
}

fn select_own_address() -> IpAddr {
    list_addresses_of(THIS_NODE).next().unwrap()
}

fn finish_probe(responder: Option<(IpAddr, Mac)>) -> Vec<NetworkEvent> {
    vec![NetworkEvent::ProbeFinished(ProbeReplies {
        responder_mac_by_address: responder.into_iter().collect(),
        ..ProbeReplies::default()
    })]
}

impl Fixture {
    fn new(addresses: impl IntoIterator<Item = IpAddr>) -> Self {
        let settings = Settings {
            node_name: THIS_NODE.to_owned(),
            is_announcing_enabled: true,
            detects_address_conflicts: true,
            counts_gains: true,
            no_preempt: false,
            ignore_exclude_from_lb_label: false,
        };
        let now = Instant::now();
        Self {
            ownership: Ownership::new(settings, InterfacesByVip::new(), [].into_iter(), now),
            now,
            addresses: addresses.into_iter().collect(),
            local_election_state: MemberElectionState::default(),
            peer: MemberState {
                interface_macs: [PEER_MAC].into(),
                ..MemberState::default()
            },
            is_view_outdated: false,
            is_being_installed: false,
        }
    }

    /// Creates a state machine that has probed for `ip`, and announces it.
    fn with_owned_address(ip: IpAddr) -> Self {
        let mut fixture = Self::new([ip]);
        fixture.step(Vec::new());
        fixture.step(finish_probe(None));
        assert!(fixture.announces(ip));
        fixture
    }

    fn announces(&self, ip: IpAddr) -> bool {
        self.ownership.announced_addresses().contains_key(&ip)
    }

    fn step(&mut self, events: Vec<NetworkEvent>) -> Actions {
        let states = [
            (THIS_NODE, MemberState::default()),
            (PEER, self.peer.clone()),
        ];
        let members = (1..).zip(states).map(|(number, (name, state))| {
            let member = Member {
                address: ([198, 51, 100, number], 7947).into(),
                generation: 1,
                state: Arc::new(state),
            };
            (name.to_owned(), member)
        });
        let service = ServiceName("default/web:80".to_owned());
        let groups = self.addresses.iter().map(|&ip| {
            let mut group = VipGroup::from_address(ip);
            group.addresses.insert(IPV6_VIP);
            group.service_names.insert(&service);
            (ip, group)
        });
        let announceable = AnnounceableAddress {
            interfaces: [INTERFACE].into(),
            ..AnnounceableAddress::default()
        };
        let announceable = self.addresses.iter().map(|&ip| (ip, announceable.clone()));
        let inputs = Inputs {
            view: &MembershipView {
                converged: true,
                members: members.collect(),
                ..MembershipView::default()
            },
            is_view_outdated: self.is_view_outdated,
            is_restarting: false,
            is_expected_node_missing: false,
            is_being_installed: self.is_being_installed,
            local_election_state: self.local_election_state.clone(),
            desired: Some(&DesiredState::default()),
            election_group_by_address: &groups.collect(),
            announceable_addresses: &announceable.collect(),
            vips_in_bpf_maps: &self.addresses,
            host: &Host {
                client_interfaces: [INTERFACE].into(),
                ..Host::default()
            },
        };
        self.ownership.step(&inputs, events, self.now)
    }
}

#[test]
fn a_new_service_runs_only_its_own_election() {
    let mut fixture = Fixture::new(list_addresses_of(PEER).take(50));
    fixture.peer.vip_election_state.announced_vips = fixture.addresses.clone();
    assert_eq!(fixture.step(Vec::new()).election_count, 50);
    assert_eq!(fixture.step(Vec::new()).election_count, 0);
    fixture.addresses.insert(select_own_address());
    assert_eq!(fixture.step(Vec::new()).election_count, 1);
    fixture.peer.vip_election_state.announced_vips.pop_first();
    assert_eq!(fixture.step(Vec::new()).election_count, 1);
}

#[test]
fn the_owner_answers_foreign_announcements_at_most_once_in_ten_seconds() {
    let ip = select_own_address();
    let mut fixture = Fixture::with_owned_address(ip);
    let is_defended_after = |seconds| {
        fixture.now += Duration::from_secs(seconds);
        let actions = fixture.step(vec![NetworkEvent::AddressUsed(ip, FOREIGN_MAC)]);
        // The foreign host does not answer the probe, so its next announcement is a new conflict.
        fixture.step(finish_probe(None));
        actions.addresses_to_announce_again.contains(&ip)
    };
    assert_eq!([5, 3, 30].map(is_defended_after), [true, false, true]);
}

#[test]
fn a_node_that_releases_an_address_is_its_previous_owner_although_the_claim_comes_later() {
    let ip = select_own_address();
    let mut fixture = Fixture::new([ip]);
    // MetalLB's speaker answers on the other node.
    let speaker_stops = NetworkEvent::HostStopped(ip, AddressOwnerChange::Released);
    for (events, is_view_outdated) in [
        (Vec::new(), false),
        (finish_probe(Some((ip, PEER_MAC))), false),
        (vec![speaker_stops], true),
    ] {
        fixture.is_view_outdated = is_view_outdated;
        fixture.step(events);
        assert!(!fixture.announces(ip));
    }
    fixture.is_view_outdated = false;
    fixture.step(Vec::new());
    let previous_owners = Vec::from_iter(fixture.ownership.list_previous_owners());
    assert_eq!(previous_owners, [(ip, &PEER.to_owned())]);
}

#[test]
fn a_starting_node_gets_the_flow_entries_before_it_can_take_an_address() {
    let ip = list_addresses_of(PEER).next().unwrap();
    let mut fixture = Fixture::new([ip]);
    fixture.peer.vip_election_state.starting = true;
    fixture.step(Vec::new());
    fixture.step(finish_probe(None));
    assert!(fixture.announces(ip));
    let (_, history) = fixture.ownership.list_owner_histories().next().unwrap();
    let mut recipients = history.list_flow_replication_targets(fixture.now);
    assert!(recipients.any(|name| name == PEER));
}

#[test]
fn an_ipv4_address_moves_only_if_its_owner_alone_lacks_ipv6_for_five_seconds() {
    let ip = select_own_address();
    let mut fixture = Fixture::with_owned_address(ip);
    let list_unservable = |lacks_ipv6: bool| BTreeSet::from_iter(lacks_ipv6.then_some(IPV6_VIP));
    for (owner_lacks_ipv6, peer_lacks_ipv6, seconds, is_kept) in [
        (true, false, 4, true),
        (true, true, 9, true),
        (true, false, 4, true),
        (false, false, 9, true),
        (true, false, 6, false),
    ] {
        fixture.local_election_state.unservable_vips = list_unservable(owner_lacks_ipv6);
        fixture.peer.vip_election_state.unservable_vips = list_unservable(peer_lacks_ipv6);
        fixture.step(Vec::new());
        assert!(fixture.announces(ip));
        fixture.now += Duration::from_secs(seconds);
        fixture.step(Vec::new());
        assert_eq!(fixture.announces(ip), is_kept, "after {seconds} s");
    }
}

#[test]
fn a_first_agent_leaves_its_address_to_a_speaker_that_is_silent_during_the_first_probe() {
    let ip = select_own_address();
    let actions = Fixture::new([ip]).step(Vec::new());
    assert!(actions.probe.is_some() && actions.allowance_by_address_of_busy_host.is_empty());
    for has_speaker in [true, false] {
        let mut fixture = Fixture::new([ip]);
        fixture.is_being_installed = true;
        let silence = NetworkEvent::ProbeFinished(ProbeReplies {
            undecided_addresses: [ip].into(),
            ..ProbeReplies::default()
        });
        for events in [Vec::new(), vec![silence]] {
            let actions = fixture.step(events);
            let allowances = &actions.allowance_by_address_of_busy_host;
            assert_eq!(*allowances, [(ip, Duration::from_secs(10))].into());
            assert!(actions.probe.is_some() && !fixture.announces(ip));
        }
        fixture.step(finish_probe(has_speaker.then_some((ip, FOREIGN_MAC))));
        assert_eq!(fixture.announces(ip), !has_speaker);
    }
}

#[test]
fn a_first_agent_waits_less_for_a_speaker_whose_node_has_an_agent() {
    let ip = select_own_address();
    let mut fixture = Fixture::new([ip]);
    fixture.is_being_installed = true;
    fixture.step(Vec::new());
    let actions = fixture.step(finish_probe(Some((ip, PEER_MAC))));
    let allowances = actions.allowance_by_address_of_busy_host;
    assert_eq!(allowances, [(ip, Duration::from_secs(3))].into());
}

#[test]
fn an_owner_counts_a_gain_of_another_node_once_that_node_has_released_the_address() {
    let ip = select_own_address();
    let mut fixture = Fixture::with_owned_address(ip);
    // Gossip shows the peer's first claim, but only the count of its second one.
    for (gain_count, is_held_by_peer, expected) in [
        (None, false, None),
        (Some(1), true, None),
        (Some(1), false, Some(1)),
        (Some(1), false, Some(1)),
        (Some(2), false, Some(2)),
    ] {
        fixture.peer.gain_count_by_address =
            gain_count.map(|count| (ip, count)).into_iter().collect();
        fixture.peer.vip_election_state.announced_vips =
            is_held_by_peer.then_some(ip).into_iter().collect();
        fixture.step(Vec::new());
        assert!(fixture.announces(ip));
        let outlasted = fixture
            .ownership
            .collect_gain_counts(|gains| gains.outlasted);
        assert_eq!(outlasted.get(&ip).copied(), expected, "{gain_count:?}");
    }
}
