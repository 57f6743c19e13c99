//! Loads and controls the eBPF frame generator and its stub programs.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket},
    panic::resume_unwind,
    sync::atomic::{AtomicUsize, Ordering::SeqCst},
    thread::{self, sleep},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow, ensure};
use aya::{
    Ebpf, EbpfLoader, Pod,
    maps::{Array, DevMap, MapData, PerCpuArray, PerCpuValues},
    programs::{SchedClassifier, TcAttachType, Xdp, XdpMode, tc},
};
use lb_common::Family;
use nix::{
    net::if_::if_nametoindex,
    sys::socket::{setsockopt, sockopt::UdpGsoSegment},
};

use super::{frames::FrameSpec, net, netns::run_with_stdin};
use crate::{
    cores::pin_this_thread,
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

/// The frames that circulate on one core, beside those of other cores.
pub(crate) struct Lane {
    pub(crate) core: usize,
    pub(crate) frames: FrameSpec,
}

/// The loaded eBPF frame generator and its maps. It writes frames, runs a candidate on them and
/// counts the frames that arrive.
pub(crate) struct FrameGenerator {
    ebpf: Ebpf,
    config: PerCpuArray<MapData, GeneratorConfig>,
    arrived_frame_count: PerCpuArray<MapData, u64>,
    frames_left_to_send: PerCpuArray<MapData, u32>,
    tx_ifindex: Array<MapData, u32>,
    flood_frames_left: Array<MapData, u32>,
    flood_devices: DevMap<MapData>,
    lap_times: PerCpuArray<MapData, [u64; MAX_TIMED_LAPS]>,
    capture_config: PerCpuArray<MapData, CaptureConfig>,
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
            config: PerCpuArray::try_from(take_map("PLAN")?)?,
            arrived_frame_count: PerCpuArray::try_from(take_map("ARRIVED")?)?,
            frames_left_to_send: PerCpuArray::try_from(take_map("LEFT")?)?,
            tx_ifindex: Array::try_from(take_map("ENTRY")?)?,
            flood_frames_left: Array::try_from(take_map("FLOOD_LEFT")?)?,
            flood_devices: DevMap::try_from(take_map("FLOOD_DEVICES")?)?,
            lap_times: PerCpuArray::try_from(take_map("TIMES")?)?,
            capture_config: PerCpuArray::try_from(take_map("WATCH")?)?,
            captured_frames: Array::try_from(take_map("SEEN")?)?,
            last_captured_frame: Array::try_from(take_map("LAST")?)?,
            ebpf,
        })
    }

    /// Attaches an XDP program to an interface in the calling thread's network namespace. Uses
    /// native mode, because a veth accepts frames sent by XDP only if it has a native XDP program.
    pub(crate) fn attach_xdp(&mut self, name: &'static str, ifindex: u32) -> Result<()> {
        let program: &mut Xdp = self.ebpf.program_mut(name).context(name)?.try_into()?;
        let attached = program.attach(ifindex, XdpMode::Driver);
        attached.with_context(|| format!("attaching {name}"))?;
        Ok(())
    }

    /// Makes an interface in the calling thread's network namespace send every packet back from TC
    /// ingress.
    pub(crate) fn attach_tc_redirect(&mut self, interface: &str) -> Result<()> {
        let program = self.ebpf.program_mut(STUB_TC_REDIRECT);
        let program: &mut SchedClassifier = program.context(STUB_TC_REDIRECT)?.try_into()?;
        program.load().context(STUB_TC_REDIRECT)?;
        let ifindex = if_nametoindex(interface).with_context(|| interface.to_owned())?;
        // Kernels without TCX need the qdisc.
        tc::qdisc_add_clsact(ifindex).context("adding the clsact qdisc")?;
        let attached = program.attach(ifindex, TcAttachType::Ingress);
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
        set_for_each_cpu(&mut self.config, |_| frames.generator_config)?;
        let uplink = [net::node_address(family), net::router_address(family)];
        let seed = Seed::bind_socket(uplink, frames.frame_len, FRAMES_IN_FLIGHT)?;
        self.time_circulation(tx_ifindex, (1, count), || seed.send_datagrams())
    }

    /// Creates the veth pairs through which `count` lanes get their first frames, in the calling
    /// thread's network namespace. On a shared pair, one core could take the frames of both lanes.
    pub(crate) fn create_lane_entrances(&mut self, count: usize) -> Result<()> {
        for number in 0..count {
            let name = format!("lane{number}");
            self.create_seeded_veth_pair(&name, list_lane_addresses(number), SINK_PROGRAM)?;
        }
        Ok(())
    }

    /// Circulates `count` frames in each of the `lanes` at the same time. Interface `tx_ifindex` needs
    /// a queue for each core. Returns the nanoseconds that a core takes per frame.
    pub(crate) fn time_lanes(
        &mut self,
        lanes: &[Lane],
        tx_ifindex: u32,
        count: u32,
    ) -> Result<f64> {
        let first = lanes.first().context("no lane")?;
        set_for_each_cpu(&mut self.config, |cpu| {
            let lane = lanes.iter().find(|lane| lane.core == cpu);
            lane.unwrap_or(first).frames.generator_config
        })?;
        let seeds = lanes.iter().enumerate().map(|(number, lane)| {
            let addresses = list_lane_addresses(number);
            let seed = Seed::bind_socket(addresses, lane.frames.frame_len, FRAMES_IN_FLIGHT)?;
            Ok((lane.core, seed))
        });
        let seeds = seeds.collect::<Result<Vec<_>>>()?;
        self.time_circulation(tx_ifindex, (lanes.len() as u32, count), || {
            send_seeds_at_once(&seeds)
        })
    }

    /// Lets `start` send the first frames, and waits until `count_per_core` frames have arrived on each
    /// of `cores` cores. Returns the nanoseconds that a core takes per frame.
    fn time_circulation(
        &mut self,
        tx_ifindex: u32,
        (cores, count_per_core): (u32, u32),
        start: impl FnOnce() -> Result<()>,
    ) -> Result<f64> {
        self.tx_ifindex.set(0, &tx_ifindex, 0)?;
        self.clear_lap_times()?;
        let (before, count) = (self.count_arrived_frames()?, cores * count_per_core);
        set_for_each_cpu(&mut self.frames_left_to_send, |_| count_per_core)?;
        start()?;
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
        set_for_each_cpu(&mut self.frames_left_to_send, |_| 0)?;
        // Tolerate 1 % loss: the kernel may drop frames for an unresolved neighbour or a full
        // queue.
        let enough = u64::from(count) - u64::from(count) / 100;
        ensure!(arrived >= enough, "{arrived} of {count} frames arrived");
        self.read_time_per_frame(count_per_core, FRAMES_IN_FLIGHT)
    }

    /// Creates the veth pair for floods in the calling thread's network namespace. Their frames will
    /// be sent through interface `tx_ifindex`.
    pub(crate) fn create_flood_loop(&mut self, tx_ifindex: u32) -> Result<()> {
        self.create_seeded_veth_pair("flood", FLOOD_LOOP, FLOOD_PROGRAM)?;
        self.flood_devices.set(0, tx_ifindex, None, 0)?;
        Ok(self
            .flood_devices
            .set(1, if_nametoindex("flood")?, None, 0)?)
    }

    /// Creates a veth pair on which datagrams from the address `near` to `far` reach `program`.
    fn create_seeded_veth_pair(
        &mut self,
        name: &str,
        [near, far]: [IpAddr; 2],
        program: &'static str,
    ) -> Result<()> {
        let script = format!(
            "link add {name} type veth peer name {name}-far
             link set {name} addrgenmode none up
             link set {name}-far addrgenmode none up
             address add {near}/30 dev {name}
             neigh add {far} lladdr 02:00:00:00:00:02 dev {name} nud permanent\n"
        );
        run_with_stdin("ip", &["-batch", "-"], &script)?;
        self.attach_xdp(program, if_nametoindex(format!("{name}-far").as_str())?)
    }

    /// Sends `count` frames, rounded down to whole laps, whether or not they arrive anywhere. Returns
    /// the nanoseconds of all work that a frame causes, without its generation.
    ///
    /// The kernel polls every queue once per lap, so that none overflows.
    pub(crate) fn send_flood(&mut self, frames: &FrameSpec, count: u32) -> Result<f64> {
        set_for_each_cpu(&mut self.config, |_| frames.generator_config)?;
        self.clear_lap_times()?;
        let mut left = count - count % FLOOD_FRAMES_IN_FLIGHT;
        self.flood_frames_left.set(0, &left, 0)?;
        Seed::bind_socket(FLOOD_LOOP, frames.frame_len, FLOOD_FRAMES_IN_FLIGHT)?
            .send_datagrams()?;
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

    fn clear_lap_times(&mut self) -> Result<()> {
        set_for_each_cpu(&mut self.lap_times, |_| [0; MAX_TIMED_LAPS])
    }

    /// Returns the median time per frame in the last laps of a run of `count` frames. A lap takes
    /// microseconds, so the median is CPU time: it leaves out the laps that were interrupted.
    fn read_time_per_frame(&self, count: u32, frames_per_lap: u32) -> Result<f64> {
        let laps = ((count / frames_per_lap) as usize).min(MAX_TIMED_LAPS);
        let times_by_cpu = self.lap_times.get(&0, 0)?;
        // The timer of the last lap is never stopped, and a CPU without frames has only zeros.
        let times = times_by_cpu
            .iter()
            .flat_map(|times| times.iter().take(laps).skip(1));
        let times = Vec::from_iter(times.filter(|time| **time != 0).map(|time| *time as f64));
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
            first_index: 0,
        };
        set_for_each_cpu(&mut self.capture_config, |_| config)
    }

    /// Makes the receiving XDP program record `flows` requests of each lane, one lane after the other.
    pub(crate) fn capture_lanes(&mut self, lanes: &[Lane], flows: u32) -> Result<()> {
        set_for_each_cpu(&mut self.capture_config, |cpu| {
            let number = lanes.iter().position(|lane| lane.core == cpu);
            CaptureConfig {
                mode: CaptureConfig::ALL_FRAMES,
                flow_mask: flows - 1,
                first_index: number.unwrap_or_default() as u32 * flows,
                ..CaptureConfig::default()
            }
        })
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

fn set_for_each_cpu<T: Pod>(
    map: &mut PerCpuArray<MapData, T>,
    value_for_cpu: impl Fn(usize) -> T,
) -> Result<()> {
    let cpus = aya::util::nr_cpus().map_err(|(path, error)| anyhow!("{path}: {error}"))?;
    let values =
        PerCpuValues::try_from(Vec::from_iter((0..cpus.get() as usize).map(value_for_cpu)))?;
    Ok(map.set(0, values, 0)?)
}

/// Returns the addresses of the veth pair through which lane `number` gets its first frames.
fn list_lane_addresses(number: usize) -> [IpAddr; 2] {
    [1, 2].map(|host| Ipv4Addr::new(198, 51, 100, 4 * number as u8 + host).into())
}

/// Sends each seed from its core. The threads spin until all are ready, because a lane would finish
/// much of its work while another thread wakes up.
fn send_seeds_at_once(seeds: &[(usize, Seed)]) -> Result<()> {
    let ready_threads = AtomicUsize::new(0);
    let send = |(core, seed): &(usize, Seed)| {
        let pinned = pin_this_thread(*core);
        ready_threads.fetch_add(1, SeqCst);
        while ready_threads.load(SeqCst) < seeds.len() {
            thread::yield_now();
        }
        pinned.and_then(|()| seed.send_datagrams())
    };
    thread::scope(|scope| {
        let threads = Vec::from_iter(seeds.iter().map(|seed| scope.spawn(|| send(seed))));
        let mut outcomes = threads.into_iter().map(thread::ScopedJoinHandle::join);
        outcomes.try_for_each(|outcome| outcome.unwrap_or_else(|panic| resume_unwind(panic)))
    })
}

/// The UDP datagrams that become the first circulating frames. Each has the length of a frame. A single
/// GSO send emits them all; otherwise the first frame would already saturate the core.
struct Seed {
    socket: UdpSocket,
    destination: SocketAddr,
    payloads: Vec<u8>,
}

impl Seed {
    fn bind_socket([from, to]: [IpAddr; 2], frame_len: usize, count: u32) -> Result<Self> {
        let payload_len = frame_len - net::transport_header_offset(Family::of(from)) - 8;
        let socket = UdpSocket::bind(SocketAddr::new(from, 0)).context("binding a UDP socket")?;
        setsockopt(&socket, UdpGsoSegment, &payload_len.try_into()?)
            .context("setting UDP_SEGMENT")?;
        Ok(Self {
            socket,
            destination: SocketAddr::new(to, DISCARD_PORT),
            payloads: vec![0; payload_len * count as usize],
        })
    }

    fn send_datagrams(&self) -> Result<()> {
        let sent = self.socket.send_to(&self.payloads, self.destination);
        sent.map(drop).context("sending the seed datagrams")
    }
}
