use std::{
    net::{SocketAddr, UdpSocket},
    path::Path,
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, Instant},
};

use lb_group::election::MemberElectionState;

use super::*;

const SECRET: &[u8] = b"a key for the tests of gossip";

/// A gossip member on the loopback interface, with its own state directory.
struct TestNode {
    membership: Membership,
    renewals: Arc<AtomicU64>,
    address: SocketAddr,
    state_dir: tempfile::TempDir,
}

impl TestNode {
    fn new(name: &str, key: &[u8], seeds: &[SocketAddr]) -> Self {
        Self::start_at(
            name,
            key,
            seeds,
            free_address(),
            tempfile::tempdir().unwrap(),
        )
    }

    fn start_at(
        name: &str,
        key: &[u8],
        seeds: &[SocketAddr],
        address: SocketAddr,
        state_dir: tempfile::TempDir,
    ) -> Self {
        let renewals = Arc::<AtomicU64>::default();
        let options = Options {
            keys: keys_of(key, None),
            ..member_options(name, address, state_dir.path())
        };
        let count = Arc::clone(&renewals);
        let renew = move || {
            count.fetch_add(1, Ordering::Relaxed);
        };
        let membership = Membership::start_thread(options, renew).unwrap();
        membership.update_setting(
            |settings| &mut settings.seeds,
            seeds.iter().copied().collect(),
        );
        Self {
            membership,
            renewals,
            address,
            state_dir,
        }
    }

    fn member_names(&self) -> Vec<String> {
        self.membership.current_view().members.into_keys().collect()
    }

    fn publish_election_state(&self, change: impl FnOnce(&mut MemberElectionState)) {
        let mut state = MemberState::default();
        change(&mut state.vip_election_state);
        self.membership.publish_state(state);
    }

    fn wait_until(
        &self,
        description: &str,
        condition: impl Fn(&MembershipView) -> bool,
    ) -> Duration {
        let start = Instant::now();
        while !condition(&self.membership.current_view()) {
            let view = self.membership.current_view();
            assert!(
                start.elapsed() < Duration::from_secs(10),
                "{description}: {view:?}"
            );
            thread::sleep(Duration::from_millis(5));
        }
        start.elapsed()
    }

    fn wait_for_members(&self, names: &[&str]) -> Duration {
        self.wait_until(&format!("members are {names:?}"), |view| {
            view.members.keys().eq(names)
        })
    }
}

fn keys_of(primary: &[u8], second: Option<&[u8]>) -> GossipKeys {
    GossipKeys {
        primary: GossipKey::new(primary),
        verification_only_key: second.map(GossipKey::new),
    }
}

fn member_options(name: &str, address: SocketAddr, state_dir: &Path) -> Options {
    Options {
        version: "0.0.0".to_owned(),
        node_name: name.to_owned(),
        gossip_address: address,
        keys: keys_of(SECRET, None),
        heartbeat_interval: Duration::from_millis(50),
        max_members: MAX_MEMBERS,
        rejoin_hold_down: Duration::ZERO,
        state_dir: state_dir.to_path_buf(),
    }
}

/// Returns a loopback address with a UDP port that was free a moment ago.
fn free_address() -> SocketAddr {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.local_addr().unwrap()
}

#[test]
fn members_discover_each_other_exchange_state_and_detect_failures() {
    let a = TestNode::new("a", SECRET, &[]);
    let b = TestNode::new("b", SECRET, &[a.address]);
    let c = TestNode::new("c", SECRET, &[a.address]);
    for node in [&a, &b, &c] {
        node.wait_for_members(&["a", "b", "c"]);
    }
    a.publish_election_state(|state| {
        state.announced_vips = ["192.168.56.11".parse().unwrap()].into();
    });
    let has_claim = |view: &MembershipView| {
        view.members["a"]
            .state
            .vip_election_state
            .announced_vips
            .len()
            == 1
    };
    b.wait_until("a's claim", has_claim);
    c.wait_until("a's claim", has_claim);

    // To its peers, dropping a node looks like a crash, because it announces no shutdown.
    drop(c);
    a.wait_for_members(&["a", "b"]);
    a.wait_until("c is lost", |view| view.failed_members.contains("c"));

    b.publish_election_state(|state| state.leaving = true);
    a.wait_until("b leaves", |view| {
        view.members["b"].state.vip_election_state.leaving
    });
    drop(b);
    a.wait_for_members(&["a"]);
    assert_eq!(
        a.membership.current_view().failed_members,
        ["c".to_owned()].into()
    );
}

#[test]
fn restarted_member_rejoins_with_fresh_state_and_is_not_reported_as_failed() {
    let a = TestNode::new("a", SECRET, &[]);
    let b = TestNode::new("b", SECRET, &[a.address]);
    a.wait_for_members(&["a", "b"]);
    b.publish_election_state(|state| state.leaving = true);
    a.wait_until("b leaves", |view| {
        view.members["b"].state.vip_election_state.leaving
    });
    let TestNode {
        membership,
        address,
        state_dir,
        ..
    } = b;
    membership.stop_gossip().unwrap();
    let b = TestNode::start_at("b", SECRET, &[a.address], address, state_dir);
    a.wait_until("b is back", |view| {
        let b = view.members.get("b");
        b.is_some_and(|member| !member.state.vip_election_state.leaving)
    });
    assert_eq!(a.membership.current_view().failed_members.len(), 0);
    b.wait_for_members(&["a", "b"]);
}

#[test]
fn datagrams_with_a_wrong_key_are_counted_and_ignored() {
    let a = TestNode::new("a", SECRET, &[]);
    let forger = TestNode::new("z", b"another key, of equal length!!", &[a.address]);
    forger.wait_for_members(&["z"]);
    // Also send garbage datagrams of various lengths.
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    for length in (0..1500).step_by(100) {
        socket.send_to(&vec![0xa5; length], a.address).unwrap();
    }
    thread::sleep(Duration::from_millis(1500));
    assert_eq!(a.member_names(), ["a"]);
    assert!(a.membership.gossip_counters().rejected_datagrams() > 15);
    assert_eq!(a.membership.gossip_counters().received_messages(), 0);
}

#[test]
fn permission_to_answer_arp_is_renewed_only_while_the_agent_acknowledges_membership_changes() {
    let a = TestNode::new("a", SECRET, &[]);
    let renewals = || a.renewals.load(Ordering::Relaxed);
    // The lease is not renewed before the agent has acknowledged a converged view.
    a.wait_until("converged", |view| view.converged);
    thread::sleep(Duration::from_millis(300));
    assert_eq!(renewals(), 0);
    let assert_renewed_after_ack = || {
        a.membership
            .acknowledge_view(a.membership.current_view().sequence);
        let before = renewals();
        a.wait_until("the lease is renewed repeatedly", |_| {
            renewals() >= before + 4
        });
    };
    assert_renewed_after_ack();

    let old_view = a.membership.current_view().sequence;
    let b = TestNode::new("b", SECRET, &[a.address]);
    b.membership.publish_state(MemberState::default());
    a.wait_until("b is ready", |view| {
        let b = view.members.get("b");
        b.is_some_and(|member| !member.state.vip_election_state.starting)
    });
    // An agent that has not acknowledged the new view counts first as busy, and after 10 s as hung.
    thread::sleep(Duration::from_secs(3));
    let before = renewals();
    a.wait_until("the lease is still renewed", |_| renewals() > before);
    a.membership.acknowledge_view(old_view);
    thread::sleep(Duration::from_millis(7200));
    let before = renewals();
    thread::sleep(Duration::from_millis(300));
    assert_eq!(renewals(), before);
    assert_renewed_after_ack();
    drop(b);
}

#[test]
fn gossip_is_not_converged_while_the_agent_waits_for_peers_to_reappear() {
    let a = TestNode::new("a", SECRET, &[]);
    a.membership.publish_state(MemberState::default());
    a.wait_until("converged", |view| view.is_isolated());
    a.membership.request_peer_rediscovery();
    assert!(!a.membership.current_view().converged);
    // Peers see a listening node as starting.
    let b = TestNode::new("b", SECRET, &[a.address]);
    let took = a.wait_until("converged again", |view| view.converged);
    assert!(took >= Duration::from_millis(400), "{took:?}");
    b.wait_for_members(&["a", "b"]);
    a.membership.request_peer_rediscovery();
    let starting = |view: &MembershipView| view.members["a"].state.vip_election_state.starting;
    b.wait_until("a listens", starting);
    b.wait_until("a has listened", |view| {
        a.membership
            .acknowledge_view(a.membership.current_view().sequence);
        !starting(view)
    });
}

#[test]
fn formerly_isolated_member_is_seen_as_starting_until_its_agent_acknowledges_the_new_peers() {
    let a = TestNode::new("a", SECRET, &[]);
    let b = TestNode::new("b", SECRET, &[]);
    a.membership.publish_state(MemberState::default());
    a.wait_until("converged", |view| view.is_isolated());
    b.wait_until("converged", |view| view.is_isolated());
    let starting =
        |view: &MembershipView| Some(view.members.get("a")?.state.vip_election_state.starting);
    // Only b has a seed, so b learns of a first.
    b.membership
        .update_setting(|settings| &mut settings.seeds, [a.address].into());
    b.wait_until("a is a member", |view| starting(view).is_some());
    assert_eq!(starting(&b.membership.current_view()), Some(true));
    a.wait_for_members(&["a", "b"]);
    // Until its agent acknowledges the view, a may still start a listening period.
    thread::sleep(Duration::from_millis(150));
    assert_eq!(starting(&b.membership.current_view()), Some(true));
    a.membership
        .acknowledge_view(a.membership.current_view().sequence);
    b.wait_until("a is ready", |view| starting(view) == Some(false));
}

#[test]
fn new_member_is_seen_as_starting_until_its_agent_publishes_its_claims() {
    let a = TestNode::new("a", SECRET, &[]);
    let b = TestNode::new("b", SECRET, &[a.address]);
    a.wait_for_members(&["a", "b"]);
    b.wait_for_members(&["a", "b"]);
    // A busy agent is late with its first state. Its floating addresses must not look free meanwhile.
    thread::sleep(Duration::from_secs(1));
    let read_state = |view: &MembershipView| view.members["b"].state.vip_election_state.clone();
    assert!(read_state(&a.membership.current_view()).starting);
    b.publish_election_state(|state| {
        state.announced_vips = ["192.168.56.14".parse().unwrap()].into();
    });
    a.wait_until("b is ready", |view| !read_state(view).starting);
    let claims = read_state(&a.membership.current_view()).announced_vips;
    assert_eq!(claims.len(), 1);
}

#[test]
fn the_key_can_be_changed_in_three_steps_without_losing_a_member() {
    const NEW_SECRET: &[u8] = b"the key that replaces the first";
    let a = TestNode::new("a", SECRET, &[]);
    let b = TestNode::new("b", SECRET, &[a.address]);
    for node in [&a, &b] {
        node.wait_for_members(&["a", "b"]);
    }
    for keys in [
        keys_of(SECRET, Some(NEW_SECRET)),
        keys_of(NEW_SECRET, Some(SECRET)),
        keys_of(NEW_SECRET, None),
    ] {
        for node in [&a, &b] {
            node.membership
                .update_setting(|settings| &mut settings.keys, keys.clone());
            let before = node.membership.gossip_counters().received_messages();
            node.wait_until("datagrams arrive", |_| {
                node.membership.gossip_counters().received_messages() > before + 3
            });
        }
    }
    for node in [&a, &b] {
        assert_eq!(node.member_names(), ["a", "b"]);
        assert_eq!(node.membership.gossip_counters().rejected_datagrams(), 0);
    }
}

#[test]
fn a_member_that_moves_to_another_address_stays_one_member() {
    let a = TestNode::new("a", SECRET, &[]);
    let b = TestNode::new("b", SECRET, &[a.address]);
    a.wait_for_members(&["a", "b"]);
    let address = free_address();
    b.membership
        .update_setting(|settings| &mut settings.gossip_address, address);
    for node in [&a, &b] {
        node.wait_until("b is at its new address", |view| {
            let b = view.members.get("b");
            view.members.len() == 2
                && view.failed_members.is_empty()
                && b.is_some_and(|b| b.address == address)
        });
    }
}

#[test]
fn a_full_group_refuses_a_new_member_with_a_clear_error() {
    let dir = tempfile::tempdir().unwrap();
    let address = free_address();
    let options = Options {
        max_members: 2,
        ..member_options("a", address, dir.path())
    };
    let a = Membership::start_thread(options, || {}).unwrap();
    let b = TestNode::new("b", SECRET, &[address]);
    b.wait_for_members(&["a", "b"]);
    let c = TestNode::new("c", SECRET, &[address]);
    c.wait_until("c gives up", |_| !c.membership.is_running());
    let error = c.membership.stop_gossip().unwrap_err().to_string();
    assert!(error.contains("has reached the limit"), "{error}");
    assert!(a.current_view().members.keys().eq(["a", "b"]));
}

#[tokio::test]
async fn agents_exchange_messages_by_node_name() {
    let mut a = TestNode::new("a", SECRET, &[]);
    let mut b = TestNode::new("b", SECRET, &[a.address]);
    for node in [&a, &b] {
        node.wait_for_members(&["a", "b"]);
    }
    let (sender, _) = a.membership.take_peer_message_channel().unwrap();
    let (_, mut receiver) = b.membership.take_peer_message_channel().unwrap();
    let message_naming = |peer: &str| PeerMessage {
        peer: peer.to_owned(),
        payload: vec![7; MAX_PEER_PAYLOAD_LEN],
    };
    sender.send(message_naming("b")).await.unwrap();
    assert_eq!(receiver.recv().await, Some(message_naming("a")));
}

#[test]
fn the_generation_that_4b4955e_has_saved_counts_although_the_clock_is_behind_it() {
    let state_dir = tempfile::tempdir().unwrap();
    let stored = include_str!("../../../tests/formats/stored/4b4955e/generation");
    std::fs::write(state_dir.path().join("generation"), stored).unwrap();
    let a = TestNode::start_at("a", SECRET, &[], free_address(), state_dir);
    a.wait_for_members(&["a"]);
    assert!(a.membership.current_view().members["a"].generation > 4_000_000_001);
}

#[test]
fn two_thousand_address_allocations_reach_a_peer_without_oversized_gossip_messages() {
    let a = TestNode::new("a", SECRET, &[]);
    let mut state = MemberState::default();
    for n in 0..2000 {
        let value = format!(
            "{{\"pool\":\"lan\",\"ips\":[\"10.{}.{}.{}\"],\"stamp\":{n}}}",
            n % 7,
            n / 250,
            n % 250
        );
        state
            .address_allocations
            .of_configured_services
            .insert(format!("namespace-{}/service-{n}", n % 13), value);
    }
    a.membership.publish_state(state.clone());
    let b = TestNode::new("b", SECRET, &[a.address]);
    b.wait_until("all allocations", |view| {
        let a = view.members.get("a");
        a.is_some_and(|member| member.state.address_allocations == state.address_allocations)
    });
    assert_eq!(a.membership.gossip_counters().oversized_messages(), 0);
}
