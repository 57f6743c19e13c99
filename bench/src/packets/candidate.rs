//! A candidate of the per-packet benchmarks, set up in its own network namespace.

use anyhow::{Result, ensure};
use lb_common::{Algorithm, Family, ForwardingMode, config::DEFAULT_MAX_FLOWS};

use super::{
    frames::{FrameSpec, PacketDestinations, Segment},
    generator::{FrameGenerator, Lane, REDIRECTING_SINK_PROGRAM, SINK_PROGRAM, STUB_PASS, STUB_TX},
    net::{
        self, CLIENT_SUBNET, DEFAULT_BACKEND_COUNT, LOCAL_POD_SUBNET, NON_SERVICE_POD_SUBNET,
        POD_PORT, REMOTE_POD_SUBNET, SERVICE_PORT, Subnet, count_backends_with_traffic,
        count_services_with_traffic,
    },
    netns::{NodeNamespace, UPLINK, run_with_stdin},
    node::{NaruNode, NodeSpec},
};
use crate::{
    args::ServiceAndBackendCounts,
    card::Card,
    cores::{Cores, pin_this_thread},
    kind::ForwarderKind,
    kubeproxy,
    layout::CaptureConfig,
};

/// Number of connections that are opened together. No more are ever half-open, so that a defence
/// against SYN floods has no reason to act.
const HANDSHAKES_PER_BATCH: u32 = 1 << 10;
/// Number of timed packets in a sample of established flows or of a flood.
const PACKETS_PER_SAMPLE: u32 = 1 << 13;
/// Maximum number of packets that refill the CPU caches before a sample of established flows.
const MAX_WARM_UP_PACKETS: u32 = 1 << 16;
/// Number of new flows that are sure to fill a flow table of the default size.
const FLOWS_TO_FILL_TABLE: u32 = 2 * DEFAULT_MAX_FLOWS as u32;
/// Size on the wire, in bytes, of all frames but the measured ones of established flows.
const MIN_FRAME_SIZE: usize = 64;

/// The direction of the measured packets: from client to backend, or the replies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TrafficDirection {
    Forward,
    Reply,
}

/// The card, address family, configuration size and flow capacity of a candidate.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ForwarderConfig {
    pub(crate) card: Card,
    pub(crate) family: Family,
    pub(crate) size: ServiceAndBackendCounts,
    /// Maximum number of established flows whose packets are measured.
    pub(crate) max_established_flows: u32,
    pub(crate) cores: Cores,
    pub(crate) core_use: CoreUse,
}

/// The cores on which a candidate can forward frames.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CoreUse {
    /// One core at a time, because the interfaces have one queue.
    One,
    /// Two cores at once, as behind a card that spreads flows over its queues.
    Two,
}

/// A forwarding implementation under test, with its network namespace and frame generator.
pub(crate) struct ForwarderUnderTest {
    pub(crate) kind: ForwarderKind,
    pub(crate) size: ServiceAndBackendCounts,
    family: Family,
    cores: Cores,
    namespace: NodeNamespace,
    generator: FrameGenerator,
    naru_datapath: Option<NaruNode>,
    /// Number of flows established so far.
    established_flows: u32,
    /// The flow number with which the next sample starts, so that it finds no flow of the previous
    /// sample in the CPU caches.
    next_flow_number: u32,
    /// The share of the SYNs that were forwarded in each sample of a flood.
    pub(crate) forwarded_shares_of_flood: Vec<f64>,
}

// === impl ForwarderUnderTest ===

impl ForwarderUnderTest {
    /// Creates a network namespace and sets up the candidate and the frame generator in it.
    pub(crate) fn new(kind: ForwarderKind, config: ForwarderConfig) -> Result<Self> {
        let ForwarderConfig {
            card,
            family,
            size,
            max_established_flows,
            cores,
            core_use,
        } = config;
        let pods = match kind {
            ForwarderKind::Naru(_, ForwardingMode::Local) => count_backends_with_traffic(size),
            _ => DEFAULT_BACKEND_COUNT,
        };
        // A veth selects the queue for an XDP frame by the number of the core.
        let (queues, lanes) = match core_use {
            CoreUse::One => (1, 0),
            CoreUse::Two => (cores.measured + 1, 2),
        };
        let namespace = NodeNamespace::create_and_enter(pods, queues)?;
        let mut generator =
            FrameGenerator::load(max_established_flows.max(2 * HANDSHAKES_PER_BATCH))?;
        generator.create_lane_entrances(lanes)?;
        let [uplink_peer, pods_peer] = namespace.veth_peer_ifindices;
        let uplink_sink = match card {
            Card::NativeXdp => SINK_PROGRAM,
            Card::Ordinary => REDIRECTING_SINK_PROGRAM,
        };
        generator.attach_xdp(uplink_sink, uplink_peer)?;
        generator.attach_xdp(SINK_PROGRAM, pods_peer)?;
        install_kube_proxy_rules(kind, family)?;
        // Add headroom: a flow refused by a full table would distort the comparison.
        let max_flows = (max_established_flows / 8 * 9).max(DEFAULT_MAX_FLOWS as u32);
        let naru_settings = match kind {
            ForwarderKind::Naru(algorithm, mode) => Some((algorithm, mode)),
            ForwarderKind::NaruNonVip => Some((Algorithm::RoundRobin, ForwardingMode::Local)),
            _ => None,
        };
        let name = format!("{}-{size}", kind.name());
        let naru = naru_settings.map(|(algorithm, mode)| {
            let spec = NodeSpec {
                algorithm,
                mode,
                card,
                family,
                size,
                max_flows,
            };
            NaruNode::new(&namespace, &name, spec)
        });
        let naru = naru.transpose()?;
        match kind {
            ForwarderKind::XdpTx => generator.attach_xdp(STUB_TX, namespace.uplink_ifindex)?,
            ForwarderKind::TcRedirect => generator.attach_tc_redirect(UPLINK)?,
            _ if naru.is_some() || card == Card::Ordinary => {}
            _ => generator.attach_xdp(STUB_PASS, namespace.uplink_ifindex)?,
        }
        // No Naru program sees packets from the pods before the network stack does.
        generator.attach_xdp(STUB_PASS, namespace.pod_facing_ifindex)?;
        namespace.configure_gro(card)?;
        Ok(Self {
            kind,
            size,
            family,
            cores,
            namespace,
            generator,
            naru_datapath: naru,
            established_flows: 0,
            next_flow_number: 0,
            forwarded_shares_of_flood: Vec::new(),
        })
    }

    /// Establishes flows until there are `flows` of them, and checks that they reach a backend.
    pub(crate) fn establish_flows(&mut self, flows: u32) -> Result<()> {
        while self.kind.tracks_flows() && self.established_flows < flows {
            let first = self.established_flows;
            let select_flows = |frames: FrameSpec| frames.with_sequential_flows(1 << 31, first);
            self.time_syns(select_flows)?;
            self.complete_handshakes(HANDSHAKES_PER_BATCH, select_flows)?;
            self.established_flows += HANDSHAKES_PER_BATCH;
        }
        self.established_flows = self.established_flows.max(flows);
        let acks = self.client_frames(MIN_FRAME_SIZE, Segment::Ack)?;
        self.circulate_and_capture(&acks.with_sequential_flows(flows, 0), flows)?;
        self.check_flows_reach_backends(flows)
    }

    /// Sends a reply on each of `flows` flows, and checks that replies come from the VIP. Naru
    /// refreshes a flow's timeout for one reply a minute, which the samples should not all be.
    pub(crate) fn reply_to_all_flows(&mut self, flows: u32) -> Result<()> {
        self.generator
            .set_capture_mode(CaptureConfig::LAST_FRAME, flows, true)?;
        let replies = self.reply_frames(MIN_FRAME_SIZE, Segment::Ack)?;
        let replies = replies.with_sequential_flows(flows, 0);
        self.circulate(TrafficDirection::Reply, &replies, flows)?;
        let from = u32::from_be(self.generator.read_last_frame()?.source);
        ensure!(
            !self.kind.is_balancing() || self.is_vip(from),
            "{from:08x} is not the VIP"
        );
        self.generator
            .set_capture_mode(CaptureConfig::COUNT_ONLY, flows, false)
    }

    /// Takes a sample of the packets of `flows` established flows. Returns the nanoseconds per
    /// packet.
    pub(crate) fn time_established_flows(
        &mut self,
        direction: TrafficDirection,
        frame_size: usize,
        flows: u32,
    ) -> Result<f64> {
        let frames = match direction {
            TrafficDirection::Forward => self.client_frames(frame_size, Segment::Ack)?,
            TrafficDirection::Reply => self.reply_frames(frame_size, Segment::Ack)?,
        };
        self.run_on_measured_core(|this| {
            if this.kind.tracks_flows() {
                let count = flows.min(MAX_WARM_UP_PACKETS);
                let warm_up = frames.with_sequential_flows(flows, this.take_flow_numbers(count));
                this.circulate(direction, &warm_up, count)?;
            }
            let timed = match direction {
                TrafficDirection::Forward => frames.with_random_flows(flows),
                // The captured flows are already stored in random order.
                TrafficDirection::Reply => {
                    frames.with_sequential_flows(flows, this.take_flow_numbers(PACKETS_PER_SAMPLE))
                }
            };
            this.circulate(direction, &timed, PACKETS_PER_SAMPLE)
        })
    }

    /// Opens a batch of connections and resets them. Returns the nanoseconds per SYN. The entries of
    /// the connections are then removed, unless `keeps_entries` is set.
    pub(crate) fn time_first_packets(&mut self, keeps_entries: bool) -> Result<f64> {
        let first = self.take_flow_numbers(HANDSHAKES_PER_BATCH);
        let select_flows = |frames: FrameSpec| frames.with_scattered_flows(first);
        let time = self.run_on_measured_core(|this| this.time_syns(select_flows))?;
        self.close_new_flows((first, HANDSHAKES_PER_BATCH), keeps_entries)?;
        Ok(time)
    }

    /// Takes a sample of the packets of `flows` established flows on `cores`. Each core has its own half
    /// of the flows, also if it runs alone. Returns the nanoseconds that a core takes per packet.
    pub(crate) fn time_established_flows_on(&mut self, cores: &[usize], flows: u32) -> Result<f64> {
        let (acks, half) = (self.client_frames(MIN_FRAME_SIZE, Segment::Ack)?, flows / 2);
        let first = self.take_flow_numbers(MAX_WARM_UP_PACKETS);
        let warm_up = build_lanes(cores, |number| {
            acks.with_sequential_flows(half, first)
                .with_flow_offset(number * half)
        });
        self.circulate_in_lanes(&warm_up, half.min(MAX_WARM_UP_PACKETS))?;
        let timed = build_lanes(cores, |number| {
            acks.with_random_flows(half).with_flow_offset(number * half)
        });
        self.circulate_in_lanes(&timed, PACKETS_PER_SAMPLE)
    }

    /// Opens a batch of connections on each of `cores`, and removes them again. Returns the nanoseconds
    /// that a core takes per SYN.
    pub(crate) fn time_first_packets_on(&mut self, cores: &[usize]) -> Result<f64> {
        let count = HANDSHAKES_PER_BATCH * cores.len() as u32;
        let first = self.take_flow_numbers(count);
        let syns = self.client_frames(MIN_FRAME_SIZE, Segment::Syn)?;
        let lanes = build_lanes(cores, |number| {
            syns.with_scattered_flows(first.wrapping_add(number * HANDSHAKES_PER_BATCH))
        });
        self.generator.capture_lanes(&lanes, HANDSHAKES_PER_BATCH)?;
        let time = self.circulate_in_lanes(&lanes, HANDSHAKES_PER_BATCH)?;
        self.generator
            .set_capture_mode(CaptureConfig::COUNT_ONLY, count, false)?;
        self.close_new_flows((first, count), false)?;
        Ok(time)
    }

    fn circulate_in_lanes(&mut self, lanes: &[Lane], count: u32) -> Result<f64> {
        self.namespace.enter()?;
        let [uplink_peer, _] = self.namespace.veth_peer_ifindices;
        self.generator.time_lanes(lanes, uplink_peer, count)
    }

    /// Checks the captured SYNs of `count` scattered flows from number `first`, completes their handshakes
    /// and resets them. Their entries are then removed, unless `keeps_entries` is set.
    fn close_new_flows(&mut self, (first, count): (u32, u32), keeps_entries: bool) -> Result<()> {
        self.check_flows_reach_backends(count)?;
        if !self.kind.tracks_flows() {
            return Ok(());
        }
        let select_flows = |frames: FrameSpec| frames.with_scattered_flows(first);
        self.complete_handshakes(count, select_flows)?;
        let resets = select_flows(self.client_frames(MIN_FRAME_SIZE, Segment::Reset)?);
        self.circulate(TrafficDirection::Forward, &resets, count)?;
        match &self.naru_datapath {
            _ if keeps_entries => Ok(()),
            Some(naru) => {
                let numbers = (0..count).map(|offset| first.wrapping_add(offset));
                naru.remove_flows(numbers.map(|number| resets.client_tuple(self.family, number)))
            }
            None => run_with_stdin("conntrack", &["-F"], ""),
        }
    }

    /// Fills Naru's flow table with reset connections. Conntrack's table is left as it is, because
    /// conntrack would refuse new flows rather than evict those.
    pub(crate) fn fill_table_with_closed_flows(&mut self) -> Result<()> {
        if self.naru_datapath.is_some() && self.kind.tracks_flows() {
            for _ in 0..FLOWS_TO_FILL_TABLE / HANDSHAKES_PER_BATCH {
                self.time_first_packets(true)?;
            }
        }
        Ok(())
    }

    /// Sends enough SYNs to fill the flow table or to trigger a defence.
    pub(crate) fn start_flood(&mut self) -> Result<()> {
        self.namespace.enter()?;
        let [uplink_peer, _] = self.namespace.veth_peer_ifindices;
        self.generator.create_flood_loop(uplink_peer)?;
        if self.kind.tracks_flows() {
            self.send_spoofed_syns(FLOWS_TO_FILL_TABLE)?;
        }
        Ok(())
    }

    /// Takes a sample of a SYN flood. Returns the nanoseconds per SYN, forwarded or not.
    pub(crate) fn time_flood_packets(&mut self) -> Result<f64> {
        let count = 2 * PACKETS_PER_SAMPLE;
        // A round can outlast a tick, and Naru admits the first SYNs of each tick. A real flood has no
        // pauses, so it spends almost all of its time beyond them.
        if matches!(self.kind, ForwarderKind::Naru(..)) {
            self.send_spoofed_syns(count)?;
        }
        let before = self.generator.count_arrived_frames()?;
        let time = self.run_on_measured_core(|this| this.send_spoofed_syns(count))?;
        let arrived = self.generator.count_arrived_frames()? - before;
        self.forwarded_shares_of_flood
            .push(arrived as f64 / f64::from(count));
        Ok(time)
    }

    fn send_spoofed_syns(&mut self, count: u32) -> Result<f64> {
        self.namespace.enter()?;
        let syns = self.client_frames(MIN_FRAME_SIZE, Segment::Syn)?;
        let syns = syns.with_scattered_flows(self.take_flow_numbers(count));
        self.generator.send_flood(&syns, count)
    }

    /// Runs `work` on the measured core. All else runs on the other core, so that a profile of the
    /// measured core shows only the measured kind of packets.
    fn run_on_measured_core(&mut self, work: impl FnOnce(&mut Self) -> Result<f64>) -> Result<f64> {
        pin_this_thread(self.cores.measured)?;
        let time = work(self);
        pin_this_thread(self.cores.other)?;
        time
    }

    /// Returns the first of the next `count` flow numbers.
    const fn take_flow_numbers(&mut self, count: u32) -> u32 {
        let first = self.next_flow_number;
        self.next_flow_number = first.wrapping_add(count);
        first
    }

    /// Sends the SYNs of a batch of connections. Returns the nanoseconds per SYN.
    fn time_syns(&mut self, select_flows: impl Fn(FrameSpec) -> FrameSpec) -> Result<f64> {
        let syns = select_flows(self.client_frames(MIN_FRAME_SIZE, Segment::Syn)?);
        self.circulate_and_capture(&syns, HANDSHAKES_PER_BATCH)
    }

    /// Sends the SYN-ACKs and ACKs that follow `count` captured SYNs.
    fn complete_handshakes(
        &mut self,
        count: u32,
        select_flows: impl Fn(FrameSpec) -> FrameSpec,
    ) -> Result<()> {
        if self.kind.forwards_replies() {
            let replies = self.reply_frames(MIN_FRAME_SIZE, Segment::SynAck)?;
            let replies = replies.with_sequential_flows(count, 0);
            self.circulate(TrafficDirection::Reply, &replies, count)?;
        }
        let acks = select_flows(self.client_frames(MIN_FRAME_SIZE, Segment::Ack)?);
        self.circulate(TrafficDirection::Forward, &acks, count)?;
        Ok(())
    }

    /// Checks that at least 99 % of a sample of flows reach a backend. Counting frames is not
    /// enough, because a rejection also arrives as a frame.
    fn check_flows_reach_backends(&self, flows: u32) -> Result<()> {
        let (family, backend_count) = (self.family, count_backends_with_traffic(self.size));
        let captured = self.generator.sample_captured_frames(flows)?;
        let misrouted = captured.iter().filter(|frame| {
            let to = u32::from_be(frame.destination);
            match self.kind.destination_subnet() {
                Some(net) => !net.is_backend_address(family, to, backend_count),
                None => !self.is_vip(to),
            }
        });
        let misrouted = misrouted.count();
        let enough = misrouted * 100 <= captured.len();
        ensure!(
            enough,
            "{misrouted} of {} flows reach no backend",
            captured.len()
        );
        Ok(())
    }

    fn is_vip(&self, low_bits: u32) -> bool {
        net::is_vip(
            self.family,
            low_bits,
            count_services_with_traffic(self.size),
        )
    }

    /// Circulates one client packet for each of `flows` flows, and captures where they arrive.
    /// Returns the nanoseconds per frame.
    fn circulate_and_capture(&mut self, frames: &FrameSpec, flows: u32) -> Result<f64> {
        self.generator
            .set_capture_mode(CaptureConfig::ALL_FRAMES, flows, false)?;
        let time = self.circulate(TrafficDirection::Forward, frames, flows)?;
        self.generator
            .set_capture_mode(CaptureConfig::COUNT_ONLY, flows, false)?;
        Ok(time)
    }

    /// Circulates `count` frames through the candidate and checks that they arrive. Returns the
    /// nanoseconds per frame.
    fn circulate(
        &mut self,
        direction: TrafficDirection,
        frames: &FrameSpec,
        count: u32,
    ) -> Result<f64> {
        self.namespace.enter()?;
        let [uplink_peer, pods_peer] = self.namespace.veth_peer_ifindices;
        let is_from_pods = direction == TrafficDirection::Reply && self.kind.has_local_pods();
        let tx_ifindex = if is_from_pods { pods_peer } else { uplink_peer };
        self.generator
            .time_frames_in_veth_loop(self.family, frames, tx_ifindex, count)
    }

    fn client_frames(&self, frame_size: usize, segment: Segment) -> Result<FrameSpec> {
        let to = match self.kind {
            ForwarderKind::KernelForwarding
            | ForwarderKind::NaruNonVip
            | ForwarderKind::NftablesNonVip => PacketDestinations::Hosts(NON_SERVICE_POD_SUBNET),
            _ => PacketDestinations::Services(count_services_with_traffic(self.size)),
        };
        FrameSpec::client_packets(self.family, frame_size, to, segment)
    }

    fn reply_frames(&self, frame_size: usize, segment: Segment) -> Result<FrameSpec> {
        let family = self.family;
        let port = if self.kind.is_balancing() {
            POD_PORT
        } else {
            SERVICE_PORT
        };
        let from = self.kind.destination_subnet().unwrap_or(net::LAN_SUBNET);
        let to = match self.kind {
            ForwarderKind::Naru(_, ForwardingMode::Nat) | ForwarderKind::NftablesMasquerade => {
                net::node_address(family)
            }
            _ => CLIENT_SUBNET.host_address(family, 0),
        };
        let from = (from.first_pod_address(family), port);
        FrameSpec::reply_packets(family, frame_size, from, to, segment)
    }
}

/// Returns a lane for each of `cores`. `select_frames` gets the number of the lane.
fn build_lanes(cores: &[usize], select_frames: impl Fn(u32) -> FrameSpec) -> Vec<Lane> {
    let lanes = cores.iter().zip(0..).map(|(&core, number)| Lane {
        core,
        frames: select_frames(number),
    });
    lanes.collect()
}

/// Installs the candidate's netfilter rules, if it has any, in the calling thread's network
/// namespace.
fn install_kube_proxy_rules(kind: ForwarderKind, family: Family) -> Result<()> {
    let pod_subnet = match kind.has_local_pods() {
        true => LOCAL_POD_SUBNET,
        false => REMOTE_POD_SUBNET,
    };
    let service = kubeproxy::Service {
        vip: (net::first_vip(family), SERVICE_PORT).into(),
        pods: (2..2 + DEFAULT_BACKEND_COUNT)
            .map(|n| (pod_subnet.host_address(family, n), POD_PORT).into())
            .collect(),
        has_local_traffic_policy: kind.has_local_pods(),
    };
    match kind {
        ForwarderKind::Iptables => {
            let program = match family {
                Family::V4 => "iptables-restore",
                Family::V6 => "ip6tables-restore",
            };
            run_with_stdin(program, &[], &kubeproxy::iptables_ruleset(&service))
        }
        _ if kind.uses_conntrack() => {
            let rules = kubeproxy::nftables_ruleset(&[service]);
            run_with_stdin("nft", &["-f", "-"], &rules)
        }
        _ => Ok(()),
    }
}

// === impl ForwarderKind ===

impl ForwarderKind {
    /// Returns whether the candidate creates a conntrack entry for every connection.
    pub(crate) const fn uses_conntrack(self) -> bool {
        matches!(
            self,
            Self::Nftables | Self::NftablesMasquerade | Self::NftablesNonVip | Self::Iptables
        )
    }

    /// Returns the subnet of the hosts that client packets finally reach, or `None` if frames keep
    /// the VIP as their destination.
    const fn destination_subnet(self) -> Option<Subnet> {
        match self {
            Self::Naru(_, ForwardingMode::Nat) | Self::NftablesMasquerade => {
                Some(REMOTE_POD_SUBNET)
            }
            Self::Naru(_, ForwardingMode::Local) | Self::Nftables | Self::Iptables => {
                Some(LOCAL_POD_SUBNET)
            }
            Self::KernelForwarding | Self::NaruNonVip | Self::NftablesNonVip => {
                Some(NON_SERVICE_POD_SUBNET)
            }
            _ => None,
        }
    }

    /// Returns whether replies pass through the candidate. With DSR they bypass it.
    pub(crate) const fn forwards_replies(self) -> bool {
        !matches!(self, Self::Naru(_, ForwardingMode::Dsr))
    }

    /// Returns whether the pods are on this node, so that packets go through the network stack.
    pub(crate) const fn has_local_pods(self) -> bool {
        self.forwards_replies()
            && !matches!(
                self,
                Self::XdpTx
                    | Self::TcRedirect
                    | Self::NftablesMasquerade
                    | Self::Naru(_, ForwardingMode::Nat)
            )
    }

    /// Returns whether the candidate balances the packets that it gets.
    const fn is_balancing(self) -> bool {
        self.tracks_flows() && !matches!(self, Self::NftablesNonVip)
    }

    /// Returns whether the candidate may keep state for each flow.
    const fn tracks_flows(self) -> bool {
        self.uses_conntrack() || matches!(self, Self::Naru(..))
    }
}
