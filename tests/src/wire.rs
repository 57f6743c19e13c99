//! Captures and sends raw Ethernet frames inside a network namespace.

use std::{
    io::Read,
    os::fd::AsRawFd,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use nix::{
    ifaddrs::getifaddrs,
    sys::socket::{LinkAddr, MsgFlags, sendto},
};
use socket2::{Domain, Protocol, Socket, Type};

use crate::Netns;

const ETH_P_ARP: u16 = 0x0806;
const ETH_P_IPV6: u16 = 0x86dd;

/// Captured frames, each with its arrival time.
pub type CapturedFrames = Vec<(Instant, Vec<u8>)>;

/// A packet socket that captures the incoming frames of one EtherType in a namespace and can send
/// frames.
struct Tap {
    socket: Arc<Socket>,
    interface: LinkAddr,
    captured: Arc<Mutex<CapturedFrames>>,
    stop: Arc<AtomicBool>,
    reader: Option<JoinHandle<()>>,
}

/// Captures the ARP frames that arrive in a namespace and can send frames.
pub struct ArpTap(Tap);

/// Captures the IPv6 frames that arrive in a namespace, to inspect neighbour discovery, and can
/// send frames.
pub struct NdpTap(Tap);

impl ArpTap {
    /// Starts capturing ARP frames in `namespace`. Frames are sent on `interface`.
    pub fn open(namespace: &Netns, interface: &str) -> Self {
        Self(Tap::open(namespace, interface, ETH_P_ARP))
    }

    /// Returns the MAC address of the sending interface.
    pub fn mac(&self) -> [u8; 6] {
        self.0.mac()
    }

    /// Returns the frames captured since the previous call.
    pub fn take_frames(&self) -> CapturedFrames {
        std::mem::take(&mut self.0.captured.lock().unwrap())
    }

    /// Sends a complete Ethernet frame.
    pub fn send_frame(&self, frame: &[u8]) {
        self.0.send_frame(frame);
    }
}

impl NdpTap {
    /// Starts capturing IPv6 frames in `namespace`. Frames are sent on `interface`.
    pub fn open(namespace: &Netns, interface: &str) -> Self {
        Self(Tap::open(namespace, interface, ETH_P_IPV6))
    }

    /// Returns the MAC address of the sending interface.
    pub fn mac(&self) -> [u8; 6] {
        self.0.mac()
    }

    /// Returns all captured neighbour advertisements whose target address is `vip`.
    pub fn neighbour_advertisements_for(&self, vip: std::net::Ipv6Addr) -> Vec<Vec<u8>> {
        let captured = self.0.captured.lock().unwrap();
        let frames = captured.iter().map(|(_, frame)| frame);
        let advertises_vip = |frame: &&Vec<u8>| {
            frame.len() >= 78
                && frame[20] == 58
                && frame[54] == 136
                && frame[62..78] == vip.octets()
        };
        frames.filter(advertises_vip).cloned().collect()
    }

    /// Sends a complete Ethernet frame.
    pub fn send_frame(&self, frame: &[u8]) {
        self.0.send_frame(frame);
    }
}

impl Tap {
    fn open(namespace: &Netns, interface: &str, ether_type: u16) -> Self {
        let (socket, interface) = thread::scope(|scope| {
            let worker = scope.spawn(|| {
                namespace.enter();
                let protocol = Protocol::from(i32::from(ether_type.to_be()));
                let socket = Socket::new(Domain::PACKET, Type::RAW, Some(protocol)).unwrap();
                let timeout = Duration::from_millis(20);
                socket.set_read_timeout(Some(timeout)).unwrap();
                let address = getifaddrs()
                    .unwrap()
                    .filter(|entry| entry.interface_name == interface)
                    .find_map(|entry| entry.address?.as_link_addr().copied())
                    .expect("no such interface");
                (Arc::new(socket), address)
            });
            worker.join().unwrap()
        });
        let captured = Arc::new(Mutex::new(CapturedFrames::new()));
        let stop = Arc::new(AtomicBool::new(false));
        let reader = thread::spawn({
            let (socket, captured, stop) = (socket.clone(), captured.clone(), stop.clone());
            move || {
                let mut buffer = [0; 2048];
                while !stop.load(Ordering::Relaxed) {
                    if let Ok(length) = (&*socket).read(&mut buffer) {
                        let frame = (Instant::now(), buffer[..length].to_vec());
                        captured.lock().unwrap().push(frame);
                    }
                }
            }
        });
        Self {
            socket,
            interface,
            captured,
            stop,
            reader: Some(reader),
        }
    }

    fn mac(&self) -> [u8; 6] {
        self.interface.addr().unwrap()
    }

    fn send_frame(&self, frame: &[u8]) {
        let sent = sendto(
            self.socket.as_raw_fd(),
            frame,
            &self.interface,
            MsgFlags::empty(),
        );
        assert_eq!(sent, Ok(frame.len()));
    }
}

impl Drop for Tap {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(reader) = self.reader.take() {
            let _ = reader.join();
        }
    }
}

/// The fields of an ARP frame for IPv4 over Ethernet (RFC 826).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ArpFrame {
    /// The destination MAC address in the Ethernet header.
    pub dst_mac: [u8; 6],
    /// The source MAC address in the Ethernet header.
    pub src_mac: [u8; 6],
    /// The ARP opcode: 1 for a request, 2 for a reply.
    pub operation: u8,
    /// Sender's hardware address.
    pub sender_mac: [u8; 6],
    /// Sender's protocol address.
    pub sender_ip: [u8; 4],
    /// Target's hardware address.
    pub target_mac: [u8; 6],
    /// Target's protocol address.
    pub target_ip: [u8; 4],
}

impl ArpFrame {
    /// Serialises the frame to its wire format, without Ethernet padding.
    pub fn to_bytes(&self) -> Vec<u8> {
        [
            &self.dst_mac[..],
            &self.src_mac,
            &[0x08, 0x06, 0, 1, 0x08, 0, 6, 4, 0, self.operation],
            &self.sender_mac,
            &self.sender_ip,
            &self.target_mac,
            &self.target_ip,
        ]
        .concat()
    }
}
