//! Models fragment tracking: non-first fragments use the ports of the first fragment.

use super::{
    ModelState,
    entries::{FRAGMENT_TIMEOUT_TICKS, FragmentPorts},
    parse::{FragmentPosition, Packet, Payload},
};
use crate::wire::Tuple;

/// Copies the ports of the first fragment into a non-first fragment. Returns false if the first
/// fragment was not seen or its entry has expired. A first fragment replaces an entry with its IP ID.
pub(super) fn restore_fragment_ports(
    state: &mut ModelState,
    packet: &mut Packet,
    now: u32,
) -> bool {
    if state.fragments.contains_key(&fragment_key(packet)) {
        store_fragment_ports(state, packet, now);
    }
    if packet.fragment != FragmentPosition::NonFirst {
        return true;
    }
    let ports = state.fragments.get(&fragment_key(packet));
    let Some(ports) = ports.filter(|ports| now <= ports.expiry_tick) else {
        return false;
    };
    if let Payload::Transport { sport, dport, .. } = &mut packet.payload {
        (*sport, *dport) = (ports.sport, ports.dport);
    }
    true
}

/// Stores the ports of a forwarded first fragment for the later fragments.
pub(super) fn store_fragment_ports(state: &mut ModelState, packet: &Packet, now: u32) {
    if packet.fragment == FragmentPosition::First {
        let Tuple { sport, dport, .. } = packet.tuple();
        let expires = now + FRAGMENT_TIMEOUT_TICKS;
        let ports = FragmentPorts {
            sport,
            dport,
            expiry_tick: expires,
        };
        state.fragments.insert(fragment_key(packet), ports);
    }
}

fn fragment_key(packet: &Packet) -> Tuple {
    Tuple {
        sport: packet.fragment_id as u16,
        dport: (packet.fragment_id >> 16) as u16,
        ..packet.tuple()
    }
}
