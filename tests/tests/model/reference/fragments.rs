//! Models fragment tracking, by which non-first fragments use the ports of the first fragment, and the
//! fragmentation of packets that exceed the MTU.

use lb_common::Verdict;

use super::{
    ModelState,
    entries::{FRAGMENT_TIMEOUT_TICKS, FragmentPorts},
    parse::{FragmentPosition, Packet, Payload},
};
use crate::wire::{TCP, Tuple, UDP, pseudo_header_sum, read_be16, sum, write_be16};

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

/// Returns the fragment of at most `mtu` bytes that one program run sends, with its parsed headers. Without
/// an MTU, that is the whole frame. The reserved flag marks a clone, whose header checksum is replaced by
/// the offset of its fragment.
pub(super) fn cut_to_next_fragment(
    frame: &[u8],
    packet: &Packet,
    mtu: Option<usize>,
) -> Result<(Vec<u8>, Packet), Verdict> {
    let mut packet = packet.clone();
    let Some(mtu) = mtu else {
        return Ok((frame.to_vec(), packet));
    };
    let (mut output, payload) = (frame[..34].to_vec(), &frame[34..packet.end_offset]);
    let flags = read_be16(frame, 20);
    let offset =
        usize::from(flags >> 15) * usize::from(u16::from_ne_bytes([frame[24], frame[25]]) & !7);
    let rest = payload
        .get(offset..)
        .filter(|rest| !rest.is_empty())
        .ok_or(Verdict::Uncut)?;
    let len = rest.len().min((mtu - 20) & !7);
    output.extend(&rest[..len]);
    let unfinished = pseudo_header_sum(packet.src, packet.dst, packet.protocol, payload.len());
    let has_unfinished_checksum = |field| {
        let is_whole = offset == 0 && packet.fragment == FragmentPosition::Unfragmented;
        is_whole && u32::from(read_be16(payload, field)) % 0xffff == unfinished % 0xffff
    };
    match packet.protocol {
        UDP if has_unfinished_checksum(6) => write_be16(&mut output, 40, 0),
        TCP if has_unfinished_checksum(16) => return Err(Verdict::Uncut),
        _ => {}
    }
    let more_fragments = u16::from(len < rest.len()) << 13;
    write_be16(&mut output, 16, 20 + len as u16);
    write_be16(
        &mut output,
        20,
        ((flags & 0x7fff) + offset as u16 / 8) | more_fragments,
    );
    write_be16(&mut output, 24, 0);
    let checksum = 0xffff - ((sum(&output[14..34]) - 1) % 0xffff + 1);
    write_be16(&mut output, 24, checksum as u16);
    packet.end_offset = output.len();
    if offset != 0 {
        packet.fragment = FragmentPosition::NonFirst;
    }
    Ok((output, packet))
}
