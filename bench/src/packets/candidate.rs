//! A candidate of the per-packet benchmarks, set up in its own network namespace.

use anyhow::{Context, Result, ensure};
use lb_common::{Algorithm, Family, ForwardingMode, Hook};

use super::{
    count_backends_with_traffic, count_services_with_traffic,
    frames::{FrameSpec, PacketDestinations},
    generator::{
        FrameGenerator, SINK_PROGRAM, STUB_PASS, STUB_PASS_TC, STUB_TX, TCX_NEXT, XDP_ABORTED,
        XDP_PASS, XDP_TX,
    },
    net::{
        self, CLIENT_SUBNET, DEFAULT_BACKEND_COUNT, LOCAL_POD_SUBNET, NON_SERVICE_POD_SUBNET,
        POD_PORT, REMOTE_POD_SUBNET, SERVICE_PORT, Subnet,
    },
    netns::{NodeNamespace, run_with_stdin},
    node::{NaruNode, NodeSpec},
};
use crate::{args::ServiceAndBackendCounts, kind::ForwarderKind, kubeproxy, layout::CaptureConfig};

/// The direction of the measured packets: from client to backend, or the replies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TrafficDirection {
    Forward,
    Reply,
}

/// The first flow number used to measure new flows. It lies above the numbers of all established
/// flows.
const NEW_FLOW_RANGE_START: u32 = 1 << 24;
/// The exclusive upper limit of the flow numbers used to measure new flows.
const NEW_FLOW_RANGE_END: u32 = 1 << 30;

/// The address family, configuration size and flow capacity with which a candidate is set up.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ForwarderConfig {
    pub(crate) family: Family,
    pub(crate) size: ServiceAndBackendCounts,
    /// Maximum number of established flows whose packets are measured.
    pub(crate) max_established_flows: u32,
    /// Number of additional flows that send only their first packet.
    pub(crate) single_packet_flow_count: u32,
}

/// A forwarding implementation under test, with its network namespace and frame generator.
pub(crate) struct ForwarderUnderTest {
    pub(crate) kind: ForwarderKind,
    family: Family,
    size: ServiceAndBackendCounts,
    namespace: NodeNamespace,
    generator: FrameGenerator,
    naru_datapath: Option<NaruNode>,
    /// Number of flows established so far.
    established_flows: u32,
    /// The next unused flow number for measuring new flows.
    next_unused_flow_number: u32,
}

// === impl Candidate ===

impl ForwarderUnderTest {
    /// Creates a network namespace and sets up the candidate and the frame generator in it.
    pub(crate) fn new(kind: ForwarderKind, config: ForwarderConfig) -> Result<Self> {
        let ForwarderConfig {
            family,
            size,
            max_established_flows,
            single_packet_flow_count,
        } = config;
        let pods = match kind {
            ForwarderKind::Naru(_, ForwardingMode::Local) => count_backends_with_traffic(size),
            _ => DEFAULT_BACKEND_COUNT,
        };
        let namespace = NodeNamespace::create_and_enter(pods)?;
        let mut generator = FrameGenerator::load(max_established_flows)?;
        for veth_peer in namespace.veth_peer_ifindices {
            generator.attach_xdp(SINK_PROGRAM, veth_peer)?;
        }
        let kube_proxy_service = || kubeproxy::Service {
            vip: (net::first_vip(family), SERVICE_PORT).into(),
            pods: (2..2 + DEFAULT_BACKEND_COUNT)
                .map(|n| (LOCAL_POD_SUBNET.host_address(family, n), POD_PORT).into())
                .collect(),
            has_local_traffic_policy: true,
        };
        match (kind, family) {
            (ForwarderKind::Nftables, _) => {
                run_with_stdin(
                    "nft",
                    &["-f", "-"],
                    &kubeproxy::nftables_ruleset(&[kube_proxy_service()]),
                )?;
            }
            (ForwarderKind::Iptables, Family::V4) => {
                run_with_stdin(
                    "iptables-restore",
                    &[],
                    &kubeproxy::iptables_ruleset(&kube_proxy_service()),
                )?;
            }
            (ForwarderKind::Iptables, Family::V6) => {
                run_with_stdin(
                    "ip6tables-restore",
                    &[],
                    &kubeproxy::iptables_ruleset(&kube_proxy_service()),
                )?;
            }
            _ => {}
        }
        let flows = max_established_flows + single_packet_flow_count;
        // Add headroom: a flow refused by a full table would distort the comparison.
        let flow_capacity = (flows + flows / 8).max(1 << 17);
        let naru_settings = match kind {
            ForwarderKind::Naru(algorithm, mode) => Some((algorithm, mode, flow_capacity)),
            ForwarderKind::NaruNonVip => Some((Algorithm::Maglev, ForwardingMode::Local, 1 << 17)),
            _ => None,
        };
        let name = format!("{}-{size}", kind.name());
        let naru = naru_settings.map(|(algorithm, mode, max_flows)| {
            let spec = NodeSpec {
                algorithm,
                mode,
                family,
                size,
                max_flows,
            };
            NaruNode::new(&namespace, &name, spec)
        });
        let naru = naru.transpose()?;
        if naru.is_none() {
            let stub = match kind {
                ForwarderKind::XdpTx => STUB_TX,
                _ => STUB_PASS,
            };
            generator.attach_xdp(stub, namespace.uplink_ifindex)?;
        }
        // No Naru program sees packets from the pods before the network stack does.
        generator.attach_xdp(STUB_PASS, namespace.pod_facing_ifindex)?;
        namespace.disable_gro()?;
        Ok(Self {
            kind,
            family,
            size,
            namespace,
            generator,
            naru_datapath: naru,
            established_flows: 0,
            next_unused_flow_number: NEW_FLOW_RANGE_START,
        })
    }

    /// Establishes flows until there are `flows` of them. Checks that they reach a backend and that
    /// replies come from the VIP.
    pub(crate) fn establish_flows(&mut self, flows: u32) -> Result<()> {
        if self.kind.uses_conntrack() {
            let path = "/proc/sys/net/netfilter/nf_conntrack_max";
            let text = std::fs::read_to_string(path).context(path)?;
            let max: u32 = text.trim().parse().context(path)?;
            ensure!(flows < max, "net.netfilter.nf_conntrack_max is {max}");
        }
        if self.naru_datapath.is_some() && flows > self.established_flows {
            let syn_frames = self
                .client_frames(64, true)?
                .with_sequential_flows(flows, self.established_flows);
            let count = flows - self.established_flows;
            self.time_frames_in_veth_loop(TrafficDirection::Forward, &syn_frames, count)?;
        }
        self.established_flows = self.established_flows.max(flows);
        self.generator
            .set_capture_mode(CaptureConfig::ALL_FRAMES, flows, false)?;
        let ack_frames = self
            .client_frames(64, false)?
            .with_sequential_flows(flows, 0);
        self.time_frames_in_veth_loop(TrafficDirection::Forward, &ack_frames, flows)?;
        if self.kind == ForwarderKind::GeneratorOnly {
            return Ok(());
        }
        self.check_flows_reach_backends(flows)?;
        if self.kind.forwards_replies() {
            self.generator
                .set_capture_mode(CaptureConfig::LAST_FRAME, flows, true)?;
            let replies = self.reply_frames(64)?.with_sequential_flows(flows, 0);
            self.time_frames_in_veth_loop(TrafficDirection::Reply, &replies, flows)?;
            let from = u32::from_be(self.generator.read_last_frame()?.source);
            ensure!(
                !self.kind.performs_dnat() || self.is_vip(from),
                "{from:08x} is not the VIP"
            );
        }
        self.generator
            .set_capture_mode(CaptureConfig::COUNT_ONLY, flows, false)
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

    /// Sends `count` frames of established flows through the full packet path. Returns the
    /// nanoseconds per frame.
    pub(crate) fn time_end_to_end_forwarding(
        &mut self,
        direction: TrafficDirection,
        frame_size: usize,
        flows: u32,
        count: u32,
    ) -> Result<f64> {
        let frames = match direction {
            TrafficDirection::Forward => self.client_frames(frame_size, false)?,
            TrafficDirection::Reply => self.reply_frames(frame_size)?,
        };
        self.time_frames_in_veth_loop(direction, &frames.with_random_flows(flows), count)
    }

    /// Sends the first packets of `count` new flows through the full packet path. Returns the
    /// nanoseconds per packet.
    pub(crate) fn time_new_flows(&mut self, count: u32) -> Result<f64> {
        let first = self.next_unused_flow_number;
        let end = first.saturating_add(count);
        ensure!(end <= NEW_FLOW_RANGE_END, "flow numbers are exhausted");
        self.next_unused_flow_number = end;
        let frames = self
            .client_frames(64, true)?
            .with_sequential_flows(NEW_FLOW_RANGE_END, first);
        self.time_frames_in_veth_loop(TrafficDirection::Forward, &frames, count)
    }

    fn is_vip(&self, low_bits: u32) -> bool {
        net::is_vip(
            self.family,
            low_bits,
            count_services_with_traffic(self.size),
        )
    }

    /// Measures Naru's BPF program at `hook` in isolation. Returns its nanoseconds per frame minus
    /// those of a stub program.
    pub(crate) fn time_bpf_program(
        &mut self,
        hook: Hook,
        direction: TrafficDirection,
        flows: u32,
        count: u32,
    ) -> Result<f64> {
        let frames = match (hook, direction) {
            // TC ingress sees the frames after XDP has rewritten their destination.
            (Hook::TcIngress, _) if self.kind.performs_dnat() => FrameSpec::client_packets(
                self.family,
                64,
                PacketDestinations::Hosts(LOCAL_POD_SUBNET, POD_PORT),
                false,
            ),
            (_, TrafficDirection::Forward) => self.client_frames(64, false),
            (_, TrafficDirection::Reply) => self.reply_frames(64),
        };
        let frames = frames?.with_random_flows(flows);
        let (stub, expected_action) = match (hook, self.kind) {
            (Hook::TcIngress | Hook::TcEgress, _) => (STUB_PASS_TC, TCX_NEXT),
            (
                Hook::Xdp,
                ForwarderKind::Naru(_, ForwardingMode::Local) | ForwarderKind::NaruNonVip,
            ) => (STUB_TX, XDP_PASS),
            (Hook::Xdp, _) => (STUB_TX, XDP_TX),
        };
        let program = self
            .naru_datapath
            .as_mut()
            .context("the candidate has no BPF program")?
            .program_fd(hook)?;
        self.namespace.enter()?;
        let uplink = self.namespace.uplink_ifindex;
        let stub = self.generator.baseline_program_fd(stub)?;
        let mut measure = |program| {
            let generator = &mut self.generator;
            generator.time_with_bpf_prog_test_run(hook, program, &frames, uplink, count)
        };
        let (stub_time, _) = measure(&stub)?;
        let (time, action) = measure(&program)?;
        // A rejection is shorter than the original frame, so the generator cannot write the next
        // frame into the buffer and aborts.
        ensure!(action != XDP_ABORTED, "the program rejected a frame");
        ensure!(
            action == expected_action,
            "the program returned action {action}, expected {expected_action}"
        );
        Ok(time - stub_time)
    }

    /// Measures the XDP program with and without its dispatcher, in turns. Returns the first time as
    /// a percentage of the second, both minus the time of a stub program.
    pub(crate) fn compare_dispatcher_with_program(
        &mut self,
        flows: u32,
        count: u32,
    ) -> Result<f64> {
        let frames = self.client_frames(64, false)?.with_random_flows(flows);
        let node = self.naru_datapath.as_mut();
        let node = node.context("the candidate has no BPF program")?;
        let uplink = self.namespace.uplink_ifindex;
        let (program, dispatcher) = (node.program_fd(Hook::Xdp)?, node.dispatcher_fd(uplink)?);
        let stub = self.generator.baseline_program_fd(STUB_TX)?;
        self.namespace.enter()?;
        let mut measure = |program| {
            let generator = &mut self.generator;
            generator.time_with_bpf_prog_test_run(Hook::Xdp, program, &frames, uplink, count)
        };
        let (stub_time, _) = measure(&stub)?;
        let (program_time, expected_action) = measure(&program)?;
        let (dispatcher_time, action) = measure(&dispatcher)?;
        ensure!(
            action == expected_action,
            "the dispatcher returned action {action}, expected {expected_action}"
        );
        Ok(100.0 * (dispatcher_time - stub_time) / (program_time - stub_time))
    }

    /// Circulates `count` frames through the candidate and checks that they arrive. Returns the
    /// nanoseconds per frame.
    fn time_frames_in_veth_loop(
        &mut self,
        direction: TrafficDirection,
        frames: &FrameSpec,
        count: u32,
    ) -> Result<f64> {
        self.namespace.enter()?;
        let [uplink_peer, pods_peer] = self.namespace.veth_peer_ifindices;
        let tx_ifindex = if self.kind == ForwarderKind::GeneratorOnly {
            // Send from the uplink directly to its veth peer, bypassing the candidate.
            self.namespace.uplink_ifindex
        } else if direction == TrafficDirection::Reply && self.kind.has_replies_from_local_pods() {
            pods_peer
        } else {
            uplink_peer
        };
        self.generator
            .time_frames_in_veth_loop(self.family, frames, tx_ifindex, count)
    }

    fn client_frames(&self, frame_size: usize, syn: bool) -> Result<FrameSpec> {
        let to = match self.kind {
            ForwarderKind::KernelForwarding | ForwarderKind::NaruNonVip => {
                PacketDestinations::Hosts(NON_SERVICE_POD_SUBNET, SERVICE_PORT)
            }
            _ => PacketDestinations::Services(count_services_with_traffic(self.size)),
        };
        FrameSpec::client_packets(self.family, frame_size, to, syn)
    }

    fn reply_frames(&self, frame_size: usize) -> Result<FrameSpec> {
        let family = self.family;
        let port = if self.kind.performs_dnat() {
            POD_PORT
        } else {
            SERVICE_PORT
        };
        let from = self.kind.destination_subnet().unwrap_or(net::LAN_SUBNET);
        let to = match self.kind {
            ForwarderKind::Naru(_, ForwardingMode::Nat) => net::snat_address(family),
            _ => CLIENT_SUBNET.host_address(family, 0),
        };
        FrameSpec::reply_packets(
            family,
            frame_size,
            (from.first_pod_address(family), port),
            to,
        )
    }
}

// === impl CandidateKind ===

impl ForwarderKind {
    /// Returns whether the candidate creates a conntrack entry for every connection.
    const fn uses_conntrack(self) -> bool {
        matches!(self, Self::Nftables | Self::Iptables)
    }

    /// Returns the subnet of the hosts that client packets finally reach, or `None` if frames keep
    /// the VIP as their destination.
    const fn destination_subnet(self) -> Option<Subnet> {
        match self {
            Self::Naru(_, ForwardingMode::Nat) => Some(REMOTE_POD_SUBNET),
            Self::Naru(_, ForwardingMode::Local) | Self::Nftables | Self::Iptables => {
                Some(LOCAL_POD_SUBNET)
            }
            Self::KernelForwarding | Self::NaruNonVip => Some(NON_SERVICE_POD_SUBNET),
            _ => None,
        }
    }

    /// Returns whether replies pass through the candidate. With DSR they bypass it.
    pub(crate) const fn forwards_replies(self) -> bool {
        !matches!(
            self,
            Self::GeneratorOnly | Self::Naru(_, ForwardingMode::Dsr)
        )
    }

    /// Returns whether replies come from pods on this node and are sent out by the network stack.
    const fn has_replies_from_local_pods(self) -> bool {
        self.forwards_replies() && !matches!(self, Self::XdpTx | Self::Naru(_, ForwardingMode::Nat))
    }

    /// Returns whether the candidate translates the VIP to a backend address.
    const fn performs_dnat(self) -> bool {
        self.destination_subnet().is_some()
            && !matches!(self, Self::KernelForwarding | Self::NaruNonVip)
    }
}
