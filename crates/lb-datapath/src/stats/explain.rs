//! Runs packets through the loaded programs: as dry runs, which explain what would happen and change nothing (see
//! [`lb_common::trace`]), and for real in tests.

use std::net::{IpAddr, SocketAddr};

use aya::programs::{ProgramFd, SchedClassifier, TestRun, TestRunOptions, TestRunResult, Xdp};
use etherparse::{IpNumber, PacketBuilder};
use lb_common::{Backend, DryRunTrace, Hook, Protocol, Tuple, Verdict, trace::DRY_RUN_IFINDEX_BIT};
use lb_model::format_error_chain;

use crate::{
    Datapath, Links,
    error::{DatapathError, Result},
    kernel::syscall::repeat_interrupted_call,
    load::{TC_EGRESS, TC_FROM_POD, TC_INGRESS, TC_TO_POD, XDP},
};

/// Describes the packet for a dry run: the first packet of a client's flow.
#[derive(Clone, Copy, Debug)]
pub struct TestPacket {
    /// The packet's source address and port.
    pub client: SocketAddr,
    /// The packet's destination address and port, normally a VIP and a service port.
    pub frontend: SocketAddr,
    /// The transport protocol. For TCP the packet is a SYN.
    pub protocol: Protocol,
    /// Index of the interface on which the packet arrives.
    pub ifindex: u32,
    /// MAC address of the ingress interface, used as the frame's destination.
    pub ingress_mac: [u8; 6],
}

/// The result of a dry run: how the BPF program would handle a packet.
#[derive(Clone, Copy, Debug)]
pub struct DryRunResult {
    /// The verdict that the packet would get.
    pub verdict: Verdict,
    /// Index of the service whose frontend matched.
    pub service_index: Option<u32>,
    /// Index of the consulted slot within the service's table, if a slot was consulted.
    pub lookup_slot_index: Option<u32>,
    /// The backend that would receive the packet, if any, with the port on which it would.
    pub backend: Option<Backend>,
    /// Whether the backend came from an existing flow table entry instead of being chosen by the
    /// load-balancing algorithm.
    pub matched_existing_flow: bool,
    /// The packet's tuple as it would be sent on, or `None` if it is for no backend or client, or has no route there.
    pub tuple_after_nat: Option<Tuple>,
    /// The tuple of the outer GUE header, or `None` if the packet would not be encapsulated.
    pub outer_gue_tuple: Option<Tuple>,
    /// Index of the egress interface, or `None` if the packet would be passed to the host's stack.
    pub egress_ifindex: Option<u32>,
}

/// A TC program on the host side of a pod's veth pair, or on Naru's veth pair for the node's own
/// processes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VethProgram {
    /// The ingress program, for packets that a pod or the node has sent.
    FromPod,
    /// The egress program, for packets that are about to enter a pod or the node veth.
    ToPod,
}

impl Datapath {
    /// Builds a frame for `packet` and makes a dry run with it.
    pub fn dry_run_packet(&mut self, packet: &TestPacket) -> Result<DryRunResult> {
        self.dry_run_frame(&build_test_frame(packet)?, packet.ifindex)
    }

    /// Makes a dry run with a frame, as if it had arrived on interface `ifindex`.
    pub fn dry_run_frame(&mut self, frame: &[u8], ifindex: u32) -> Result<DryRunResult> {
        let trace = self.dry_run_and_read_trace(frame, ifindex)?;
        let verdict =
            Verdict::from_number(trace.verdict).ok_or_else(|| DatapathError::TestRun {
                reason: format!("the program reports an unknown verdict {}", trace.verdict),
            })?;
        let backend = self
            .services
            .cached_map_state
            .backends
            .get(trace.backend.index())
            .filter(|backend| backend.id == trace.backend);
        Ok(DryRunResult {
            verdict,
            service_index: trace.service_index_plus_one.checked_sub(1),
            lookup_slot_index: trace.slot_index_plus_one.checked_sub(1),
            backend: backend.copied().map(|mut backend| {
                backend.port = backend.target_port_for(trace.tuple_before_nat.dst_port);
                backend
            }),
            matched_existing_flow: trace.matched_existing_flow != 0,
            tuple_after_nat: Some(trace.tuple_after_nat).filter(|to| *to != Tuple::default()),
            outer_gue_tuple: Some(trace.outer_gue_tuple).filter(|outer| *outer != Tuple::default()),
            egress_ifindex: Some(trace.egress_ifindex).filter(|&index| index != 0),
        })
    }

    /// TC ingress makes every dry run. It also has the last word behind XDP, which runs the same stages and leaves
    /// it the packets that it cannot send.
    fn dry_run_and_read_trace(&mut self, frame: &[u8], ifindex: u32) -> Result<DryRunTrace> {
        let program = self.links.load_program::<SchedClassifier>(TC_INGRESS)?;
        let output = test_run(program, frame, &skb_context(ifindex, DRY_RUN_IFINDEX_BIT));
        let trace = self.services.maps.agent_block.take_trace();
        output.map(|_| trace)
    }
}

impl Links {
    /// Returns a duplicate of the file descriptor of the program for `hook`, so that a benchmark
    /// can tail-call it.
    ///
    /// # Errors
    ///
    /// Fails if the kernel rejects the program.
    pub fn program_fd(&mut self, hook: Hook) -> Result<ProgramFd> {
        let fd = match tc_program_name(hook) {
            None => self.load_program::<Xdp>(XDP)?.fd(),
            Some(name) => self.load_program::<SchedClassifier>(name)?.fd(),
        };
        fd.map_err(test_run_error)?
            .try_clone()
            .map_err(test_run_error)
    }

    /// Runs the real program for `hook` on a frame at interface `ifindex` with `BPF_PROG_TEST_RUN`.
    /// Unlike a dry run, this updates maps and counters. Returns the program's action and the
    /// resulting frame.
    pub fn test_run(
        &mut self,
        hook: Hook,
        frame: &[u8],
        ifindex: u32,
    ) -> Result<ProgTestRunOutput> {
        match tc_program_name(hook) {
            None => {
                let xdp = self.load_program::<Xdp>(XDP)?;
                test_run(xdp, frame, &xdp_context(frame.len() as u32, ifindex))
            }
            Some(name) => {
                let tc = self.load_program::<SchedClassifier>(name)?;
                test_run(tc, frame, &skb_context(ifindex, 0))
            }
        }
    }

    /// Runs a program of the veth `ifindex` on a frame, as [`Self::test_run`] does. The frame has
    /// entered the node through `ingress_ifindex`, which is 0 if the node itself has sent it.
    pub fn test_run_on_veth(
        &mut self,
        program: VethProgram,
        frame: &[u8],
        ifindex: u32,
        ingress_ifindex: u32,
    ) -> Result<ProgTestRunOutput> {
        let name = match program {
            VethProgram::FromPod => TC_FROM_POD,
            VethProgram::ToPod => TC_TO_POD,
        };
        let tc = self.load_program::<SchedClassifier>(name)?;
        test_run(tc, frame, &skb_context(ifindex, ingress_ifindex))
    }
}

/// Returns the name of the TC program for `hook`, or `None` for XDP.
fn tc_program_name(hook: Hook) -> Option<&'static str> {
    match hook {
        Hook::Xdp => None,
        Hook::TcIngress => Some(TC_INGRESS),
        Hook::TcEgress => Some(TC_EGRESS),
    }
}

fn test_run_error(error: impl std::error::Error) -> DatapathError {
    DatapathError::TestRun {
        reason: format_error_chain(error),
    }
}

/// The output of a `BPF_PROG_TEST_RUN`: the program's return value and the resulting frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProgTestRunOutput {
    /// The program's return value: an XDP or TC action code.
    pub return_code: u32,
    /// The frame's bytes after the program has run.
    pub output_frame: Vec<u8>,
}

fn test_run<'a, P>(program: &P, frame: &'a [u8], context: &'a [u8]) -> Result<ProgTestRunOutput>
where
    P: for<'b> TestRun<Opts<'b> = TestRunOptions<'b>, Result = TestRunResult>,
{
    // Leave space for the headers that an ICMP error prepends.
    let mut bytes = vec![0; frame.len() + 256];
    let result = repeat_interrupted_call(|| {
        program.test_run(TestRunOptions {
            data_in: Some(frame),
            data_out: Some(&mut bytes),
            ctx_in: Some(context),
            ..TestRunOptions::new()
        })
    })
    .map_err(test_run_error)?;
    bytes.truncate(result.data_size_out as usize);
    Ok(ProgTestRunOutput {
        return_code: result.return_value,
        output_frame: bytes,
    })
}

/// Builds the `struct xdp_md` for a frame of `len` bytes that arrives on `ifindex`.
fn xdp_context(len: u32, ifindex: u32) -> [u8; 24] {
    let mut bytes = [0; 24];
    // data, data_end, data_meta, ingress_ifindex, rx_queue_index, egress_ifindex
    for (index, word) in [0, len, 0, ifindex, 0, 0].into_iter().enumerate() {
        bytes[index * 4..index * 4 + 4].copy_from_slice(&u32::to_ne_bytes(word));
    }
    bytes
}

/// Builds a `struct __sk_buff` in which only the two interface indices are set.
fn skb_context(ifindex: u32, ingress_ifindex: u32) -> [u8; 192] {
    let mut bytes = [0; 192];
    bytes[36..40].copy_from_slice(&ingress_ifindex.to_ne_bytes());
    bytes[40..44].copy_from_slice(&ifindex.to_ne_bytes());
    bytes
}

fn build_test_frame(packet: &TestPacket) -> Result<Vec<u8>> {
    // A locally administered address. It is never used for a neighbour lookup.
    const SOURCE_MAC: [u8; 6] = [0x02, 0, 0, 0, 0, 1];
    let link = PacketBuilder::ethernet2(SOURCE_MAC, packet.ingress_mac);
    let network = match (packet.client.ip(), packet.frontend.ip()) {
        (IpAddr::V4(src), IpAddr::V4(dst)) => link.ipv4(src.octets(), dst.octets(), 64),
        (IpAddr::V6(src), IpAddr::V6(dst)) => link.ipv6(src.octets(), dst.octets(), 64),
        (client, frontend) => {
            return Err(DatapathError::TestRun {
                reason: format!("{client} and {frontend} are of different address families"),
            });
        }
    };
    let (src_port, dst_port) = (packet.client.port(), packet.frontend.port());
    let mut bytes = Vec::new();
    match packet.protocol {
        Protocol::Tcp => network
            .tcp(src_port, dst_port, 0, 64_240)
            .syn()
            .write(&mut bytes, &[]),
        Protocol::Udp => network.udp(src_port, dst_port).write(&mut bytes, &[0; 8]),
        Protocol::Sctp => {
            let [a, b] = src_port.to_be_bytes();
            let [c, d] = dst_port.to_be_bytes();
            let header = [a, b, c, d, 0, 0, 0, 0, 0, 0, 0, 0];
            network.write(&mut bytes, IpNumber::SCTP, &header)
        }
    }
    .map_err(test_run_error)?;
    Ok(bytes)
}
