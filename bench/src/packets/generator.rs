//! The generator of frames, and the stubs that nothing is cheaper than.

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

use super::{frames::Frames, net};
use crate::{
    layout::{Plan, Seen, Watch},
    rounds::quantile,
};

static OBJECT: &[u8] = aya::include_bytes_aligned!(concat!(env!("OUT_DIR"), "/naru-bench-ebpf"));

/// Frames that circulate. One call can send so many of any length.
const BATCH: usize = 32;
/// The port of the datagrams that become these frames: nobody listens there.
const DISCARD: u16 = 9;
/// How many times `TIMES` has room for: one for each round of all frames.
const STEPS: usize = 1 << 14;
/// Parts of a program's test runs, each of which is timed.
const PARTS: u32 = 16;
/// Frames that do not move for so long are lost.
const STALLED: Duration = Duration::from_millis(200);

/// How many flows are looked at, to see where they go.
const SAMPLE: u32 = 1 << 12;

const GENERATE: &str = "bench_generate";
const GENERATE_TC: &str = "bench_generate_tc";
/// Has the frames that arrive followed by others.
pub(crate) const NEXT_FRAME: &str = "bench_next";
/// A program that sends back whatever comes, and does nothing else.
pub(crate) const STUB_TX: &str = "bench_tx";
/// One that passes everything.
pub(crate) const STUB_PASS: &str = "bench_pass";
/// The same for TC.
pub(crate) const STUB_PASS_TC: &str = "bench_pass_tc";

/// What becomes of a frame at XDP, by its number.
pub(crate) const ABORTED: u32 = 0;
/// See [`ABORTED`].
pub(crate) const PASS: u32 = 2;
/// See [`ABORTED`].
pub(crate) const TX: u32 = 3;
/// What becomes of a frame at TC that goes on to the next program: `TCX_NEXT`, -1.
pub(crate) const NEXT: u32 = u32::MAX;

/// Writes frames, runs a candidate on each, and counts those that arrive.
pub(crate) struct Generator {
    ebpf: Ebpf,
    plan: Array<MapData, Plan>,
    candidate: ProgramArray<MapData>,
    classifier: ProgramArray<MapData>,
    arrived: PerCpuArray<MapData, u64>,
    left: Array<MapData, u32>,
    entry: Array<MapData, u32>,
    times: Array<MapData, [u64; STEPS]>,
    watch: Array<MapData, Watch>,
    seen: Array<MapData, Seen>,
    last: Array<MapData, Seen>,
}

impl Generator {
    /// Loads it for so many flows at most.
    pub(crate) fn load(flows: u32) -> Result<Self> {
        let mut loader = EbpfLoader::new();
        let mut ebpf = loader
            .map_max_entries("SEEN", flows)
            .load(OBJECT)
            .context("loading the generator")?;
        for name in [GENERATE, NEXT_FRAME, STUB_TX, STUB_PASS] {
            let program: &mut Xdp = ebpf.program_mut(name).context(name)?.try_into()?;
            program.load().with_context(|| format!("loading {name}"))?;
        }
        for name in [GENERATE_TC, STUB_PASS_TC] {
            let program: &mut SchedClassifier = ebpf.program_mut(name).context(name)?.try_into()?;
            program.load().with_context(|| format!("loading {name}"))?;
        }
        let mut take = |name: &'static str| ebpf.take_map(name).context(name);
        Ok(Self {
            plan: Array::try_from(take("PLAN")?)?,
            candidate: ProgramArray::try_from(take("CANDIDATE")?)?,
            classifier: ProgramArray::try_from(take("CLASSIFIER")?)?,
            arrived: PerCpuArray::try_from(take("ARRIVED")?)?,
            left: Array::try_from(take("LEFT")?)?,
            entry: Array::try_from(take("ENTRY")?)?,
            times: Array::try_from(take("TIMES")?)?,
            watch: Array::try_from(take("WATCH")?)?,
            seen: Array::try_from(take("SEEN")?)?,
            last: Array::try_from(take("LAST")?)?,
            ebpf,
        })
    }

    /// A stub, to be run as a candidate is.
    pub(crate) fn stub(&self, name: &str) -> Result<ProgramFd> {
        let program = self.ebpf.program(name).context("no such stub")?;
        Ok(program.fd()?.try_clone()?)
    }

    /// Has a program meet what comes in by a device of this thread's namespace. Native XDP, without
    /// which a veth device does not take what XDP sends to it.
    pub(crate) fn attach(&mut self, name: &'static str, ifindex: u32) -> Result<()> {
        let program: &mut Xdp = self.ebpf.program_mut(name).context(name)?.try_into()?;
        let attached = program.attach_to_if_index(ifindex, XdpMode::Driver);
        attached.with_context(|| format!("attaching {name}"))?;
        Ok(())
    }

    /// Lets so many frames go their way, one after the other in place of those that have
    /// arrived. `entry` is the device that they are sent by. Gives the nanoseconds that each took.
    ///
    /// That is the time of a fast round of all frames, which nine out of ten exceed: what else runs on
    /// this core disturbs many.
    pub(crate) fn circulate(
        &mut self,
        family: Family,
        frames: &Frames,
        entry: u32,
        count: u32,
    ) -> Result<f64> {
        self.plan.set(0, frames.plan, 0)?;
        self.entry.set(0, entry, 0)?;
        let before = self.arrived()?;
        self.left.set(0, count, 0)?;
        begin(family, frames.len)?;
        let (mut arrived, mut moved) = (0, Instant::now());
        while arrived < u64::from(count) && moved.elapsed() < STALLED {
            sleep(Duration::from_millis(1));
            let now = self.arrived()? - before;
            if now > arrived {
                (arrived, moved) = (now, Instant::now());
            }
        }
        self.left.set(0, 0, 0)?;
        // A few may be lost where the kernel drops them for a neighbour or a full queue.
        let enough = u64::from(count) - u64::from(count) / 100;
        ensure!(arrived >= enough, "{arrived} of {count} frames arrived");
        // The index is how many rounds were left, and falls with time.
        let times = self.times.get(&0, 0)?;
        let rounds = (count as usize / BATCH + 1).min(STEPS);
        let each = times[1..rounds].windows(2);
        let each = each.map(|it| it[0].saturating_sub(it[1]) as f64 / BATCH as f64);
        Ok(quantile(&each.collect::<Vec<_>>(), 0.1))
    }

    /// Runs a program on so many frames that come in by a device, and nothing comes of it. Gives
    /// the nanoseconds that each took in a fast part of the runs, and what became of the last.
    pub(crate) fn run(
        &mut self,
        hook: Hook,
        candidate: &ProgramFd,
        frames: &Frames,
        ifindex: u32,
        count: u32,
    ) -> Result<(f64, u32)> {
        self.plan.set(0, frames.plan, 0)?;
        // The kernel looks at the first one's Ethernet type before the generator runs.
        let words = frames.plan.template.iter().flat_map(|it| it.to_ne_bytes());
        let mut frame: Vec<u8> = words.take(frames.len).collect();
        frame.resize(frames.len, 0);
        let context = match hook {
            Hook::Xdp => {
                self.candidate.set(0, candidate, 0)?;
                xdp_context(frames.len as u32, ifindex)
            }
            Hook::TcIngress | Hook::TcEgress => {
                self.classifier.set(0, candidate, 0)?;
                tc_context(ifindex)
            }
        };
        let (mut times, mut action) = (Vec::new(), ABORTED);
        for _ in 0..PARTS {
            let options = TestRunOptions {
                data_in: Some(&frame),
                ctx_in: Some(&context),
                repeat: count / PARTS,
                ..TestRunOptions::new()
            };
            let program = |name| self.ebpf.program(name).context(name);
            let result = match hook {
                Hook::Xdp => <&Xdp>::try_from(program(GENERATE)?)?.test_run(options)?,
                Hook::TcIngress | Hook::TcEgress => {
                    <&SchedClassifier>::try_from(program(GENERATE_TC)?)?.test_run(options)?
                }
            };
            times.push(result.duration.as_nanos() as f64);
            action = result.return_value;
        }
        Ok((quantile(&times, 0.1), action))
    }

    /// How many frames have arrived since it was loaded.
    pub(crate) fn arrived(&self) -> Result<u64> {
        Ok(self.arrived.get(&0, 0)?.iter().sum())
    }

    /// What the sink takes down from now on, of this many flows.
    pub(crate) fn watch(&mut self, what: u32, flows: u32, replies: bool) -> Result<()> {
        let watch = Watch {
            what,
            taken: 0,
            mask: flows - 1,
            replies: replies.into(),
        };
        Ok(self.watch.set(0, watch, 0)?)
    }

    /// The last frame that arrived.
    pub(crate) fn last(&self) -> Result<Seen> {
        let seen = self.last.get(&0, 0)?;
        ensure!(seen.there == 1, "no frame arrived");
        Ok(seen)
    }

    /// Some of the frames of so many flows that arrived, from all over them.
    pub(crate) fn some(&self, flows: u32) -> Result<Vec<Seen>> {
        let step = (flows / SAMPLE).max(1) as usize;
        let places = (0..flows).step_by(step);
        places.map(|place| Ok(self.seen.get(&place, 0)?)).collect()
    }
}

/// Sends the datagrams that become the first frames, to the far end of the uplink. They are of
/// the frames' length. One call sends all, which the kernel takes apart: else the first one would
/// already keep this core busy.
fn begin(family: Family, len: usize) -> Result<()> {
    let payload = len - net::transport(family) - 8;
    let socket = UdpSocket::bind(SocketAddr::new(net::node(family), 0)).context("a socket")?;
    setsockopt(&socket, UdpGsoSegment, &payload.try_into()?).context("segments")?;
    let to = SocketAddr::new(net::router(family), DISCARD);
    let sent = socket.send_to(&vec![0; payload * BATCH], to);
    sent.context("the first frames")?;
    Ok(())
}

/// `struct xdp_md`: data, data_end, data_meta, ingress_ifindex, rx_queue_index, egress_ifindex.
fn xdp_context(len: u32, ifindex: u32) -> Vec<u8> {
    let words = [0, len, 0, ifindex, 0, 0];
    words.into_iter().flat_map(u32::to_ne_bytes).collect()
}

/// `struct __sk_buff`, in which the eleventh word is the device.
fn tc_context(ifindex: u32) -> Vec<u8> {
    let words = (0..48).map(|word| if word == 10 { ifindex } else { 0 });
    words.flat_map(u32::to_ne_bytes).collect()
}
