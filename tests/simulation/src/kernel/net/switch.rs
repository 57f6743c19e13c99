//! Carries frames between cards, through their TC hooks and a switch that may lose, delay and separate them.

use std::time::Duration;

use etherparse::EtherType;
use nix::libc;

use super::{BROADCAST, ETHERNET_HEADER_LEN, Mac};
use crate::kernel::{
    HostId, Kernel, SwitchId,
    packet::{Direction, Packet, Verdict},
};

/// The range of a frame's delay on a sound switch, in microseconds.
const USUAL_DELAY: std::ops::Range<u64> = 50..200;
/// The number of frames that only a loop brings to one card. The failure shows the log, which a timeout would lose.
const MAX_FRAMES_PER_CARD: u64 = 100_000;

#[derive(Default)]
pub(crate) struct SwitchState {
    pub(crate) loss_percent: u8,
    /// The longest further delay of a frame, by which others may overtake it.
    pub(crate) max_jitter: Duration,
    /// Whether the switch forwards nothing, although its ports have a carrier.
    pub(crate) is_down: bool,
}

pub(super) fn build_frame(
    destination: Mac,
    source: Mac,
    kind: EtherType,
    payload: &[u8],
) -> Vec<u8> {
    [&destination[..], &source, &kind.0.to_be_bytes(), payload].concat()
}

impl Kernel {
    /// Sends a frame through a card.
    pub(super) fn transmit(&mut self, (host, ifindex): (HostId, u32), mut packet: Packet) {
        let state = &self.hosts[host];
        let Some(card) = state.cards.get(&ifindex) else {
            return;
        };
        if card.is_unplugged || state.is_off || state.is_frozen {
            return;
        }
        let (switch, side) = (card.switch, card.side);
        match self.run_hook((host, ifindex), Direction::Egress, &mut packet) {
            Verdict::Pass => self.switch_frame(host, (switch, side), &packet.frame),
            verdict => self.redirect(host, verdict, packet),
        }
    }

    fn redirect(&mut self, host: HostId, verdict: Verdict, packet: Packet) {
        match verdict {
            Verdict::Send(ifindex) => self.transmit((host, ifindex), packet),
            Verdict::Route(None) => self.route_packet(host, packet),
            Verdict::Route(Some(next_hop)) => self.route_packet_to(host, next_hop, packet),
            Verdict::Pass | Verdict::Drop => {}
        }
    }

    fn switch_frame(&mut self, sender: HostId, (switch, side): (SwitchId, u8), frame: &[u8]) {
        let SwitchState {
            loss_percent,
            max_jitter,
            is_down,
        } = self.switches[switch];
        let destination: Mac = *frame.first_chunk().unwrap();
        self.log_frame(sender, frame);
        for host in (0..self.hosts.len()).filter(|host| *host != sender && !is_down) {
            let receiver = self.hosts[host].cards.iter_mut().find(|(_, card)| {
                (card.switch, card.side) == (switch, side)
                    && [card.mac, BROADCAST].contains(&destination)
            });
            let Some((&ifindex, card)) = receiver.filter(|_| self.rng.u8(..100) >= loss_percent)
            else {
                continue;
            };
            let arrival = self.now + Duration::from_micros(self.rng.u64(USUAL_DELAY));
            card.latest_arrival = card.latest_arrival.max(arrival);
            let delay = card.latest_arrival - self.now + max_jitter.mul_f64(self.rng.f64());
            let packet = Packet::new(frame.to_vec());
            self.schedule(delay, move |kernel| kernel.receive((host, ifindex), packet));
        }
    }

    fn receive(&mut self, (host, ifindex): (HostId, u32), mut packet: Packet) {
        let state = &mut self.hosts[host];
        let card = state.cards.get_mut(&ifindex).unwrap();
        if card.is_unplugged || state.is_off || state.is_frozen {
            return;
        }
        card.received_packets += 1;
        assert!(
            card.received_packets < MAX_FRAMES_PER_CARD,
            "a storm of frames reaches {}",
            state.name
        );
        let verdict = self.run_ingress_hook((host, ifindex), &mut packet);
        if verdict != Verdict::Pass {
            return self.redirect(host, verdict, packet);
        }
        let (header, payload) = packet.frame.split_at(ETHERNET_HEADER_LEN);
        let kind = EtherType(u16::from_be_bytes([header[12], header[13]]));
        self.copy_to_packet_sockets((host, ifindex), kind, &packet);
        match kind {
            EtherType::ARP => self.receive_arp((host, ifindex), header[..6] != BROADCAST, payload),
            EtherType::IPV4 => self.receive_ip(host, payload),
            _ => {}
        }
    }

    pub(super) fn run_ingress_hook(&mut self, card: (HostId, u32), packet: &mut Packet) -> Verdict {
        if packet.frame[..6] == BROADCAST {
            packet.context.packet_type = libc::PACKET_BROADCAST.into();
        }
        self.run_hook(card, Direction::Ingress, packet)
    }
}
