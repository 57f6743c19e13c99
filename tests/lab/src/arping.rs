//! Which node answers ARP for an address: asked for at a steady pace, from outside.
//!
//! Sends ARP probes like a newly connected host (RFC 5227 section 1.1), with a link address of its
//! own: what is answered to it changes nothing in what the machine itself, or anybody else, knows
//! of its neighbours.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::net::Ipv4Addr;
use std::os::fd::AsRawFd;
use std::thread::sleep;
use std::time::{Duration, Instant};

use nix::ifaddrs::getifaddrs;
use nix::sys::socket::{MsgFlags, sendto};
use socket2::{Domain, Protocol, Socket, Type};

use crate::background::{Background, Shared};
use crate::error::{Error, Result};
use crate::lab::Lab;
use crate::timeline::{ArpProbe, ArpReplies};
use crate::topology::UPLINK;

const ETH_P_ARP: u16 = 0x0806;
/// Ethernet and IPv4, six and four bytes; then 1 for a probe or 2 for a reply.
const KIND: [u8; 7] = [0, 1, 8, 0, 6, 4, 0];
const PROBE: u8 = 1;
const REPLY: u8 = 2;

/// ARP probes for an address that go on until told to stop.
pub type Arping = Background<ArpReplies>;

impl Arping {
    /// Probes from a machine of the lab on its uplink, once every `period`; times count from
    /// `began`. Nodes are known by their links' addresses; what is nobody's is written out.
    pub fn start(
        lab: &Lab,
        machine: &str,
        address: Ipv4Addr,
        period: Duration,
        began: Instant,
    ) -> Result<Self> {
        let mut names = BTreeMap::new();
        for node in &lab.topology().nodes {
            names.insert(lab.node(&node.name).mac(UPLINK)?, node.name.clone());
        }
        let mut mac = lab.node(machine).mac(UPLINK)?;
        // Nobody's, and another one for each machine.
        mac[0] ^= 0x40;
        let what = format!("asking {machine}'s neighbours for {address}");
        let task = Task {
            mac,
            address,
            names,
            period,
            began,
        };
        let probes = ArpReplies::default();
        Ok(Self::run(lab.node(machine), probes, move |shared| {
            task.run(shared).map_err(Error::io(what))
        }))
    }
}

impl Lab {
    /// Who answers for an address just now, asked for so long from a machine.
    pub fn owners(
        &self,
        machine: &str,
        address: Ipv4Addr,
        patience: Duration,
    ) -> Result<Vec<String>> {
        let period = Duration::from_millis(20);
        let arping = Arping::start(self, machine, address, period, Instant::now())?;
        sleep(patience);
        let replies = arping.stop()?;
        let owners = replies.since(Duration::ZERO);
        Ok(owners.into_iter().map(Into::into).collect())
    }
}

struct Task {
    mac: [u8; 6],
    address: Ipv4Addr,
    names: BTreeMap<[u8; 6], String>,
    period: Duration,
    began: Instant,
}

// === impl Task ===

impl Task {
    fn run(self, shared: &Shared<ArpReplies>) -> io::Result<()> {
        let protocol = Protocol::from(i32::from(ETH_P_ARP.to_be()));
        let socket = Socket::new(Domain::PACKET, Type::RAW, Some(protocol))?;
        let mut links = getifaddrs()?.filter(|it| it.interface_name == UPLINK);
        let link = links.find_map(|it| it.address?.as_link_addr().copied());
        let link = link.ok_or_else(|| io::Error::other(format!("there is no {UPLINK}")))?;
        let probe = self.probe();
        let mut next = Instant::now();
        while !shared.is_stopped() {
            shared.lock().0.push(ArpProbe {
                at: self.began.elapsed(),
                replies: BTreeMap::new(),
            });
            // With the link down nothing can be asked, and nobody answers.
            let _ = sendto(socket.as_raw_fd(), &probe, &link, MsgFlags::empty());
            next = (next + self.period).max(Instant::now());
            self.receive_until(&socket, next, shared)?;
        }
        Ok(())
    }

    fn receive_until(
        &self,
        mut socket: &Socket,
        until: Instant,
        shared: &Shared<ArpReplies>,
    ) -> io::Result<()> {
        let mut buffer = [0; 128];
        loop {
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Ok(());
            }
            // Zero would be for ever.
            socket.set_read_timeout(Some(left.max(Duration::from_micros(100))))?;
            if let Ok(length) = socket.read(&mut buffer)
                && let Some(owner) = self.owner(&buffer[..length])
                && let Some(probe) = shared.lock().0.last_mut()
            {
                let at = self.began.elapsed();
                probe.replies.entry(owner).or_insert(at);
            }
        }
    }

    fn probe(&self) -> Vec<u8> {
        let ethernet = [&[0xff; 6][..], &self.mac, &ETH_P_ARP.to_be_bytes()].concat();
        let body = [&self.mac[..], &[0; 4], &[0; 6], &self.address.octets()].concat();
        [&ethernet[..], &KIND, &[PROBE], &body].concat()
    }

    /// Who says in this frame, to us, that it has the address.
    fn owner(&self, frame: &[u8]) -> Option<String> {
        let frame = frame.get(..42)?;
        let reply = [&ETH_P_ARP.to_be_bytes()[..], &KIND, &[REPLY]].concat();
        let to_us = frame[28..32] == self.address.octets() && frame[32..38] == self.mac;
        let sender: [u8; 6] = frame[22..28].try_into().ok()?;
        (frame[12..22] == reply && to_us).then(|| {
            let known = self.names.get(&sender).cloned();
            known.unwrap_or_else(|| sender.map(|byte| format!("{byte:02x}")).join(":"))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reply_names_its_sender_and_what_is_none_to_us_does_not_count() {
        let task = Task {
            mac: [2; 6],
            address: [192, 168, 56, 11].into(),
            names: BTreeMap::from([([6; 6], "nuc01".to_owned())]),
            period: Duration::from_millis(10),
            began: Instant::now(),
        };
        let probe = task.probe();
        assert_eq!(probe.len(), 42);
        // Sender and target change places.
        let reply = |mac: [u8; 6]| {
            let head = [&probe[..21], &[REPLY], &mac, &probe[38..42]].concat();
            [&head[..], &probe[22..32]].concat()
        };
        assert_eq!(task.owner(&reply([6; 6])).as_deref(), Some("nuc01"));
        let stranger = task.owner(&reply([7; 6]));
        assert_eq!(stranger.as_deref(), Some("07:07:07:07:07:07"));

        let mut gratuitous = reply([6; 6]);
        gratuitous[32..38].copy_from_slice(&[0xff; 6]);
        for frame in [&gratuitous, &probe, &probe[..30]] {
            assert_eq!(task.owner(frame), None);
        }
    }
}
