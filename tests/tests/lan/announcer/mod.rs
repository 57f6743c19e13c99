//! The announcer and the program's answers on a real link, seen from the other end of the
//! cable.

mod ndp;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv6Addr},
    path::PathBuf,
    sync::atomic::{AtomicU32, Ordering},
    time::{Duration, Instant},
};

use lb_common::config::DEFAULT_SEED;
use lb_model::Desired;
use lb_node::{
    announce::{self, AnnounceState, AnnounceStatus, Announcer, ClaimCounts, Claims, SkipReason},
    compile::compile,
    datapath::{self, AttachMode, Attachment, Datapath, Lease},
    net::{Mac, Network, SnatChoice},
};
use naru_tests::{
    Netns, cable,
    wire::{ArpFrame, ArpTap},
};
use tokio::time::sleep;

const VIP: [u8; 4] = [192, 0, 2, 11];
const OTHER: [u8; 4] = [192, 0, 2, 12];
const ALL: [u8; 6] = [0xff; 6];

/// A node and a client at the two ends of a cable.
struct Lan {
    node: Netns,
    client: Netns,
}

impl Lan {
    fn new() -> Self {
        let (node, client) = (Netns::new("node"), Netns::new("client"));
        cable(&node, "eth0", &client, "lan0");
        node.ip("addr add 192.0.2.1/24 dev eth0");
        client.ip("addr add 192.0.2.100/24 dev lan0");
        client.ip("-6 addr add 2001:db8::100/64 dev lan0 nodad");
        Self { node, client }
    }

    /// The link address that the client finds for an IPv6 address, or nothing.
    async fn find(&self, vip: Ipv6Addr) -> String {
        self.client.exec("ip -6 neigh flush dev lan0").await;
        let ping = format!("ping -6 -c 1 -W 1 {vip}");
        self.client.exec(&ping).await;
        let text = said(&self.client, &format!("ip -6 neigh show {vip} dev lan0")).await;
        let mut words = text.split_whitespace().skip_while(|word| *word != "lladdr");
        words.nth(1).unwrap_or_default().to_owned()
    }

    /// The multicast groups of IPv6 that the node's interface is in.
    async fn groups(&self) -> String {
        said(&self.node, "ip -6 maddr show dev eth0").await
    }

    fn tap(&self) -> ArpTap {
        ArpTap::open(&self.client, "lan0")
    }

    /// Asks twice, as a user would: the stations that answered, or nothing.
    async fn arping(&self, vip: [u8; 4]) -> String {
        let command = format!("arping -c 2 -w 2 -I lan0 {}", IpAddr::from(vip));
        let text = said(&self.client, &command).await;
        let replies = text.lines().filter(|line| line.contains("reply from"));
        let macs = replies.filter_map(|line| line.split(['[', ']']).nth(1));
        let mut macs: Vec<_> = macs.map(str::to_lowercase).collect();
        macs.dedup();
        macs.join(" ")
    }
}

/// What a command prints.
async fn said(machine: &Netns, command: &str) -> String {
    String::from_utf8(machine.exec(command).await.stdout).unwrap()
}

/// An announcer with the node's `eth0`.
struct Node {
    net: Network,
    announcer: Announcer,
    eth0: u32,
    mac: Mac,
}

impl Node {
    async fn start() -> Self {
        let net = Network::open().unwrap();
        let snapshot = net.snapshot().await.unwrap();
        let eth0 = snapshot.link_named("eth0").unwrap();
        Self {
            announcer: Announcer::start(net.clone()).unwrap(),
            eth0: eth0.index,
            mac: eth0.mac.unwrap(),
            net,
        }
    }

    fn claim(&self, vips: &[[u8; 4]]) {
        self.announcer.set_claims(claims(vips, self.eth0));
    }

    async fn answering(&self) {
        self.until("all claims are answered", |status| {
            let mut claims = status.iter();
            claims.all(|claim| claim.state == AnnounceState::Answering)
        })
        .await;
    }

    /// Waits until a claim is not announced, for this reason.
    async fn skipped(&self, reason: SkipReason) {
        let state = AnnounceState::Skipped(reason);
        let what = format!("{state:?}");
        self.until(&what, |status| status[0].state == state).await;
    }

    /// What the announcer says by itself, without the program's counts.
    fn status(&self) -> Vec<AnnounceStatus> {
        self.announcer.status(&ClaimCounts::new())
    }

    /// Waits a while for the status to become so.
    async fn until(&self, what: &str, holds: impl Fn(&[AnnounceStatus]) -> bool) {
        let started = Instant::now();
        while !holds(&self.status()) {
            let late = started.elapsed() > Duration::from_secs(5);
            assert!(!late, "not so after 5 s: {what}: {:?}", self.status());
            sleep(Duration::from_millis(5)).await;
        }
    }
}

/// The program on the node's `eth0`, which answers.
struct Answering {
    datapath: Datapath,
    lease: Lease,
    _attachment: Attachment,
    pins: Pins,
}

/// Pins that are removed at the end.
struct Pins(PathBuf);

impl Drop for Pins {
    fn drop(&mut self) {
        datapath::detach(&self.0).unwrap();
    }
}

impl Answering {
    async fn start(node: &Node) -> Self {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let name = format!("naru-announce-{}-{number}", std::process::id());
        let pins = Pins(PathBuf::from("/sys/fs/bpf").join(name));
        datapath::preflight(&pins.0).unwrap();
        let options = datapath::Options {
            pin_dir: pins.0.clone(),
            ..datapath::Options::default()
        };
        let mut datapath = Datapath::open(lb_object::OBJECT, options).unwrap();
        let snapshot = node.net.snapshot().await.unwrap();
        let attached = BTreeMap::from([(node.eth0, false)]);
        let choice = SnatChoice::default();
        let mut around = snapshot.surroundings("node", &attached, BTreeSet::new(), &choice);
        around.seed = DEFAULT_SEED;
        let image = compile(&Desired::default(), &around, &datapath.in_use()).unwrap();
        datapath.apply(&image).unwrap();
        let attachment = datapath.attach("eth0", node.eth0, Some(AttachMode::Generic));
        let lease = datapath.lease().unwrap();
        lease.renew(Duration::from_secs(60)).unwrap();
        Self {
            _attachment: attachment.unwrap(),
            datapath,
            lease,
            pins,
        }
    }

    /// Claims as the agent does: the program first.
    async fn claim(&mut self, node: &Node, claims: Claims) {
        let links = node.net.links().await.unwrap();
        let answerable = announce::answerable(&claims, &links);
        self.datapath.set_claims(&answerable).unwrap();
        node.announcer.set_claims(claims);
    }

    /// The status of a claim, with what the program counted.
    fn only(&self, node: &Node) -> AnnounceStatus {
        let counts = self.datapath.claim_counts().unwrap();
        node.announcer.status(&counts)[0].clone()
    }

    /// Ends it before its namespace.
    fn end(self) {
        let Self { datapath, pins, .. } = self;
        drop(datapath);
        drop(pins);
    }
}

fn claims(vips: &[[u8; 4]], index: u32) -> Claims {
    vips.iter()
        .map(|&vip| (IpAddr::from(vip), BTreeSet::from([index])))
        .collect()
}

/// The two frames of a round, as RFC 5227 and RFC 5944 have them.
fn round(mac: Mac, vip: [u8; 4]) -> [Vec<u8>; 2] {
    let request = ArpFrame {
        to: ALL,
        from: mac.0,
        operation: 1,
        sender: mac.0,
        sender_ip: vip,
        target: [0; 6],
        target_ip: vip,
    };
    let reply = ArpFrame {
        operation: 2,
        target: mac.0,
        ..request
    };
    [request.bytes(), reply.bytes()]
}

/// All frames heard within that time.
async fn hear(tap: &ArpTap, time: Duration) -> Vec<Vec<u8>> {
    sleep(time).await;
    tap.take().into_iter().map(|(_, frame)| frame).collect()
}

const SOON: Duration = Duration::from_millis(300);

#[test]
fn answers_what_is_claimed_and_nothing_else() {
    let lan = Lan::new();
    lan.node.block_on(|| async {
        let node = Node::start().await;
        let mut program = Answering::start(&node).await;
        program.claim(&node, claims(&[VIP], node.eth0)).await;
        node.answering().await;
        assert_eq!(lan.arping(VIP).await, node.mac.to_string());
        assert_eq!(lan.arping(OTHER).await, "");
        let status = program.only(&node);
        assert_eq!(status.interface, "eth0");
        assert!(status.requests_received >= 1);
        assert_eq!(status.requests_received, status.responses_sent);
        assert_eq!(status.conflicts, 0);

        // Who checks whether the address is free learns that it is not.
        let check = "arping -D -c 1 -w 2 -I lan0 192.0.2.11";
        assert_eq!(lan.client.exec(check).await.status.code(), Some(1));

        program.lease.end();
        assert_eq!(lan.arping(VIP).await, "", "nobody vouches for it");
        program.lease.renew(Duration::from_secs(60)).unwrap();
        assert_eq!(lan.arping(VIP).await, node.mac.to_string());
        program.claim(&node, Claims::new()).await;
        assert_eq!(lan.arping(VIP).await, "", "released");
        program.end();
    });
}

#[test]
fn a_new_claim_is_announced_five_times() {
    let lan = Lan::new();
    let tap = lan.tap();
    lan.node.block_on(|| async {
        let node = Node::start().await;
        let claimed = Instant::now();
        node.claim(&[VIP]);
        sleep(Duration::from_millis(600)).await;
        // Said again, and another one joins: only that one is new.
        node.claim(&[VIP]);
        node.claim(&[VIP, OTHER]);
        sleep(Duration::from_millis(6500)).await;

        let heard = tap.take();
        for vip in [VIP, OTHER] {
            let of_vip: Vec<_> = heard.iter().filter(|(_, f)| f[28..32] == vip).collect();
            let frames: Vec<_> = of_vip.iter().map(|(_, frame)| frame.clone()).collect();
            assert_eq!(frames, vec![round(node.mac, vip); 5].concat());
            let later = Duration::from_millis(if vip == VIP { 0 } else { 600 });
            for (i, (at, _)) in of_vip.iter().enumerate() {
                let due = claimed + later + Duration::from_millis(1100) * (i as u32 / 2);
                let late = at.saturating_duration_since(due);
                assert!(*at >= due && late < SOON, "frame {i} is {late:?} late");
            }
        }
        assert_eq!(heard.len(), 20);
        for status in node.status() {
            assert_eq!(status.gratuitous_sent, 10);
        }
    });
}

#[test]
fn a_release_stops_announcements_at_once_and_what_may_be_forgotten_is_announced_anew() {
    let lan = Lan::new();
    let tap = lan.tap();
    lan.node.block_on(|| async {
        let node = Node::start().await;
        node.claim(&[VIP]);
        node.answering().await;
        sleep(Duration::from_millis(100)).await;
        tap.take();
        node.claim(&[]);
        let nothing = Vec::<Vec<u8>>::new();
        assert_eq!(hear(&tap, Duration::from_millis(1500)).await, nothing);
        assert_eq!(node.status(), vec![]);

        // Claimed again it is new again, even with no time to notice in between.
        node.claim(&[VIP]);
        assert_eq!(hear(&tap, SOON).await, round(node.mac, VIP));
        node.claim(&[]);
        node.claim(&[VIP]);
        assert_eq!(hear(&tap, SOON).await, round(node.mac, VIP));

        // Both within the time that notices are gathered.
        lan.node.ip("link set eth0 down");
        lan.node.ip("link set eth0 up");
        assert_eq!(hear(&tap, SOON).await, round(node.mac, VIP), "a flap");

        lan.client.ip("link set lan0 down");
        node.skipped(SkipReason::NoCarrier).await;
        lan.client.ip("link set lan0 up");
        assert_eq!(hear(&tap, SOON).await, round(node.mac, VIP), "a cable");

        let mac = Mac([2, 0, 0, 0, 0, 0x77]);
        lan.node.ip(&format!("link set eth0 address {mac}"));
        assert_eq!(hear(&tap, SOON).await, round(mac, VIP), "another address");
    });
}

#[test]
fn follows_interfaces_that_come_and_go() {
    let lan = Lan::new();
    lan.node.block_on(|| async {
        let node = Node::start().await;
        node.announcer.set_claims(claims(&[VIP], 77));
        node.skipped(SkipReason::Gone).await;
        assert_eq!(node.status()[0].interface, "#77");

        let peer = lan.client.name();
        let cable = format!("link add eth7 index 77 type veth peer name lan7 netns {peer}");
        for _ in 0..2 {
            lan.node.ip(&cable);
            node.skipped(SkipReason::Down).await;
            lan.node.ip("link set eth7 up");
            node.skipped(SkipReason::NoCarrier).await;
            let tap = ArpTap::open(&lan.client, "lan7");
            lan.client.ip("link set lan7 up");
            node.answering().await;
            assert_eq!(hear(&tap, SOON).await.len(), 2, "announced");
            lan.node.ip("link delete eth7");
            node.skipped(SkipReason::Gone).await;
        }
    });
}

#[test]
fn counts_who_else_uses_the_address_and_does_not_fight() {
    let lan = Lan::new();
    let tap = lan.tap();
    lan.node.block_on(|| async {
        let node = Node::start().await;
        node.claim(&[VIP]);
        node.answering().await;
        for frame in round(Mac(tap.mac()), VIP) {
            tap.send(&frame);
        }
        sleep(SOON).await;
        assert_eq!(node.status()[0].conflicts, 2);
        let heard = tap.take();
        let fights = heard.iter().filter(|(_, frame)| frame[28..32] != VIP);
        assert_eq!(fights.count(), 0);
    });
}

#[test]
fn unusable_interfaces_say_why() {
    let lan = Lan::new();
    lan.node.ip("link add br0 type bridge");
    lan.node.block_on(|| async {
        let node = Node::start().await;
        let snapshot = node.net.snapshot().await.unwrap();
        let lo = snapshot.link_named("lo").unwrap().index;
        node.announcer.set_claims(claims(&[VIP], lo));
        node.skipped(SkipReason::Loopback).await;

        let mut program = Answering::start(&node).await;
        let all = claims(&[VIP], node.eth0);
        let enslaved = SkipReason::Enslaved("br0".to_owned());
        for (change, reason, undo) in [
            ("master br0", enslaved, "nomaster"),
            ("arp off", SkipReason::NoArp, "arp on"),
        ] {
            program.claim(&node, all.clone()).await;
            node.answering().await;
            lan.node.ip(&format!("link set eth0 {change}"));
            node.skipped(reason).await;
            program.claim(&node, all.clone()).await;
            assert_eq!(lan.arping(VIP).await, "", "{change}");
            lan.node.ip(&format!("link set eth0 {undo}"));
        }
        node.answering().await;
        program.claim(&node, all).await;
        assert_eq!(lan.arping(VIP).await, node.mac.to_string());
        program.end();
    });
}
