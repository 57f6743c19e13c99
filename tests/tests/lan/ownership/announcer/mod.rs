//! The announcer's gratuitous ARPs and the BPF program's ARP replies, observed from the other end
//! of a veth pair.

mod ndp;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv6Addr},
    path::PathBuf,
    sync::atomic::{AtomicU32, Ordering},
    time::{Duration, Instant},
};

use lb_common::config::DEFAULT_SEED;
use lb_compile::compile;
use lb_datapath::{ArpResponderDeadline, AttachMode, Datapath};
use lb_linux::{
    announce::{self, AnnounceState, AnnounceStatus, Announcer, ArpNdpCountersByVip, SkipReason},
    net::{NetlinkClient, SnatConfig},
};
use lb_model::{DesiredState, InterfaceAttachment, InterfacesByVip, Mac};
use naru_tests::{
    Netns, connect_with_veth,
    wire::{ArpFrame, ArpTap},
};
use tokio::time::sleep;

use crate::support::scene::WAIT_TIMEOUT;

const VIP: [u8; 4] = [192, 0, 2, 11];
const OTHER_VIP: [u8; 4] = [192, 0, 2, 12];
const BROADCAST_MAC: [u8; 6] = [0xff; 6];

/// The network namespaces of a node and a client, connected by a veth pair.
struct Lan {
    node: Netns,
    client: Netns,
}

impl Lan {
    fn new() -> Self {
        let (node, client) = (Netns::new("node"), Netns::new("client"));
        connect_with_veth(&node, "eth0", &client, "lan0");
        node.ip("addr add 192.0.2.1/24 dev eth0");
        client.ip("addr add 192.0.2.100/24 dev lan0");
        client.ip("-6 addr add 2001:db8::100/64 dev lan0 nodad");
        Self { node, client }
    }

    /// Resolves an IPv6 address from the client by NDP. Returns the MAC address, or an empty string
    /// if nothing answers.
    async fn resolve_ipv6(&self, vip: Ipv6Addr) -> String {
        self.client.exec("ip -6 neigh flush dev lan0").await;
        let ping = format!("ping -6 -c 1 -W 1 {vip}");
        self.client.exec(&ping).await;
        let text = command_output(&self.client, &format!("ip -6 neigh show {vip} dev lan0")).await;
        let mut words = text.split_whitespace().skip_while(|word| *word != "lladdr");
        words.nth(1).unwrap_or_default().to_owned()
    }

    /// Returns the listing of the IPv6 multicast groups that the node's interface has joined.
    async fn multicast_groups(&self) -> String {
        command_output(&self.node, "ip -6 maddr show dev eth0").await
    }

    fn open_arp_tap(&self) -> ArpTap {
        ArpTap::open(&self.client, "lan0")
    }

    /// Sends two ARP requests with `arping`. Returns the MAC addresses that replied, separated by
    /// spaces.
    async fn run_arping(&self, vip: [u8; 4]) -> String {
        let command = format!("arping -c 2 -w 2 -I lan0 {}", IpAddr::from(vip));
        let text = command_output(&self.client, &command).await;
        let replies = text.lines().filter(|line| line.contains("reply from"));
        let macs = replies.filter_map(|line| line.split(['[', ']']).nth(1));
        let mut macs: Vec<_> = macs.map(str::to_lowercase).collect();
        macs.dedup();
        macs.join(" ")
    }
}

/// Runs a command in a network namespace and returns its stdout.
async fn command_output(machine: &Netns, command: &str) -> String {
    String::from_utf8(machine.exec(command).await.stdout).unwrap()
}

/// A running announcer, with the ifindex and MAC address of the node's `eth0`.
struct AnnouncerNode {
    net: NetlinkClient,
    announcer: Announcer,
    eth0_index: u32,
    mac: Mac,
}

impl AnnouncerNode {
    async fn start() -> Self {
        let net = NetlinkClient::open().unwrap();
        let snapshot = net.snapshot().await.unwrap();
        let eth0 = snapshot.link_named("eth0").unwrap();
        Self {
            announcer: Announcer::start(net.clone()).unwrap(),
            eth0_index: eth0.index,
            mac: eth0.mac.unwrap(),
            net,
        }
    }

    fn claim_vips(&self, vips: &[[u8; 4]]) {
        self.announcer
            .set_announced_vips(claims_on_interface(vips, self.eth0_index));
    }

    async fn wait_until_answering(&self) {
        self.wait_for_status("all claims are answered", |status| {
            let mut claims = status.iter();
            claims.all(|claim| claim.state == AnnounceState::Answering)
        })
        .await;
    }

    /// Waits until the first claim is skipped for `reason`.
    async fn wait_until_skipped(&self, reason: SkipReason) {
        let state = AnnounceState::Skipped(reason);
        let description = format!("{state:?}");
        self.wait_for_status(&description, |status| status[0].state == state)
            .await;
    }

    /// Returns the announcer's status without the BPF program's counters.
    fn status(&self) -> Vec<AnnounceStatus> {
        self.announcer.status(&ArpNdpCountersByVip::new())
    }

    /// Waits until the announcer's status satisfies `condition`.
    async fn wait_for_status(
        &self,
        description: &str,
        condition: impl Fn(&[AnnounceStatus]) -> bool,
    ) {
        let started = Instant::now();
        while !condition(&self.status()) {
            let late = started.elapsed() > WAIT_TIMEOUT;
            assert!(
                !late,
                "timed out waiting for: {description}: {:?}",
                self.status()
            );
            sleep(Duration::from_millis(5)).await;
        }
    }
}

/// The BPF program attached to the node's `eth0`, where it answers ARP and NDP requests.
struct Responder {
    datapath: Datapath,
    deadline: ArpResponderDeadline,
    _attachment: InterfaceAttachment,
    pins: PinDirGuard,
}

/// A BPF pin directory whose programs and maps are removed on drop.
struct PinDirGuard(PathBuf);

impl Drop for PinDirGuard {
    fn drop(&mut self) {
        lb_datapath::detach_and_unpin_all(&self.0).unwrap();
    }
}

impl Responder {
    async fn start(node: &AnnouncerNode) -> Self {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let name = format!("naru-announce-{}-{number}", std::process::id());
        let pins = PinDirGuard(PathBuf::from("/sys/fs/bpf").join(name));
        lb_datapath::check_bpf_prerequisites(&pins.0).unwrap();
        let options = lb_datapath::Options {
            pin_dir: pins.0.clone(),
            ..lb_datapath::Options::default()
        };
        let mut datapath = Datapath::open(lb_object::COMPRESSED_OBJECT, options).unwrap();
        let snapshot = node.net.snapshot().await.unwrap();
        let attached = BTreeMap::from([(node.eth0_index, false)]);
        let choice = SnatConfig::default();
        let mut node_facts = snapshot.build_node_facts(
            "node",
            &attached,
            BTreeSet::new(),
            &choice,
            &BTreeSet::new(),
        );
        node_facts.maglev_seed = DEFAULT_SEED;
        let image = compile(
            &DesiredState::default(),
            &node_facts,
            &datapath.services.snapshot_live_map_state(),
        )
        .unwrap();
        datapath.apply(&image).unwrap();
        let attachment = datapath.attach("eth0", node.eth0_index, Some(AttachMode::Tc));
        let deadline = datapath.services.open_arp_deadline_handle();
        deadline.renew(Duration::from_secs(60)).unwrap();
        Self {
            _attachment: attachment.unwrap(),
            datapath,
            deadline,
            pins,
        }
    }

    /// Sets the claims in the same order as the agent: first in the BPF program, then in the
    /// announcer.
    async fn set_claims(&mut self, node: &AnnouncerNode, claims: InterfacesByVip) {
        let links = node.net.links().await.unwrap();
        let answerable = announce::filter_arp_ndp_capable_interfaces(&claims, &links);
        self.datapath.set_arp_ndp_addresses(&answerable).unwrap();
        node.announcer.set_announced_vips(claims);
    }

    /// Returns the status of the only claim, including the BPF program's counters.
    fn sole_claim_status(&self, node: &AnnouncerNode) -> AnnounceStatus {
        let counts = self.datapath.services.arp_ndp_counters().unwrap();
        node.announcer.status(&counts)[0].clone()
    }

    /// Closes the datapath and removes its pins. Call this before the network namespace is deleted.
    fn tear_down(self) {
        let Self { datapath, pins, .. } = self;
        drop(datapath);
        drop(pins);
    }
}

fn claims_on_interface(vips: &[[u8; 4]], index: u32) -> InterfacesByVip {
    vips.iter()
        .map(|&vip| (IpAddr::from(vip), BTreeSet::from([index])))
        .collect()
}

/// Returns the two frames of one announcement: a gratuitous ARP request (RFC 5227) and reply (RFC
/// 5944).
fn gratuitous_arp_frames(mac: Mac, vip: [u8; 4]) -> [Vec<u8>; 2] {
    let request = ArpFrame {
        dst_mac: BROADCAST_MAC,
        src_mac: mac.0,
        operation: 1,
        sender_mac: mac.0,
        sender_ip: vip,
        target_mac: [0; 6],
        target_ip: vip,
    };
    let reply = ArpFrame {
        operation: 2,
        target_mac: mac.0,
        ..request
    };
    [request.to_bytes(), reply.to_bytes()]
}

/// Waits for `time`, then returns all frames that the tap has received since it was last read.
async fn collect_frames(tap: &ArpTap, time: Duration) -> Vec<Vec<u8>> {
    sleep(time).await;
    tap.take_frames()
        .into_iter()
        .map(|(_, frame)| frame)
        .collect()
}

/// Waits until `condition` holds, while the announcer's task runs.
async fn wait_until(description: &str, mut condition: impl AsyncFnMut() -> bool) {
    let started = Instant::now();
    while !condition().await {
        assert!(
            started.elapsed() < WAIT_TIMEOUT,
            "timed out waiting until {description}"
        );
        sleep(Duration::from_millis(10)).await;
    }
}

/// The time for the announcer's task to react. It shares the test's thread and timers, so a busy
/// machine delays both alike.
const SHORT_DELAY: Duration = Duration::from_millis(300);

#[test]
fn arp_is_answered_only_for_vips_that_the_node_announces() {
    let lan = Lan::new();
    lan.node.block_on(|| async {
        let node = AnnouncerNode::start().await;
        let mut responder = Responder::start(&node).await;
        responder
            .set_claims(&node, claims_on_interface(&[VIP], node.eth0_index))
            .await;
        node.wait_until_answering().await;
        assert_eq!(lan.run_arping(VIP).await, node.mac.to_string());
        assert_eq!(lan.run_arping(OTHER_VIP).await, "");
        let status = responder.sole_claim_status(&node);
        assert_eq!(status.interface, "eth0");
        assert!(status.requests_received >= 1);
        assert_eq!(status.requests_received, status.responses_sent);
        assert_eq!(status.conflicts, 0);

        // Duplicate address detection finds the address in use.
        let check = "arping -D -c 1 -w 2 -I lan0 192.0.2.11";
        assert_eq!(lan.client.exec(check).await.status.code(), Some(1));

        responder.deadline.expire_now();
        assert_eq!(lan.run_arping(VIP).await, "", "the deadline has expired");
        responder.deadline.renew(Duration::from_secs(60)).unwrap();
        assert_eq!(lan.run_arping(VIP).await, node.mac.to_string());
        responder.set_claims(&node, InterfacesByVip::new()).await;
        assert_eq!(lan.run_arping(VIP).await, "", "released");
        responder.tear_down();
    });
}

#[test]
fn starting_to_announce_a_vip_sends_five_rounds_of_gratuitous_arp() {
    let lan = Lan::new();
    let tap = lan.open_arp_tap();
    lan.node.block_on(|| async {
        let node = AnnouncerNode::start().await;
        let claimed = Instant::now();
        node.claim_vips(&[VIP]);
        sleep(Duration::from_millis(600)).await;
        // Repeat the first claim and add a second. Only the second starts a new burst.
        node.claim_vips(&[VIP]);
        node.claim_vips(&[VIP, OTHER_VIP]);
        node.wait_for_status("both bursts are sent", |status| {
            status.iter().all(|claim| claim.gratuitous_sent >= 10)
        })
        .await;
        // A sixth round would follow within this time.
        sleep(Duration::from_millis(1500)).await;

        let received = tap.take_frames();
        for vip in [VIP, OTHER_VIP] {
            let vip_frames: Vec<_> = received.iter().filter(|(_, f)| f[28..32] == vip).collect();
            let frames: Vec<_> = vip_frames.iter().map(|(_, frame)| frame.clone()).collect();
            assert_eq!(
                frames,
                vec![gratuitous_arp_frames(node.mac, vip); 5].concat()
            );
            let later = Duration::from_millis(if vip == VIP { 0 } else { 600 });
            for (i, (at, _)) in vip_frames.iter().enumerate() {
                let due = claimed + later + Duration::from_millis(1100) * (i as u32 / 2);
                assert!(*at >= due, "frame {i} is {:?} early", due - *at);
            }
        }
        assert_eq!(received.len(), 20);
        for status in node.status() {
            assert_eq!(status.gratuitous_sent, 10);
        }
    });
}

#[test]
fn gratuitous_arp_stops_when_a_vip_is_released_and_restarts_on_reacquisition_link_flap_or_mac_change()
 {
    let lan = Lan::new();
    let tap = lan.open_arp_tap();
    lan.node.block_on(|| async {
        let node = AnnouncerNode::start().await;
        node.claim_vips(&[VIP]);
        let [_, gratuitous_reply] = gratuitous_arp_frames(node.mac, VIP);
        wait_until("the first announcement is captured", async || {
            let frames = collect_frames(&tap, Duration::ZERO).await;
            frames.contains(&gratuitous_reply)
        })
        .await;
        node.claim_vips(&[]);
        let nothing = Vec::<Vec<u8>>::new();
        assert_eq!(
            collect_frames(&tap, Duration::from_millis(1500)).await,
            nothing
        );
        assert_eq!(node.status(), vec![]);

        // Claiming again starts a new burst, even immediately after a release.
        node.claim_vips(&[VIP]);
        assert_eq!(
            collect_frames(&tap, SHORT_DELAY).await,
            gratuitous_arp_frames(node.mac, VIP)
        );
        node.claim_vips(&[]);
        node.claim_vips(&[VIP]);
        assert_eq!(
            collect_frames(&tap, SHORT_DELAY).await,
            gratuitous_arp_frames(node.mac, VIP)
        );

        // Both changes fall within one coalescing interval of netlink notifications.
        lan.node.ip("link set eth0 down");
        lan.node.ip("link set eth0 up");
        assert_eq!(
            collect_frames(&tap, SHORT_DELAY).await,
            gratuitous_arp_frames(node.mac, VIP),
            "after a link flap"
        );

        lan.client.ip("link set lan0 down");
        node.wait_until_skipped(SkipReason::NoCarrier).await;
        lan.client.ip("link set lan0 up");
        assert_eq!(
            collect_frames(&tap, SHORT_DELAY).await,
            gratuitous_arp_frames(node.mac, VIP),
            "after a carrier loss"
        );

        let mac = Mac([2, 0, 0, 0, 0, 0x77]);
        lan.node.ip(&format!("link set eth0 address {mac}"));
        assert_eq!(
            collect_frames(&tap, SHORT_DELAY).await,
            gratuitous_arp_frames(mac, VIP),
            "after a MAC address change"
        );
    });
}

#[test]
fn a_vip_is_announced_on_an_interface_only_while_that_interface_exists_and_has_carrier() {
    let lan = Lan::new();
    lan.node.block_on(|| async {
        let node = AnnouncerNode::start().await;
        node.announcer
            .set_announced_vips(claims_on_interface(&[VIP], 77));
        node.wait_until_skipped(SkipReason::NoSuchInterface).await;
        assert_eq!(node.status()[0].interface, "#77");

        let peer = lan.client.name();
        let add_veth = format!("link add eth7 index 77 type veth peer name lan7 netns {peer}");
        for _ in 0..2 {
            lan.node.ip(&add_veth);
            node.wait_until_skipped(SkipReason::Down).await;
            lan.node.ip("link set eth7 up");
            node.wait_until_skipped(SkipReason::NoCarrier).await;
            let tap = ArpTap::open(&lan.client, "lan7");
            lan.client.ip("link set lan7 up");
            node.wait_until_answering().await;
            assert_eq!(
                collect_frames(&tap, SHORT_DELAY).await.len(),
                2,
                "announced"
            );
            lan.node.ip("link delete eth7");
            node.wait_until_skipped(SkipReason::NoSuchInterface).await;
        }
    });
}

#[test]
fn gratuitous_arp_for_the_vip_from_another_host_is_counted_as_a_conflict_and_not_answered() {
    let lan = Lan::new();
    let tap = lan.open_arp_tap();
    lan.node.block_on(|| async {
        let node = AnnouncerNode::start().await;
        node.claim_vips(&[VIP]);
        node.wait_until_answering().await;
        for frame in gratuitous_arp_frames(Mac(tap.mac()), VIP) {
            tap.send_frame(&frame);
        }
        node.wait_for_status("two conflicts", |status| status[0].conflicts == 2)
            .await;
        let received = tap.take_frames();
        let fights = received.iter().filter(|(_, frame)| frame[28..32] != VIP);
        assert_eq!(fights.count(), 0);
    });
}

#[test]
fn vips_are_not_announced_on_loopback_enslaved_or_noarp_interfaces_and_the_reason_is_reported() {
    let lan = Lan::new();
    lan.node.ip("link add br0 type bridge");
    lan.node.block_on(|| async {
        let node = AnnouncerNode::start().await;
        let snapshot = node.net.snapshot().await.unwrap();
        let lo = snapshot.link_named("lo").unwrap().index;
        node.announcer
            .set_announced_vips(claims_on_interface(&[VIP], lo));
        node.wait_until_skipped(SkipReason::Loopback).await;

        let mut responder = Responder::start(&node).await;
        let all = claims_on_interface(&[VIP], node.eth0_index);
        let enslaved = SkipReason::Enslaved("br0".to_owned());
        for (change, reason, undo) in [
            ("master br0", enslaved, "nomaster"),
            ("arp off", SkipReason::NoArp, "arp on"),
        ] {
            responder.set_claims(&node, all.clone()).await;
            node.wait_until_answering().await;
            lan.node.ip(&format!("link set eth0 {change}"));
            node.wait_until_skipped(reason).await;
            responder.set_claims(&node, all.clone()).await;
            assert_eq!(lan.run_arping(VIP).await, "", "{change}");
            lan.node.ip(&format!("link set eth0 {undo}"));
        }
        node.wait_until_answering().await;
        responder.set_claims(&node, all).await;
        assert_eq!(lan.run_arping(VIP).await, node.mac.to_string());
        responder.tear_down();
    });
}
