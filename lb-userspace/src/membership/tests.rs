use std::{
    net::UdpSocket,
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    time::Instant,
};

use async_trait::async_trait;
use chitchat::{
    ChitchatConfig, ChitchatId, ChitchatMessage, FailureDetectorConfig, spawn_chitchat,
    transport::{Socket, Transport},
};

use super::{transport::AuthenticatedTransport, *};
use crate::election::MemberElectionState;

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
            node_name: name.to_owned(),
            gossip_address: address,
            key: GossipKey::new(key),
            rejoin_hold_down: Duration::ZERO,
            state_dir: state_dir.path().to_path_buf(),
        };
        let count = Arc::clone(&renewals);
        let renew = move || {
            count.fetch_add(1, Ordering::Relaxed);
        };
        let membership = Membership::start(options, renew).unwrap();
        membership.set_seeds(seeds.iter().copied().collect());
        Self {
            membership,
            renewals,
            address,
            state_dir,
        }
    }

    fn member_names(&self) -> Vec<String> {
        self.membership.view().members.into_keys().collect()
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
        while !condition(&self.membership.view()) {
            let view = self.membership.view();
            assert!(
                start.elapsed() < Duration::from_secs(10),
                "{description}: {view:?}"
            );
            std::thread::sleep(Duration::from_millis(5));
        }
        start.elapsed()
    }

    fn wait_for_members(&self, names: &[&str]) -> Duration {
        self.wait_until(&format!("members are {names:?}"), |view| {
            view.members.keys().eq(names)
        })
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
    let took = b
        .wait_until("a's claim", has_claim)
        .max(c.wait_until("a's claim", has_claim));
    assert!(took < Duration::from_millis(500), "{took:?}");

    // To its peers, dropping a node looks like a crash, because it announces no shutdown.
    drop(c);
    let took = a.wait_for_members(&["a", "b"]);
    assert!(took < Duration::from_millis(1500), "{took:?}");
    a.wait_until("c is lost", |view| view.failed_members.contains("c"));

    b.publish_election_state(|state| state.leaving = true);
    a.wait_until("b leaves", |view| {
        view.members["b"].state.vip_election_state.leaving
    });
    drop(b);
    a.wait_for_members(&["a"]);
    assert_eq!(a.membership.view().failed_members, ["c".to_owned()].into());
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
    membership.stop();
    let b = TestNode::start_at("b", SECRET, &[a.address], address, state_dir);
    a.wait_until("b is back", |view| {
        let b = view.members.get("b");
        b.is_some_and(|member| !member.state.vip_election_state.leaving)
    });
    assert_eq!(a.membership.view().failed_members.len(), 0);
    assert_eq!(b.wait_for_members(&["a", "b"]).as_secs(), 0);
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
    std::thread::sleep(Duration::from_millis(1500));
    assert_eq!(a.member_names(), ["a"]);
    assert!(a.membership.counters().rejected() > 15);
    assert_eq!(a.membership.counters().received(), 0);
}

#[test]
fn permission_to_answer_arp_is_renewed_only_while_the_agent_acknowledges_membership_changes() {
    let a = TestNode::new("a", SECRET, &[]);
    let renewals = || a.renewals.load(Ordering::Relaxed);
    // The lease is not renewed before the view has converged.
    let mut before = renewals();
    while !a.membership.view().converged {
        assert_eq!(before, 0);
        std::thread::sleep(Duration::from_millis(5));
        before = renewals();
    }
    let assert_renewed_after_ack = || {
        a.membership.acknowledge_view(a.membership.view().sequence);
        let before = renewals();
        a.wait_until("the lease is renewed repeatedly", |_| {
            renewals() >= before + 4
        });
    };
    assert_renewed_after_ack();

    let b = TestNode::new("b", SECRET, &[a.address]);
    a.wait_until("b is ready", |view| {
        let b = view.members.get("b");
        b.is_some_and(|member| !member.state.vip_election_state.starting)
    });
    // Renewal stops because the agent has not acknowledged the new view.
    std::thread::sleep(Duration::from_millis(400));
    let before = renewals();
    std::thread::sleep(Duration::from_millis(300));
    assert_eq!(renewals(), before);
    assert_renewed_after_ack();
    drop(b);
}

#[test]
fn gossip_is_not_converged_while_the_agent_waits_for_peers_to_reappear() {
    let a = TestNode::new("a", SECRET, &[]);
    a.wait_until("converged", |view| view.is_isolated());
    a.membership.request_peer_rediscovery();
    assert!(!a.membership.view().converged);
    // Peers see a listening node as starting.
    let b = TestNode::new("b", SECRET, &[a.address]);
    let took = a.wait_until("converged again", |view| view.converged);
    assert!(took >= Duration::from_millis(400), "{took:?}");
    assert!(took < Duration::from_millis(900), "{took:?}");
    b.wait_for_members(&["a", "b"]);
    a.membership.request_peer_rediscovery();
    let starting = |view: &MembershipView| view.members["a"].state.vip_election_state.starting;
    b.wait_until("a listens", starting);
    b.wait_until("a has listened", |view| !starting(view));
}

#[test]
fn formerly_isolated_member_is_seen_as_starting_until_its_agent_acknowledges_the_new_peers() {
    let a = TestNode::new("a", SECRET, &[]);
    let b = TestNode::new("b", SECRET, &[]);
    a.wait_until("converged", |view| view.is_isolated());
    b.wait_until("converged", |view| view.is_isolated());
    let starting =
        |view: &MembershipView| Some(view.members.get("a")?.state.vip_election_state.starting);
    // Only b has a seed, so b learns of a first.
    b.membership.set_seeds([a.address].into());
    b.wait_until("a is a member", |view| starting(view).is_some());
    assert_eq!(starting(&b.membership.view()), Some(true));
    a.wait_for_members(&["a", "b"]);
    // Until its agent acknowledges the view, a may still start a listening period.
    std::thread::sleep(Duration::from_millis(150));
    assert_eq!(starting(&b.membership.view()), Some(true));
    a.membership.acknowledge_view(a.membership.view().sequence);
    let took = b.wait_until("a is ready", |view| starting(view) == Some(false));
    assert!(took < Duration::from_millis(500), "{took:?}");
}

/// A transport that sends normally but drops all received messages while `drop_incoming` is set.
/// Simulates a partition that heals in one direction first.
struct SendOnlyTransport {
    inner: AuthenticatedTransport,
    drop_incoming: Arc<AtomicBool>,
}

struct SendOnlySocket {
    socket: Box<dyn Socket>,
    drop_incoming: Arc<AtomicBool>,
}

#[async_trait]
impl Transport for SendOnlyTransport {
    async fn open(&self, address: SocketAddr) -> anyhow::Result<Box<dyn Socket>> {
        Ok(Box::new(SendOnlySocket {
            socket: self.inner.open(address).await?,
            drop_incoming: Arc::clone(&self.drop_incoming),
        }))
    }
}

#[async_trait]
impl Socket for SendOnlySocket {
    async fn send(&mut self, to: SocketAddr, message: ChitchatMessage) -> anyhow::Result<()> {
        self.socket.send(to, message).await
    }

    async fn recv(&mut self) -> anyhow::Result<(SocketAddr, ChitchatMessage)> {
        loop {
            let received = self.socket.recv().await?;
            if !self.drop_incoming.load(Ordering::Relaxed) {
                return Ok(received);
            }
        }
    }
}

#[tokio::test]
async fn member_that_sends_but_does_not_reply_stays_out_of_the_membership_view_until_it_replies() {
    let a = TestNode::new("a", SECRET, &[]);
    let drop_incoming = Arc::new(AtomicBool::new(true));
    let transport = SendOnlyTransport {
        inner: AuthenticatedTransport::new(GossipKey::new(SECRET), Arc::default()),
        drop_incoming: Arc::clone(&drop_incoming),
    };
    let address = free_address();
    let config = ChitchatConfig {
        chitchat_id: ChitchatId::new("b".to_owned(), 1, address),
        cluster_id: "naru".to_owned(),
        gossip_interval: Duration::from_millis(50),
        seed_nodes: vec![a.address.to_string()],
        failure_detector_config: FailureDetectorConfig::default(),
        marked_for_deletion_grace_period: Duration::from_secs(60),
        catchup_callback: None,
        extra_liveness_predicate: None,
        listen_addr: address,
    };
    let b = spawn_chitchat(config, Vec::new(), &transport)
        .await
        .unwrap();
    let start = Instant::now();
    let has_members = |names: &[&str]| a.member_names() == names;
    while start.elapsed() < Duration::from_millis(1500) {
        assert!(!has_members(&["a", "b"]), "after {:?}", start.elapsed());
        // If a converged now, it would take the VIPs that b owns.
        assert!(
            !a.membership.view().converged,
            "after {:?}",
            start.elapsed()
        );
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    drop_incoming.store(false, Ordering::Relaxed);
    let unblocked_at = Instant::now();
    while !has_members(&["a", "b"]) {
        assert!(unblocked_at.elapsed() < Duration::from_millis(400));
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    b.shutdown().await.unwrap();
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
    assert_eq!(a.membership.counters().oversized(), 0);
}
