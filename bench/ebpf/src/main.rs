//! The packet generator of the benchmark.
//!
//! Frames circulate in a loop. The program under test (the candidate) sends each frame to the peer
//! of one of the node's veth devices. There `bench_next` counts the frame, overwrites its headers
//! with those of the next flow, and sends it back to the candidate.
//!
//! A frame that the candidate drops does not come back. For floods, the frames therefore circulate
//! on a veth pair of their own, where `bench_flood` sends a copy of each to the candidate.
#![no_std]
#![no_main]
#![feature(asm_experimental_arch)]

#[allow(dead_code, reason = "the benchmark on the host uses the rest")]
mod layout;
#[path = "../../../lb-ebpf/src/packet/view.rs"]
#[expect(dead_code, reason = "only the main program uses all of this module")]
mod packet;

use aya_ebpf::{
    EbpfContext,
    bindings::{__sk_buff, BPF_F_BROADCAST, xdp_action},
    btf_maps::{Array, DevMap, PerCpuArray},
    helpers::generated::{bpf_get_prandom_u32, bpf_ktime_get_ns, bpf_redirect},
    macros::{btf_map, classifier, xdp},
    programs::{TcContext, XdpContext},
};

use crate::{
    layout::{
        CaptureConfig, CapturedFrame, FLOOD_FRAMES_IN_FLIGHT, FRAMES_IN_FLIGHT, GeneratorConfig,
        MAX_TIMED_LAPS,
    },
    packet::PacketView,
};

/// The EtherType of IPv4, in network byte order.
const IPV4: u16 = 0x0800_u16.to_be();
/// The EtherType of IPv6, in network byte order.
const IPV6: u16 = 0x86dd_u16.to_be();
const TCP: u8 = 6;
const UDP: u8 = 17;

/// The frames that each CPU generates.
#[btf_map]
static PLAN: PerCpuArray<GeneratorConfig, 1> = PerCpuArray::new();
/// Number of TCP frames that have reached the sink, per CPU.
#[btf_map]
static ARRIVED: PerCpuArray<u64, 1> = PerCpuArray::new();
/// Number of frames that each CPU still has to generate. At 0, its circulating frames are dropped.
#[btf_map]
static LEFT: PerCpuArray<u32, 1> = PerCpuArray::new();
/// Index of the interface through which frames are sent to the program under test.
#[btf_map]
static ENTRY: Array<u32, 1> = Array::new();
/// Number of frames still to be generated for a flood.
#[btf_map]
static FLOOD_LEFT: Array<u32, 1> = Array::new();
/// The interfaces of a flood: the one on which its frames circulate, and the one to the candidate.
#[btf_map]
static FLOOD_DEVICES: DevMap<2> = DevMap::new();
/// The nanoseconds of each lap, indexed by the number of laps that remained after it. While a lap
/// is being timed, its element holds the start time.
#[btf_map]
static TIMES: PerCpuArray<[u64; MAX_TIMED_LAPS], 1> = PerCpuArray::new();
#[btf_map]
static WATCH: PerCpuArray<CaptureConfig, 1> = PerCpuArray::new();
/// Addresses and ports of the frames that reached the sink, one entry per flow.
#[btf_map]
static SEEN: Array<CapturedFrame, 1> = Array::new();
#[btf_map]
static LAST: Array<CapturedFrame, 1> = Array::new();

/// Generates a frame of a flood, and sends it through all `FLOOD_DEVICES`.
#[xdp]
fn bench_flood(ctx: XdpContext) -> u32 {
    // SAFETY: the pointers come from this program's context, and no helper moves the packet.
    let view = unsafe { PacketView::new(ctx.data(), ctx.data_end()) };
    generate_flood_frame(view).unwrap_or(xdp_action::XDP_DROP)
}

/// Times only the gap between two laps, in which the candidate processes the copies.
#[inline(always)]
fn generate_flood_frame(view: PacketView<'_>) -> Option<u32> {
    // SAFETY: a flood runs on one CPU.
    let remaining = unsafe { &mut *FLOOD_LEFT.get_ptr_mut(0)? };
    if *remaining == 0 {
        return None;
    }
    if *remaining % FLOOD_FRAMES_IN_FLIGHT == 0 {
        stop_lap_timer(*remaining / FLOOD_FRAMES_IN_FLIGHT)?;
    }
    *remaining -= 1;
    generate_frame(view)?;
    if *remaining % FLOOD_FRAMES_IN_FLIGHT == 0 {
        start_lap_timer(*remaining / FLOOD_FRAMES_IN_FLIGHT)?;
    }
    FLOOD_DEVICES.redirect(0, BPF_F_BROADCAST.into()).ok()
}

/// Starts timing the lap after which `laps_left` remain.
#[inline(always)]
fn start_lap_timer(laps_left: u32) -> Option<()> {
    // SAFETY: the value is per-CPU, and the helper takes no arguments.
    unsafe { (*TIMES.get_ptr_mut(0)?)[lap_index(laps_left)] = bpf_ktime_get_ns() };
    Some(())
}

#[inline(always)]
fn stop_lap_timer(laps_left: u32) -> Option<()> {
    // SAFETY: the value is per-CPU.
    let time = unsafe { &mut (*TIMES.get_ptr_mut(0)?)[lap_index(laps_left)] };
    // SAFETY: the helper takes no arguments.
    *time = unsafe { bpf_ktime_get_ns() }.wrapping_sub(*time);
    Some(())
}

#[inline(always)]
fn lap_index(laps_left: u32) -> usize {
    laps_left as usize & (MAX_TIMED_LAPS - 1)
}

/// Sends every frame back out of the interface that received it.
#[xdp(frags)]
fn bench_tx(_: XdpContext) -> u32 {
    xdp_action::XDP_TX
}

/// Sends every packet back out of the interface that received it.
#[classifier]
fn bench_tc_redirect(ctx: TcContext) -> i32 {
    // SAFETY: the pointer is this program's context, and the helper takes only integers.
    unsafe { bpf_redirect((*ctx.as_ptr().cast::<__sk_buff>()).ifindex, 0) as i32 }
}

/// Passes every frame from XDP to the network stack.
#[xdp(frags)]
fn bench_pass(_: XdpContext) -> u32 {
    xdp_action::XDP_PASS
}

/// Counts a frame that has reached the sink, and sends the next frame through the interface in
/// `ENTRY`.
#[xdp(frags)]
fn bench_next(ctx: XdpContext) -> u32 {
    count_and_recycle_frame(&ctx, true).unwrap_or(xdp_action::XDP_DROP)
}

/// Works like `bench_next`, but never returns `XDP_TX`. For that action, a veth schedules its peer's
/// NAPI poll only if the peer has an XDP program.
#[xdp(frags)]
fn bench_next_redirect(ctx: XdpContext) -> u32 {
    count_and_recycle_frame(&ctx, false).unwrap_or(xdp_action::XDP_DROP)
}

#[inline(always)]
fn count_and_recycle_frame(ctx: &XdpContext, may_use_xdp_tx: bool) -> Option<u32> {
    // SAFETY: the pointers come from this program's context, and no helper moves the packet.
    let view = unsafe { PacketView::new(ctx.data(), ctx.data_end()) };
    let (protocol_offset, offsets) = match view.load::<u16>(12)? {
        IPV4 => (23, [26, 30, 34]),
        IPV6 => (20, [34, 50, 54]),
        _ => return None,
    };
    match view.load::<u8>(protocol_offset)? {
        TCP => {
            let arrived = ARRIVED.get_ptr_mut(0)?;
            // SAFETY: the value is per-CPU, and the program does not preempt itself.
            unsafe { *arrived += 1 };
            capture_frame(view, offsets)?;
        }
        // The benchmark sends UDP datagrams to seed the loop with its first frames.
        UDP => {}
        _ => return None,
    }
    let remaining = LEFT.get_ptr_mut(0)?;
    // SAFETY: the value is per-CPU.
    let remaining = unsafe { &mut *remaining };
    if *remaining == 0 {
        return None;
    }
    if *remaining % FRAMES_IN_FLIGHT == 0 {
        stop_lap_timer(*remaining / FRAMES_IN_FLIGHT)?;
        start_lap_timer(*remaining / FRAMES_IN_FLIGHT - 1)?;
    }
    *remaining -= 1;
    generate_frame(view)?;
    let entry_ifindex = *ENTRY.get(0)?;
    if may_use_xdp_tx && ctx.ingress_ifindex() == entry_ifindex as usize {
        return Some(xdp_action::XDP_TX);
    }
    // SAFETY: the helper takes only integers.
    Some(unsafe { bpf_redirect(entry_ifindex, 0) } as u32)
}

/// Records the frame's addresses and client port if `WATCH` asks for it. The offsets are those of
/// the last four bytes of the source and destination addresses, and of the TCP header.
#[inline(always)]
fn capture_frame(view: PacketView<'_>, [source, destination, tcp]: [usize; 3]) -> Option<()> {
    let watch = WATCH.get_ptr_mut(0)?;
    // SAFETY: the value is per-CPU, and userspace writes the value only between runs.
    let watch = unsafe { &mut *watch };
    let entry = match watch.mode {
        CaptureConfig::ALL_FRAMES => SEEN.get_ptr_mut(watch.next_capture_index())?,
        CaptureConfig::LAST_FRAME => LAST.get_ptr_mut(0)?,
        _ => return Some(()),
    };
    let seen = CapturedFrame {
        source: view.load(source)?,
        destination: view.load(destination)?,
        port: view.load(tcp + 2 * (watch.frames_are_replies as usize & 1))?,
        valid: 1,
    };
    // SAFETY: each CPU has its own entries of `SEEN`, and only one CPU captures into `LAST`.
    unsafe { *entry = seen };
    watch.frames_captured = watch.frames_captured.wrapping_add(1);
    Some(())
}

#[inline(always)]
fn generate_frame(view: PacketView<'_>) -> Option<()> {
    let plan = PLAN.get_ptr_mut(0)?;
    // SAFETY: the value is per-CPU, and userspace writes the plan only between runs.
    let plan = unsafe { &mut *plan };
    let flow_number = if plan.flow_order == GeneratorConfig::RANDOM {
        // SAFETY: the helper takes no arguments.
        unsafe { bpf_get_prandom_u32() }
    } else {
        plan.frames_generated = plan.frames_generated.wrapping_add(1);
        plan.frames_generated.wrapping_sub(1)
    } & plan.flow_mask;
    let (source, destination, port) = if plan.flow_order == GeneratorConfig::REPLIES {
        let seen = SEEN.get(flow_number)?;
        (seen.destination, seen.source, seen.port)
    } else {
        let (source, destination, port) = plan.flow_endpoints(flow_number);
        (source.to_be(), destination.to_be(), port.to_be())
    };
    for (index, word) in plan.template.iter().enumerate() {
        if 4 * index as u32 >= plan.template_len {
            break;
        }
        if !view.store(4 * index, *word) {
            return None;
        }
    }
    let addresses = sum_16_bit_halves(source) + sum_16_bit_halves(destination);
    if plan.ip_checksum_offset != 0
        && !view.store(
            bounded_offset(plan.ip_checksum_offset),
            fold_checksum(plan.ip_partial_sum + addresses),
        )
    {
        return None;
    }
    let tcp = fold_checksum(plan.tcp_partial_sum + addresses + u32::from(port));
    let written = view.store(bounded_offset(plan.source_offset), source)
        && view.store(bounded_offset(plan.destination_offset), destination)
        && view.store(bounded_offset(plan.port_offset), port)
        && view.store(bounded_offset(plan.tcp_checksum_offset), tcp);
    written.then_some(())
}

/// Masks a packet offset to 7 bits so that the verifier can prove that it is bounded.
#[inline(always)]
fn bounded_offset(offset: u32) -> usize {
    offset as usize & 0x7f
}

#[inline(always)]
fn sum_16_bit_halves(word: u32) -> u32 {
    (word & 0xffff) + (word >> 16)
}

/// Folds a sum of 16-bit words into an Internet checksum (RFC 1071).
#[inline(always)]
fn fold_checksum(sum: u32) -> u16 {
    !(sum_16_bit_halves(sum_16_bit_halves(sum)) as u16)
}

#[cfg(not(test))]
#[panic_handler]
fn panic(_: &core::panic::PanicInfo<'_>) -> ! {
    loop {}
}

#[unsafe(link_section = "license")]
#[unsafe(no_mangle)]
static LICENSE: [u8; 4] = *b"GPL\0";
