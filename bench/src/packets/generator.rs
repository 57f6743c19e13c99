//! Loads and controls the eBPF frame generator and its stub programs.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket},
    thread::sleep,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use aya::{
    Ebpf, EbpfLoader,
    maps::{Array, DevMap, MapData, PerCpuArray},
    programs::{SchedClassifier, TcAttachType, Xdp, XdpMode, tc},
};
use lb_common::Family;
use nix::{
    net::if_::if_nametoindex,
    sys::socket::{setsockopt, sockopt::UdpGsoSegment},
};

use super::{frames::FrameSpec, net, netns::run_with_stdin};
use crate::{
    layout::{
        CaptureConfig, CapturedFrame, FLOOD_FRAMES_IN_FLIGHT, FRAMES_IN_FLIGHT, GeneratorConfig,
        MAX_TIMED_LAPS,
    },
    rounds::median,
};

static OBJECT: &[u8] = aya::include_bytes_aligned!(concat!(env!("OUT_DIR"), "/naru-bench-ebpf"));

/// Destination port of the UDP datagrams that start the frame generator's send loop. No socket
/// listens on it.
const DISCARD_PORT: u16 = 9;
/// Interval at which the progress of the circulating frames is read.
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// If no frame arrives for this long, the remaining frames count as lost.
const STALL_TIMEOUT: Duration = Duration::from_secs(1);

/// Number of flows that are sampled to check their destination.
const SAMPLED_FLOWS: u32 = 1 << 8;

/// The addresses of the veth pair on which the frames of a flood circulate.
const FLOOD_LOOP: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)),
    IpAddr::V4(Ipv4Addr::new(192, 0, 2, 2)),
];

const FLOOD_PROGRAM: &str = "bench_flood";
/// Name of the XDP program that counts each arriving frame and sends the next frame in its place.
pub(crate) const SINK_PROGRAM: &str = "bench_next";
/// Name of the variant of [`SINK_PROGRAM`] for a veth whose peer has no XDP program.
pub(crate) const REDIRECTING_SINK_PROGRAM: &str = "bench_next_redirect";
/// Name of the stub TC program that only redirects a packet to the interface that received it.
const STUB_TC_REDIRECT: &str = "bench_tc_redirect";
/// Name of the stub XDP program that only returns `XDP_TX`.
pub(crate) const STUB_TX: &str = "bench_tx";
/// Name of the stub XDP program that only returns `XDP_PASS`.
pub(crate) const STUB_PASS: &str = "bench_pass";

/// The loaded eBPF frame generator and its maps. It writes frames, runs a candidate on them and
/// counts the frames that arrive.
pub(crate) struct FrameGenerator {
    ebpf: Ebpf,
    config: Array<MapData, GeneratorConfig>,
    arrived_frame_count: PerCpuArray<MapData, u64>,
    frames_left_to_send: Array<MapData, u32>,
    tx_ifindex: Array<MapData, u32>,
    flood_frames_left: Array<MapData, u32>,
    flood_devices: DevMap<MapData>,
    lap_times: Array<MapData, [u64; MAX_TIMED_LAPS]>,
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
        for name in [
            FLOOD_PROGRAM,
            SINK_PROGRAM,
            REDIRECTING_SINK_PROGRAM,
            STUB_TX,
            STUB_PASS,
        ] {
            let program: &mut Xdp = ebpf.program_mut(name).context(name)?.try_into()?;
            program.load().with_context(|| format!("loading {name}"))?;
        }
        let mut take_map = |name: &'static str| ebpf.take_map(name).context(name);
        Ok(Self {
            config: Array::try_from(take_map("PLAN")?)?,
            arrived_frame_count: PerCpuArray::try_from(take_map("ARRIVED")?)?,
            frames_left_to_send: Array::try_from(take_map("LEFT")?)?,
            tx_ifindex: Array::try_from(take_map("ENTRY")?)?,
            flood_frames_left: Array::try_from(take_map("FLOOD_LEFT")?)?,
            flood_devices: DevMap::try_from(take_map("FLOOD_DEVICES")?)?,
            lap_times: Array::try_from(take_map("TIMES")?)?,
            capture_config: Array::try_from(take_map("WATCH")?)?,
            captured_frames: Array::try_from(take_map("SEEN")?)?,
            last_captured_frame: Array::try_from(take_map("LAST")?)?,
            ebpf,
        })
    }

    /// Attaches an XDP program to an interface in the calling thread's network namespace. Uses
    /// native mode, because a veth accepts frames sent by XDP only if it has a native XDP program.
    pub(crate) fn attach_xdp(&mut self, name: &'static str, ifindex: u32) -> Result<()> {
        let program: &mut Xdp = self.ebpf.program_mut(name).context(name)?.try_into()?;
        let attached = program.attach_to_if_index(ifindex, XdpMode::Driver);
        attached.with_context(|| format!("attaching {name}"))?;
        Ok(())
    }

    /// Makes an interface in the calling thread's network namespace send every packet back from TC
    /// ingress.
    pub(crate) fn attach_tc_redirect(&mut self, interface: &str) -> Result<()> {
        let program = self.ebpf.program_mut(STUB_TC_REDIRECT);
        let program: &mut SchedClassifier = program.context(STUB_TC_REDIRECT)?.try_into()?;
        program.load().context(STUB_TC_REDIRECT)?;
        // Kernels without TCX need the qdisc.
        tc::qdisc_add_clsact(interface).context("adding the clsact qdisc")?;
        let attached = program.attach(interface, TcAttachType::Ingress);
        attached.with_context(|| format!("attaching {STUB_TC_REDIRECT}"))?;
        Ok(())
    }

    /// Circulates `count` frames, sending a new frame through interface `tx_ifindex` for each frame
    /// that arrives. Returns the nanoseconds per frame.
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
        let uplink = [net::node_address(family), net::router_address(family)];
        send_initial_frames(uplink, frames.frame_len, FRAMES_IN_FLIGHT)?;
        let (mut arrived, mut last_progress) = (0, Instant::now());
        while arrived < u64::from(count) && last_progress.elapsed() < STALL_TIMEOUT {
            let total = self.count_arrived_frames()? - before;
            if total > arrived {
                (arrived, last_progress) = (total, Instant::now());
            }
            if arrived < u64::from(count) {
                sleep(POLL_INTERVAL);
            }
        }
        self.frames_left_to_send.set(0, 0, 0)?;
        // Tolerate 1 % loss: the kernel may drop frames for an unresolved neighbour or a full
        // queue.
        let enough = u64::from(count) - u64::from(count) / 100;
        ensure!(arrived >= enough, "{arrived} of {count} frames arrived");
        self.read_time_per_frame(count, FRAMES_IN_FLIGHT)
    }

    /// Creates the veth pair for floods in the calling thread's network namespace. Their frames will
    /// be sent through interface `tx_ifindex`.
    pub(crate) fn create_flood_loop(&mut self, tx_ifindex: u32) -> Result<()> {
        let [near, far] = FLOOD_LOOP;
        let script = format!(
            "link add flood type veth peer name flood-far
             link set flood addrgenmode none up
             link set flood-far addrgenmode none up
             address add {near}/30 dev flood
             neigh add {far} lladdr 02:00:00:00:00:02 dev flood nud permanent\n"
        );
        run_with_stdin("ip", &["-batch", "-"], &script)?;
        self.attach_xdp(FLOOD_PROGRAM, if_nametoindex("flood-far")?)?;
        self.flood_devices.set(0, tx_ifindex, None, 0)?;
        Ok(self
            .flood_devices
            .set(1, if_nametoindex("flood")?, None, 0)?)
    }

    /// Sends `count` frames, rounded down to whole laps, whether or not they arrive anywhere. Returns
    /// the nanoseconds of all work that a frame causes, without its generation.
    ///
    /// The kernel polls every queue once per lap, so that none overflows.
    pub(crate) fn send_flood(&mut self, frames: &FrameSpec, count: u32) -> Result<f64> {
        self.config.set(0, frames.generator_config, 0)?;
        let mut left = count - count % FLOOD_FRAMES_IN_FLIGHT;
        self.flood_frames_left.set(0, left, 0)?;
        send_initial_frames(FLOOD_LOOP, frames.frame_len, FLOOD_FRAMES_IN_FLIGHT)?;
        let mut last_progress = Instant::now();
        while left > 0 {
            ensure!(
                last_progress.elapsed() < STALL_TIMEOUT,
                "the flood has stalled"
            );
            sleep(POLL_INTERVAL);
            let now_left = self.flood_frames_left.get(&0, 0)?;
            if now_left < left {
                (left, last_progress) = (now_left, Instant::now());
            }
        }
        self.read_time_per_frame(count, FLOOD_FRAMES_IN_FLIGHT)
    }

    /// Returns the median time per frame in the last laps of a run of `count` frames. A lap takes
    /// microseconds, so the median is CPU time: it leaves out the laps that were interrupted.
    fn read_time_per_frame(&self, count: u32, frames_per_lap: u32) -> Result<f64> {
        let laps = ((count / frames_per_lap) as usize).min(MAX_TIMED_LAPS);
        // The timer of the last lap is never stopped.
        let times = self.lap_times.get(&0, 0)?;
        let times = Vec::from_iter(times.iter().take(laps).skip(1).map(|time| *time as f64));
        Ok(median(&times) / f64::from(frames_per_lap))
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

/// Sends the UDP datagrams that become the first circulating frames to a veth's peer. Each
/// has the length of a frame. A single GSO send emits them all; otherwise the first frame would
/// already saturate this core.
fn send_initial_frames([from, to]: [IpAddr; 2], frame_len: usize, count: u32) -> Result<()> {
    let family = if from.is_ipv4() {
        Family::V4
    } else {
        Family::V6
    };
    let payload = frame_len - net::transport_header_offset(family) - 8;
    let socket = UdpSocket::bind(SocketAddr::new(from, 0)).context("binding a UDP socket")?;
    setsockopt(&socket, UdpGsoSegment, &payload.try_into()?).context("setting UDP_SEGMENT")?;
    let to = SocketAddr::new(to, DISCARD_PORT);
    let sent = socket.send_to(&vec![0; payload * count as usize], to);
    sent.context("sending the seed datagrams")?;
    Ok(())
}
