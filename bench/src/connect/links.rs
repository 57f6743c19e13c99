//! Gives the machines of a lab ordinary cards, and checks that GRO aggregates their traffic.
//!
//! A card segments in hardware, which a veth cannot. So an uplink hands whole GSO packets to the
//! switch, and the switch's port towards the receiver segments them. Every machine thus receives
//! frames of the MTU's size, and the switch, which is no part of the comparison, does not forward
//! them one by one.

use std::os::fd::{AsRawFd, OwnedFd};

use anyhow::{Context, Result, ensure};
use naru_lab::{Lab, UPLINK};
use nix::{
    errno::Errno,
    libc::PACKET_HOST,
    net::if_::if_nametoindex,
    sys::socket::{
        AddressFamily, LinkAddr, SockFlag, SockProtocol, SockType, recvfrom, setsockopt, socket,
        sockopt::RcvBufForce,
    },
};

/// The fewest frames per packet with which GRO counts as working. Acknowledgements, which GRO does
/// not aggregate, are part of this mean.
const MIN_FRAMES_PER_PACKET: f64 = 4.0;
/// Receive buffer of a packet socket, in bytes. It holds all packets of a batch of requests.
const CAPTURE_BUFFER_LEN: usize = 64 << 20;

/// Sets the offloads of an ordinary card on a machine's uplink, and removes XDP from its switch port.
pub(super) fn emulate_ordinary_card(lab: &Lab, machine: &str) -> Result<()> {
    let port = lab.switch_port_name(machine)?;
    lab.netns("lan").run_shell(&format!(
        "ip link set {port} xdpdrv off; ethtool -K {port} tx on sg on tso off gro off"
    ))?;
    let offloads = format!("ethtool -K {UPLINK} tx on sg on tso on gro on");
    lab.netns(machine).run_shell(&offloads)?;
    Ok(())
}

/// Runs `transfer`, which sends bulk data to `machine`. Returns the mean number of frames in the
/// packets that reach the machine's stack. Fails if GRO does not aggregate them.
pub(super) fn measure_aggregation(
    lab: &Lab,
    machine: &str,
    transfer: impl FnOnce() -> Result<()>,
) -> Result<f64> {
    let open = || anyhow::Ok((open_packet_socket()?, if_nametoindex(UPLINK)?));
    let (capture, ifindex) = lab.netns(machine).run_inside(open)??;
    let frames_before = count_frames_sent_to(lab, machine)?;
    transfer()?;
    let frames = count_frames_sent_to(lab, machine)? - frames_before;
    let packets = count_received_packets(&capture, ifindex)?;
    ensure!(
        packets > 0 && frames as f64 >= MIN_FRAMES_PER_PACKET * f64::from(packets),
        "GRO does not aggregate on {machine}: {frames} frames became {packets} packets"
    );
    Ok(frames as f64 / f64::from(packets))
}

/// Opens a socket that gets the packets of all interfaces after GRO, and before TC ingress.
fn open_packet_socket() -> Result<OwnedFd> {
    let (flags, protocol) = (SockFlag::SOCK_NONBLOCK, SockProtocol::EthAll);
    let capture = socket(AddressFamily::Packet, SockType::Raw, flags, protocol);
    let capture = capture.context("opening a packet socket")?;
    setsockopt(&capture, RcvBufForce, &CAPTURE_BUFFER_LEN)?;
    Ok(capture)
}

/// Empties a packet socket. Returns the number of packets that interface `ifindex` has received.
fn count_received_packets(capture: &OwnedFd, ifindex: u32) -> Result<u32> {
    let is_received =
        |link: LinkAddr| link.ifindex() == ifindex as usize && link.pkttype() == PACKET_HOST;
    let mut count = 0;
    loop {
        match recvfrom::<LinkAddr>(capture.as_raw_fd(), &mut [0]) {
            Ok((_, link)) => count += u32::from(link.is_some_and(is_received)),
            Err(Errno::EAGAIN) => return Ok(count),
            Err(error) => return Err(error).context("reading a packet socket"),
        }
    }
}

/// Returns the number of frames that the switch has sent to `machine`. Fails if it has dropped any,
/// because retransmissions would distort the times.
fn count_frames_sent_to(lab: &Lab, machine: &str) -> Result<u64> {
    let args = [
        "-json",
        "-stats",
        "link",
        "show",
        &lab.switch_port_name(machine)?,
    ];
    let links: serde_json::Value = serde_json::from_str(&lab.netns("lan").run("ip", &args)?)?;
    let counters = &links[0]["stats64"]["tx"];
    let dropped = &counters["dropped"];
    ensure!(
        dropped == 0,
        "the link to {machine} has dropped {dropped} frames"
    );
    counters["packets"].as_u64().context("no packet counter")
}
