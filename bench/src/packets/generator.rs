//! Loads and controls the eBPF frame generator, and the minimal stub programs that serve as
//! baselines.

use std::{
    net::{SocketAddr, UdpSocket},
    thread::sleep,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use aya::{
    Ebpf, EbpfLoader,
    maps::{Array, MapData, PerCpuArray, ProgramArray},
    programs::{ProgramFd, SchedClassifier, TestRun, TestRunOptions, Xdp, XdpMode},
};
use lb_common::{Family, Hook};
use nix::sys::socket::{setsockopt, sockopt::UdpGsoSegment};

use super::{frames::FrameSpec, net};
use crate::{
    layout::{CaptureConfig, CapturedFrame, GeneratorConfig},
    rounds::quantile,
};

static OBJECT: &[u8] = aya::include_bytes_aligned!(concat!(env!("OUT_DIR"), "/naru-bench-ebpf"));

/// Number of frames in circulation. One UDP GSO send can carry this many segments of any frame
/// length.
const FRAMES_IN_FLIGHT: usize = 32;
/// Destination port of the UDP datagrams that start the frame generator's send loop. No socket
/// listens on it.
const DISCARD_PORT: u16 = 9;
/// Capacity of the `TIMES` map, which gets one timestamp each time the batch of in-flight frames
/// has gone around the veth loop.
const MAX_TIMESTAMPS: usize = 1 << 14;
/// Number of separately timed batches into which a program's test runs are split.
const TEST_RUN_BATCHES: u32 = 16;
/// If no frame arrives for this long, the remaining frames count as lost.
const STALL_TIMEOUT: Duration = Duration::from_millis(200);

/// Number of flows that are sampled to check their destination.
const SAMPLED_FLOWS: u32 = 1 << 12;

const XDP_GENERATOR_PROGRAM: &str = "bench_generate";
const TC_GENERATOR_PROGRAM: &str = "bench_generate_tc";
/// Name of the XDP program that counts each arriving frame and sends the next frame in its place.
pub(crate) const SINK_PROGRAM: &str = "bench_next";
/// Name of the stub XDP program that only returns `XDP_TX`.
pub(crate) const STUB_TX: &str = "bench_tx";
/// Name of the stub XDP program that only returns `XDP_PASS`.
pub(crate) const STUB_PASS: &str = "bench_pass";
/// Name of the stub TC program that only returns `TC_ACT_OK`.
pub(crate) const STUB_PASS_TC: &str = "bench_pass_tc";

/// The XDP action code that reports a program error.
pub(crate) const XDP_ABORTED: u32 = 0;
/// The XDP action code that passes the frame to the network stack.
pub(crate) const XDP_PASS: u32 = 2;
/// The XDP action code that sends the frame back out of the receiving interface.
pub(crate) const XDP_TX: u32 = 3;
/// The TC action code (-1) that passes the packet to the next program.
pub(crate) const TCX_NEXT: u32 = u32::MAX;

/// The loaded eBPF frame generator and its maps. It writes frames, runs a candidate on them and
/// counts the frames that arrive.
pub(crate) struct FrameGenerator {
    ebpf: Ebpf,
    config: Array<MapData, GeneratorConfig>,
    xdp_program_under_test: ProgramArray<MapData>,
    tc_program_under_test: ProgramArray<MapData>,
    arrived_frame_count: PerCpuArray<MapData, u64>,
    frames_left_to_send: Array<MapData, u32>,
    tx_ifindex: Array<MapData, u32>,
    frame_batch_timestamps: Array<MapData, [u64; MAX_TIMESTAMPS]>,
    capture_config: Array<MapData, CaptureConfig>,
    captured_frames: Array<MapData, CapturedFrame>,
    last_captured_frame: Array<MapData, CapturedFrame>,
}

impl FrameGenerator {
    /// Loads the generator's programs, with capacity to capture one frame for each of `max_flows`
    /// flows.
    pub(crate) fn load(max_flows: u32) -> Result<Self> {
        let mut loader = EbpfLoader::new();
        let mut ebpf = loader
            .map_max_entries("SEEN", max_flows)
            .load(OBJECT)
            .context("loading the generator")?;
        for name in [XDP_GENERATOR_PROGRAM, SINK_PROGRAM, STUB_TX, STUB_PASS] {
            let program: &mut Xdp = ebpf.program_mut(name).context(name)?.try_into()?;
            program.load().with_context(|| format!("loading {name}"))?;
        }
        for name in [TC_GENERATOR_PROGRAM, STUB_PASS_TC] {
            let program: &mut SchedClassifier = ebpf.program_mut(name).context(name)?.try_into()?;
            program.load().with_context(|| format!("loading {name}"))?;
        }
        let mut take_map = |name: &'static str| ebpf.take_map(name).context(name);
        Ok(Self {
            config: Array::try_from(take_map("PLAN")?)?,
            xdp_program_under_test: ProgramArray::try_from(take_map("CANDIDATE")?)?,
            tc_program_under_test: ProgramArray::try_from(take_map("CLASSIFIER")?)?,
            arrived_frame_count: PerCpuArray::try_from(take_map("ARRIVED")?)?,
            frames_left_to_send: Array::try_from(take_map("LEFT")?)?,
            tx_ifindex: Array::try_from(take_map("ENTRY")?)?,
            frame_batch_timestamps: Array::try_from(take_map("TIMES")?)?,
            capture_config: Array::try_from(take_map("WATCH")?)?,
            captured_frames: Array::try_from(take_map("SEEN")?)?,
            last_captured_frame: Array::try_from(take_map("LAST")?)?,
            ebpf,
        })
    }

    /// Returns the file descriptor of a stub program, so that it can be measured like a candidate.
    pub(crate) fn baseline_program_fd(&self, name: &str) -> Result<ProgramFd> {
        let program = self.ebpf.program(name).context("no such stub")?;
        Ok(program.fd()?.try_clone()?)
    }

    /// Attaches an XDP program to an interface in the calling thread's network namespace. Uses
    /// native mode, because a veth accepts frames sent by XDP only if it has a native XDP program.
    pub(crate) fn attach_xdp(&mut self, name: &'static str, ifindex: u32) -> Result<()> {
        let program: &mut Xdp = self.ebpf.program_mut(name).context(name)?.try_into()?;
        let attached = program.attach_to_if_index(ifindex, XdpMode::Driver);
        attached.with_context(|| format!("attaching {name}"))?;
        Ok(())
    }

    /// Circulates `count` frames, sending a new frame through interface `tx_ifindex` for each frame
    /// that arrives. Returns the nanoseconds per frame.
    ///
    /// The result is the 10th percentile over all laps, because other tasks on the same core slow
    /// down many of them.
    pub(crate) fn time_frames_in_veth_loop(
        &mut self,
        family: Family,
        frames: &FrameSpec,
        tx_ifindex: u32,
        count: u32,
    ) -> Result<f64> {
        self.config.set(0, frames.generator_config, 0)?;
        self.tx_ifindex.set(0, tx_ifindex, 0)?;
        let before = self.count_arrived_frames()?;
        self.frames_left_to_send.set(0, count, 0)?;
        send_initial_frames(family, frames.frame_len)?;
        let (mut arrived, mut last_progress) = (0, Instant::now());
        while arrived < u64::from(count) && last_progress.elapsed() < STALL_TIMEOUT {
            sleep(Duration::from_millis(1));
            let total = self.count_arrived_frames()? - before;
            if total > arrived {
                (arrived, last_progress) = (total, Instant::now());
            }
        }
        self.frames_left_to_send.set(0, 0, 0)?;
        // Tolerate 1 % loss: the kernel may drop frames for an unresolved neighbour or a full
        // queue.
        let enough = u64::from(count) - u64::from(count) / 100;
        ensure!(arrived >= enough, "{arrived} of {count} frames arrived");
        // Timestamps are indexed by the number of remaining laps, so later ones have lower indices.
        let timestamps = self.frame_batch_timestamps.get(&0, 0)?;
        let laps = (count as usize / FRAMES_IN_FLIGHT + 1).min(MAX_TIMESTAMPS);
        let pairs = timestamps[1..laps].windows(2);
        let frame_times =
            pairs.map(|pair| pair[0].saturating_sub(pair[1]) as f64 / FRAMES_IN_FLIGHT as f64);
        Ok(quantile(&frame_times.collect::<Vec<_>>(), 0.1))
    }

    /// Runs a program on `count` generated frames with `BPF_PROG_TEST_RUN`, as if they arrived on
    /// `ifindex`. No frame is transmitted. Returns the nanoseconds per frame (10th percentile of
    /// the batches) and the action for the last frame.
    pub(crate) fn time_with_bpf_prog_test_run(
        &mut self,
        hook: Hook,
        candidate: &ProgramFd,
        frames: &FrameSpec,
        ifindex: u32,
        count: u32,
    ) -> Result<(f64, u32)> {
        self.config.set(0, frames.generator_config, 0)?;
        // The kernel reads the EtherType of the input frame before the generator runs, so start
        // with the template.
        let template_bytes = frames
            .generator_config
            .template
            .iter()
            .flat_map(|word| word.to_ne_bytes());
        let mut frame: Vec<u8> = template_bytes.take(frames.frame_len).collect();
        frame.resize(frames.frame_len, 0);
        let context = match hook {
            Hook::Xdp => {
                self.xdp_program_under_test.set(0, candidate, 0)?;
                xdp_context(frames.frame_len as u32, ifindex)
            }
            Hook::TcIngress | Hook::TcEgress => {
                self.tc_program_under_test.set(0, candidate, 0)?;
                tc_context(ifindex)
            }
        };
        let (mut times, mut action) = (Vec::new(), XDP_ABORTED);
        for _ in 0..TEST_RUN_BATCHES {
            let options = TestRunOptions {
                data_in: Some(&frame),
                ctx_in: Some(&context),
                repeat: count / TEST_RUN_BATCHES,
                ..TestRunOptions::new()
            };
            let program = |name| self.ebpf.program(name).context(name);
            let result = match hook {
                Hook::Xdp => {
                    <&Xdp>::try_from(program(XDP_GENERATOR_PROGRAM)?)?.test_run(options)?
                }
                Hook::TcIngress | Hook::TcEgress => {
                    <&SchedClassifier>::try_from(program(TC_GENERATOR_PROGRAM)?)?
                        .test_run(options)?
                }
            };
            times.push(result.duration.as_nanos() as f64);
            action = result.return_value;
        }
        Ok((quantile(&times, 0.1), action))
    }

    /// Returns the number of frames that have arrived at the generator's receiving XDP program
    /// since it was loaded.
    pub(crate) fn count_arrived_frames(&self) -> Result<u64> {
        Ok(self.arrived_frame_count.get(&0, 0)?.iter().sum())
    }

    /// Sets which frames the generator's receiving XDP program records (none, every frame or the
    /// last frame) for `flows` flows.
    pub(crate) fn set_capture_mode(&mut self, mode: u32, flows: u32, replies: bool) -> Result<()> {
        let config = CaptureConfig {
            mode,
            frames_captured: 0,
            flow_mask: flows - 1,
            frames_are_replies: replies.into(),
        };
        Ok(self.capture_config.set(0, config, 0)?)
    }

    /// Returns the last frame that the generator's receiving XDP program recorded. Fails if it
    /// recorded none.
    pub(crate) fn read_last_frame(&self) -> Result<CapturedFrame> {
        let frame = self.last_captured_frame.get(&0, 0)?;
        ensure!(frame.valid == 1, "no frame arrived");
        Ok(frame)
    }

    /// Returns an evenly spaced sample of the frames captured for `flows` flows.
    pub(crate) fn sample_captured_frames(&self, flows: u32) -> Result<Vec<CapturedFrame>> {
        let step = (flows / SAMPLED_FLOWS).max(1) as usize;
        let indices = (0..flows).step_by(step);
        indices
            .map(|index| Ok(self.captured_frames.get(&index, 0)?))
            .collect()
    }
}

/// Sends the UDP datagrams that become the first circulating frames to the uplink's veth peer. Each
/// has the length of a frame. A single GSO send emits them all; otherwise the first frame would
/// already saturate this core.
fn send_initial_frames(family: Family, frame_len: usize) -> Result<()> {
    let payload = frame_len - net::transport_header_offset(family) - 8;
    let socket = UdpSocket::bind(SocketAddr::new(net::node_address(family), 0))
        .context("binding a UDP socket")?;
    setsockopt(&socket, UdpGsoSegment, &payload.try_into()?).context("setting UDP_SEGMENT")?;
    let to = SocketAddr::new(net::router_address(family), DISCARD_PORT);
    let sent = socket.send_to(&vec![0; payload * FRAMES_IN_FLIGHT], to);
    sent.context("sending the seed datagrams")?;
    Ok(())
}

/// Builds a `struct xdp_md` for a test run. Its fields are data, data_end, data_meta,
/// ingress_ifindex, rx_queue_index and egress_ifindex.
fn xdp_context(len: u32, ifindex: u32) -> Vec<u8> {
    let words = [0, len, 0, ifindex, 0, 0];
    words.into_iter().flat_map(u32::to_ne_bytes).collect()
}

/// Builds a `struct __sk_buff` for a test run, with only `ifindex` (the eleventh 32-bit word) set.
fn tc_context(ifindex: u32) -> Vec<u8> {
    let words = (0..48).map(|word| if word == 10 { ifindex } else { 0 });
    words.flat_map(u32::to_ne_bytes).collect()
}
