//! Packet capture on an interface of a lab machine.

use std::{
    io::Read,
    net::{Ipv4Addr, SocketAddrV4},
    os::fd::AsRawFd,
    time::Duration,
};

use naru_lab::{BackgroundTask, NetNs, UPLINK};
use nix::{ifaddrs::getifaddrs, sys::socket::bind};
use socket2::{Domain, Protocol, Socket, Type};

const ETH_P_ALL: u16 = 3;
const TCP: u8 = 6;
const UDP: u8 = 17;

/// Sends `frame` out of the machine's uplink.
pub fn send_frame(machine: &NetNs, frame: &[u8]) {
    let socket = machine.run_inside(|| open_packet_socket(UPLINK));
    socket.unwrap().send(frame).unwrap();
}

fn open_packet_socket(device: &str) -> Socket {
    let protocol = Protocol::from(i32::from(ETH_P_ALL.to_be()));
    let socket = Socket::new(Domain::PACKET, Type::RAW, Some(protocol)).unwrap();
    let mut links = getifaddrs().unwrap();
    let link = links.find_map(|interface| {
        let link = interface.address?.as_link_addr().copied();
        link.filter(|_| interface.interface_name == device)
    });
    bind(socket.as_raw_fd(), &link.expect("an uplink")).unwrap();
    socket
}

/// A running capture of the frames that an interface sends and receives.
pub struct Capture(BackgroundTask<Vec<Vec<u8>>>);

impl Capture {
    /// Disables GRO on the machine's uplink and starts capturing there.
    pub fn start(machine: &NetNs) -> Self {
        // Segments merged by GRO no longer carry a valid checksum.
        let off = format!("ethtool -K {UPLINK} gro off");
        machine.run_shell(&off).unwrap();
        Self::start_on_device(machine, UPLINK)
    }

    /// Starts capturing on `device` without changing its offload settings.
    ///
    /// Frames sent with `XDP_TX` never show up on the sending device; capture on its veth peer to
    /// see them.
    pub fn start_on_device(machine: &NetNs, device: &str) -> Self {
        let open = || {
            let socket = open_packet_socket(device);
            // Until it was bound, the socket has received the frames of all devices.
            socket.set_nonblocking(true).unwrap();
            while (&socket).read(&mut [0]).is_ok() {}
            socket.set_nonblocking(false).unwrap();
            socket.set_recv_buffer_size(8 << 20).unwrap();
            let read_timeout = Some(Duration::from_millis(20));
            socket.set_read_timeout(read_timeout).unwrap();
            socket
        };
        let mut socket = machine.run_inside(open).unwrap();
        Self(BackgroundTask::spawn(machine, Vec::new(), move |shared| {
            let mut buffer = vec![0; 1 << 16];
            loop {
                // Read the stop flag first, so that frames that arrived before the stop are still
                // drained.
                let is_last_pass = shared.is_stop_requested();
                while let Ok(length) = socket.read(&mut buffer) {
                    shared.lock_results().push(buffer[..length].to_vec());
                }
                if is_last_pass {
                    return Ok(());
                }
            }
        }))
    }

    /// Returns the ARP frames captured so far.
    pub fn arp_frames(&self) -> Vec<ArpFrame> {
        let frames = self.0.snapshot();
        frames
            .iter()
            .filter_map(|frame| ArpFrame::parse(frame))
            .collect()
    }

    /// Stops the capture and returns the captured IPv4 packets.
    pub fn into_ipv4_packets(self) -> Vec<Ipv4Packet> {
        let frames = self.0.stop().unwrap();
        frames
            .iter()
            .filter_map(|frame| Ipv4Packet::parse(frame))
            .collect()
    }
}

/// The addresses in a captured ARP frame.
#[derive(Clone, Debug)]
pub struct ArpFrame {
    pub destination_mac: [u8; 6],
    pub sender_mac: [u8; 6],
    pub sender_ip: Ipv4Addr,
    pub target_ip: Ipv4Addr,
}

impl ArpFrame {
    fn parse(frame: &[u8]) -> Option<Self> {
        let ipv4_at =
            |offset: usize| Some(Ipv4Addr::from(*frame.get(offset..)?.first_chunk::<4>()?));
        (frame.get(12..14)? == [0x08, 0x06]).then_some(())?;
        Some(Self {
            destination_mac: *frame.first_chunk()?,
            sender_mac: *frame.get(22..)?.first_chunk()?,
            sender_ip: ipv4_at(28)?,
            target_ip: ipv4_at(38)?,
        })
    }

    /// Returns whether this is a gratuitous ARP: a broadcast whose sender and target IPs are equal.
    pub fn is_gratuitous(&self) -> bool {
        self.sender_ip == self.target_ip && self.destination_mac == [0xff; 6]
    }
}

/// The header fields of a captured IPv4 packet.
#[derive(Clone, Debug)]
pub struct Ipv4Packet {
    pub src: SocketAddrV4,
    pub dst: SocketAddrV4,
    pub protocol: u8,
    pub ttl: u8,
    /// Whether both the IP header checksum and the transport checksum are valid.
    pub checksums_valid: bool,
}

impl Ipv4Packet {
    fn parse(frame: &[u8]) -> Option<Self> {
        (frame.get(12..14)? == [0x08, 0x00]).then_some(())?;
        let packet = &frame[14..];
        let header_len = usize::from(packet.first()? & 0x0f) * 4;
        let length = usize::from(u16::from_be_bytes([*packet.get(2)?, *packet.get(3)?]));
        let (header, payload) = packet.get(..length)?.split_at_checked(header_len)?;
        let address = |offset: usize| {
            Ipv4Addr::new(
                header[offset],
                header[offset + 1],
                header[offset + 2],
                header[offset + 3],
            )
        };
        let protocol = header[9];
        let has_ports = matches!(protocol, TCP | UDP) && payload.len() >= 8;
        let port = |offset: usize| match has_ports {
            true => u16::from_be_bytes([payload[offset], payload[offset + 1]]),
            false => 0,
        };
        let pseudo = [
            &header[12..20],
            &[0, protocol],
            &(payload.len() as u16).to_be_bytes(),
        ]
        .concat();
        let transport_valid = match protocol {
            // A zero UDP checksum means that the sender computed none.
            UDP if payload.get(6..8) == Some(&[0, 0]) => true,
            TCP | UDP => ones_complement_sum(&[&pseudo, payload]) == 0xffff,
            _ => ones_complement_sum(&[payload]) == 0xffff,
        };
        Some(Self {
            src: SocketAddrV4::new(address(12), port(0)),
            dst: SocketAddrV4::new(address(16), port(2)),
            protocol,
            ttl: header[8],
            checksums_valid: ones_complement_sum(&[header]) == 0xffff && transport_valid,
        })
    }
}

/// Returns the ones' complement sum (RFC 1071). Every part but the last must have an even length.
fn ones_complement_sum(parts: &[&[u8]]) -> u32 {
    let mut sum = 0_u32;
    for pair in parts.iter().flat_map(|part| part.chunks(2)) {
        sum += u32::from(u16::from_be_bytes([pair[0], *pair.get(1).unwrap_or(&0)]));
        sum = (sum & 0xffff) + (sum >> 16);
    }
    sum
}
