//! ARP and the neighbour table, with Linux's default timers.

use std::{net::Ipv4Addr, time::Duration};

use etherparse::{ArpEthIpv4Packet, ArpOperation, ArpPacket, EtherType};

use super::{BROADCAST, Mac, switch::build_frame};
use crate::kernel::{
    HostId, Kernel, TimerId,
    packet::{Packet, Verdict},
};

/// The range of the time for which an answer is trusted, in milliseconds.
const REACHABLE_TIME: std::ops::Range<u64> = 15_000..45_000;
const DELAY_BEFORE_FIRST_PROBE: Duration = Duration::from_secs(5);
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const PROBE_COUNT: u8 = 3;
/// The time after an update in which only gratuitous ARP replaces a MAC address.
const LOCK_TIME: Duration = Duration::from_secs(1);

/// A neighbour, by its host, the interface's index and its address.
pub(super) type NeighbourKey = (HostId, u32, Ipv4Addr);

#[derive(Default)]
pub(crate) struct Neighbour {
    pub(crate) mac: Option<Mac>,
    pub(super) reachable_until: Duration,
    pub(super) next_probe: Option<TimerId>,
    /// Whether the kernel keeps the entry resolved without traffic.
    pub(super) is_managed: bool,
    locked_until: Duration,
    queue: Vec<Packet>,
}

fn build_arp_frame(destination: Mac, message: &ArpEthIpv4Packet) -> Packet {
    Packet::new(build_frame(
        destination,
        message.sender_mac,
        EtherType::ARP,
        &message.to_bytes(),
    ))
}

fn build_request(
    destination: Mac,
    (sender_mac, sender): (Mac, Ipv4Addr),
    target: Ipv4Addr,
) -> Packet {
    let request = ArpEthIpv4Packet {
        operation: ArpOperation::REQUEST,
        sender_mac,
        sender_ipv4: sender.octets(),
        target_mac: [0; 6],
        target_ipv4: target.octets(),
    };
    build_arp_frame(destination, &request)
}

impl Kernel {
    pub(super) fn neighbour(&mut self, (host, ifindex, ip): NeighbourKey) -> &mut Neighbour {
        self.hosts[host]
            .neighbours
            .entry((ifindex, ip))
            .or_default()
    }

    /// Fills in a packet's Ethernet header and sends it, once the neighbour is resolved.
    pub(super) fn send_to_neighbour(
        &mut self,
        key @ (host, ifindex, _): NeighbourKey,
        mut packet: Packet,
    ) {
        match self.neighbour(key).mac {
            Some(mac) => {
                packet.frame[..6].copy_from_slice(&mac);
                packet.frame[6..12].copy_from_slice(&self.hosts[host].cards[&ifindex].mac);
                self.transmit((host, ifindex), packet);
            }
            None => self.neighbour(key).queue.push(packet),
        }
        self.use_neighbour(key);
    }

    /// Begins to resolve a neighbour, or to confirm a stale one.
    pub(super) fn use_neighbour(&mut self, key: NeighbourKey) {
        let (now, neighbour) = (self.now, self.neighbour(key));
        if neighbour.next_probe.is_none() && neighbour.reachable_until <= now {
            let delay = neighbour
                .mac
                .map_or(Duration::ZERO, |_| DELAY_BEFORE_FIRST_PROBE);
            self.schedule_probe(key, delay, PROBE_COUNT);
        }
    }

    fn schedule_probe(
        &mut self,
        key @ (host, ifindex, ip): NeighbourKey,
        delay: Duration,
        probes_left: u8,
    ) {
        let timer = self.schedule_on_host(host, delay, move |kernel| {
            if probes_left == 0 {
                return kernel.set_neighbour_mac(key, None, false);
            }
            let state = &kernel.hosts[host];
            let sender = (state.cards[&ifindex].mac, state.primary_address(ifindex));
            let destination = kernel.neighbour(key).mac.unwrap_or(BROADCAST);
            kernel.schedule_probe(key, PROBE_INTERVAL, probes_left - 1);
            kernel.transmit((host, ifindex), build_request(destination, sender, ip));
        });
        self.neighbour(key).next_probe = Some(timer);
    }

    /// Makes an entry reachable if it `is_confirmed`, or else stale. Without a MAC address it has failed.
    pub(super) fn set_neighbour_mac(
        &mut self,
        key: NeighbourKey,
        mac: Option<Mac>,
        is_confirmed: bool,
    ) {
        let (now, trust) = (
            self.now,
            Duration::from_millis(self.rng.u64(REACHABLE_TIME)),
        );
        let neighbour = self.neighbour(key);
        let has_changed = std::mem::replace(&mut neighbour.mac, mac) != mac;
        if mac.is_some() && !has_changed && !is_confirmed {
            return;
        }
        neighbour.reachable_until = if is_confirmed { now + trust } else { now };
        neighbour.locked_until = now + LOCK_TIME;
        let (probe, queue) = (
            neighbour.next_probe.take(),
            std::mem::take(&mut neighbour.queue),
        );
        self.cancel(probe);
        self.announce_neighbour_change(key);
        for packet in queue.into_iter().filter(|_| mac.is_some()) {
            self.send_to_neighbour(key, packet);
        }
    }

    pub(crate) fn flush_neighbours(&mut self, host: HostId, ifindex: u32) {
        let flushed = self.hosts[host]
            .neighbours
            .extract_if(.., |(index, _), _| *index == ifindex);
        for (_, neighbour) in Vec::from_iter(flushed) {
            self.cancel(neighbour.next_probe);
        }
    }

    /// Returns whether the host's stack answers ARP for `ip` on a card. It has `arp_ignore=1`.
    fn is_address_on_card(&self, (host, ifindex): (HostId, u32), ip: Ipv4Addr) -> bool {
        (self.hosts[host].addresses.iter())
            .any(|address| (address.ifindex, address.network.addr()) == (ifindex, ip))
    }

    pub(super) fn receive_arp(
        &mut self,
        card @ (host, ifindex): (HostId, u32),
        is_unicast: bool,
        payload: &[u8],
    ) {
        let message = ArpPacket::from_slice(payload)
            .unwrap()
            .try_eth_ipv4()
            .unwrap();
        let (sender, target) = (message.sender_ipv4_addr(), message.target_ipv4_addr());
        let (key, is_request) = (
            (host, ifindex, sender),
            message.operation == ArpOperation::REQUEST,
        );
        // A packet from one of the host's own addresses is a martian.
        if self.hosts[host].has_address(sender) {
            return;
        }
        if is_request && self.is_address_on_card(card, target) {
            let reply = ArpEthIpv4Packet {
                operation: ArpOperation::REPLY,
                sender_mac: self.hosts[host].cards[&ifindex].mac,
                sender_ipv4: message.target_ipv4,
                target_mac: message.sender_mac,
                target_ipv4: message.sender_ipv4,
            };
            self.transmit(card, build_arp_frame(message.sender_mac, &reply));
            if !sender.is_unspecified() {
                self.set_neighbour_mac(key, Some(message.sender_mac), false);
            }
        } else if let Some(neighbour) = self.hosts[host].neighbours.get(&(ifindex, sender)) {
            let is_locked = neighbour.mac.is_some_and(|mac| mac != message.sender_mac)
                && self.now < neighbour.locked_until;
            if !is_locked || sender == target {
                self.set_neighbour_mac(key, Some(message.sender_mac), is_unicast && !is_request);
            }
        }
    }

    pub(crate) fn send_gratuitous_arp(
        &mut self,
        card @ (host, ifindex): (HostId, u32),
        ip: Ipv4Addr,
    ) {
        let sender = (self.hosts[host].cards[&ifindex].mac, ip);
        self.transmit(card, build_request(BROADCAST, sender, ip));
    }

    /// Returns whether a card would answer a client's ARP request for `ip`, by its program or by the stack.
    pub(crate) fn would_answer_arp(
        &mut self,
        card @ (host, ifindex): (HostId, u32),
        ip: Ipv4Addr,
    ) -> bool {
        const OBSERVER: (Mac, Ipv4Addr) = ([2, 0, 0, 0, 0xff, 0xff], Ipv4Addr::new(10, 0, 0, 253));
        let state = &self.hosts[host];
        if state.is_off || state.is_frozen || state.cards[&ifindex].is_unplugged {
            return false;
        }
        let mut request = build_request(BROADCAST, OBSERVER, ip);
        request.is_observation = true;
        match self.run_ingress_hook(card, &mut request) {
            Verdict::Pass => self.is_address_on_card(card, ip),
            verdict => verdict == Verdict::Send(ifindex),
        }
    }
}
