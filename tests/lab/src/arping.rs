//! Sends ARP probes at a fixed interval to find out which node answers for an IP address.
//!
//! The probes are those of a newly connected host (RFC 5227 section 1.1) and use a source MAC
//! address that no interface has. The replies therefore do not change the neighbour table of any
//! machine.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::net::Ipv4Addr;
use std::os::fd::AsRawFd;
use std::thread::sleep;
use std::time::{Duration, Instant};

use nix::ifaddrs::getifaddrs;
use nix::sys::socket::{MsgFlags, sendto};
use socket2::{Domain, Protocol, Socket, Type};

use crate::background::{BackgroundTask, TaskState};
use crate::error::{Error, Result};
use crate::lab::Lab;
use crate::timeline::{ArpProbe, ArpProbeLog};
use crate::topology::UPLINK;

const ETH_P_ARP: u16 = 0x0806;
/// The ARP header up to the low byte of the opcode: hardware type Ethernet, protocol type IPv4,
/// address lengths 6 and 4, and a zero byte.
const ARP_HEADER_PREFIX: [u8; 7] = [0, 1, 8, 0, 6, 4, 0];
const OPCODE_REQUEST: u8 = 1;
const OPCODE_REPLY: u8 = 2;

/// A background task that sends ARP probes for one address and records the replies.
pub type ArpProber = BackgroundTask<ArpProbeLog>;

impl ArpProber {
    /// Starts sending a probe every `period` from the uplink of `machine`. Timestamps are relative
    /// to `start_time`. A reply is recorded under the name of the node that has its MAC address, or
    /// under the MAC address if no node has it.
    pub fn start(
        lab: &Lab,
        machine: &str,
        address: Ipv4Addr,
        period: Duration,
        start_time: Instant,
    ) -> Result<Self> {
        let mut node_by_mac = BTreeMap::new();
        for node in &lab.topology().nodes {
            node_by_mac.insert(
                lab.netns(&node.name).mac_address(UPLINK)?,
                node.name.clone(),
            );
        }
        let mut mac = lab.netns(machine).mac_address(UPLINK)?;
        // Derive a MAC address that no interface has and that differs for each probing machine.
        mac[0] ^= 0x40;
        let context = format!("sending ARP probes for {address} from {machine}");
        let task = ArpProbeTask {
            source_mac: mac,
            target_ip: address,
            node_by_mac,
            period,
            start_time,
        };
        let probes = ArpProbeLog::default();
        Ok(Self::spawn(lab.netns(machine), probes, move |shared| {
            task.run(shared).map_err(Error::io(context))
        }))
    }
}

impl Lab {
    /// Sends ARP probes for `address` from `machine` for `duration`, and returns the names of the
    /// nodes that replied.
    pub fn probe_arp_responders(
        &self,
        machine: &str,
        address: Ipv4Addr,
        duration: Duration,
    ) -> Result<Vec<String>> {
        let period = Duration::from_millis(20);
        let arping = ArpProber::start(self, machine, address, period, Instant::now())?;
        sleep(duration);
        let replies = arping.stop()?;
        let owners = replies.responders_since(Duration::ZERO);
        Ok(owners.into_iter().map(Into::into).collect())
    }
}

struct ArpProbeTask {
    source_mac: [u8; 6],
    target_ip: Ipv4Addr,
    node_by_mac: BTreeMap<[u8; 6], String>,
    period: Duration,
    start_time: Instant,
}

// === impl ArpProbeTask ===

impl ArpProbeTask {
    fn run(self, shared: &TaskState<ArpProbeLog>) -> io::Result<()> {
        let protocol = Protocol::from(i32::from(ETH_P_ARP.to_be()));
        let socket = Socket::new(Domain::PACKET, Type::RAW, Some(protocol))?;
        let mut links = getifaddrs()?.filter(|interface| interface.interface_name == UPLINK);
        let link = links.find_map(|interface| interface.address?.as_link_addr().copied());
        let link = link.ok_or_else(|| io::Error::other(format!("interface {UPLINK} not found")))?;
        let probe = self.build_probe_frame();
        let mut next_send = Instant::now();
        while !shared.is_stop_requested() {
            shared.lock_results().0.push(ArpProbe {
                sent_at: self.start_time.elapsed(),
                replies: BTreeMap::new(),
            });
            // Sending fails while the link is down. The probe then counts as unanswered.
            let _ = sendto(socket.as_raw_fd(), &probe, &link, MsgFlags::empty());
            next_send = (next_send + self.period).max(Instant::now());
            self.receive_until(&socket, next_send, shared)?;
        }
        Ok(())
    }

    fn receive_until(
        &self,
        mut socket: &Socket,
        deadline: Instant,
        shared: &TaskState<ArpProbeLog>,
    ) -> io::Result<()> {
        let mut buffer = [0; 128];
        loop {
            let remaining = deadline.saturating_duration_since(Instant::now());
            if remaining.is_zero() {
                return Ok(());
            }
            // A read timeout of zero would block forever.
            socket.set_read_timeout(Some(remaining.max(Duration::from_micros(100))))?;
            if let Ok(length) = socket.read(&mut buffer)
                && let Some(owner) = self.parse_reply_sender(&buffer[..length])
                && let Some(probe) = shared.lock_results().0.last_mut()
            {
                let at = self.start_time.elapsed();
                probe.replies.entry(owner).or_insert(at);
            }
        }
    }

    fn build_probe_frame(&self) -> Vec<u8> {
        let ethernet = [&[0xff; 6][..], &self.source_mac, &ETH_P_ARP.to_be_bytes()].concat();
        let body = [
            &self.source_mac[..],
            &[0; 4],
            &[0; 6],
            &self.target_ip.octets(),
        ]
        .concat();
        [&ethernet[..], &ARP_HEADER_PREFIX, &[OPCODE_REQUEST], &body].concat()
    }

    /// Returns the name of the sender if `frame` is an ARP reply to this task's probe.
    fn parse_reply_sender(&self, frame: &[u8]) -> Option<String> {
        let frame = frame.get(..42)?;
        let reply = [
            &ETH_P_ARP.to_be_bytes()[..],
            &ARP_HEADER_PREFIX,
            &[OPCODE_REPLY],
        ]
        .concat();
        let answers_probe =
            frame[28..32] == self.target_ip.octets() && frame[32..38] == self.source_mac;
        let sender: [u8; 6] = frame[22..28].try_into().ok()?;
        (frame[12..22] == reply && answers_probe).then(|| {
            let node_name = self.node_by_mac.get(&sender).cloned();
            node_name.unwrap_or_else(|| sender.map(|byte| format!("{byte:02x}")).join(":"))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arp_reply_to_the_probe_yields_its_sender_and_other_frames_are_ignored() {
        let task = ArpProbeTask {
            source_mac: [2; 6],
            target_ip: [192, 168, 56, 11].into(),
            node_by_mac: BTreeMap::from([([6; 6], "nuc01".to_owned())]),
            period: Duration::from_millis(10),
            start_time: Instant::now(),
        };
        let probe = task.build_probe_frame();
        assert_eq!(probe.len(), 42);
        // A reply swaps the sender and target fields of the request.
        let reply = |mac: [u8; 6]| {
            let head = [&probe[..21], &[OPCODE_REPLY], &mac, &probe[38..42]].concat();
            [&head[..], &probe[22..32]].concat()
        };
        assert_eq!(
            task.parse_reply_sender(&reply([6; 6])).as_deref(),
            Some("nuc01")
        );
        let unknown_sender = task.parse_reply_sender(&reply([7; 6]));
        assert_eq!(unknown_sender.as_deref(), Some("07:07:07:07:07:07"));

        let mut gratuitous = reply([6; 6]);
        gratuitous[32..38].copy_from_slice(&[0xff; 6]);
        for frame in [&gratuitous, &probe, &probe[..30]] {
            assert_eq!(task.parse_reply_sender(frame), None);
        }
    }
}
