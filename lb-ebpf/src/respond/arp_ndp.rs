//! The ARP and NDP responder. Answers ARP requests (RFC 826) and neighbour solicitations (RFC 4861)
//! for the VIPs that this node announces. It stops answering if the agent fails to renew a deadline.

use lb_common::{Addr, ArpNdpResponderKey, Family, Hook, SOLE_CLAIM_GRACE_NS, Verdict, checksum};

use crate::{
    forward::neighbours,
    maps::{ARP_DEADLINE, CLAIMS, DEVICES},
    packet::{
        frame::{Context, Frame, TcIndexFlag},
        headers::Headers,
        protocol::{
            ETH_HEADER_LEN, ETHERTYPE_IPV6, ICMPV6, IPV6_HEADER_LEN, VLAN_TAG_LEN, is_unicast,
            pseudo_header_sum,
        },
        view::PacketView,
    },
    support::{
        clock, counters,
        plan::{PacketPlan, SlowPathStep},
        scratch::Scratch,
        workspace::Workspace,
    },
};

pub const ETHERTYPE_ARP: u16 = 0x0806_u16.to_be();
const BROADCAST_MAC: [u8; 6] = [0xff; 6];
/// The EtherType and fixed header fields of an ARP packet for IPv4 over Ethernet.
const ARP_PREFIX: [u16; 4] = [
    ETHERTYPE_ARP,
    1_u16.to_be(),
    0x0800_u16.to_be(),
    0x0604_u16.to_be(),
];
pub const ARP_REQUEST: u16 = 1_u16.to_be();
const ARP_REPLY: u16 = 2_u16.to_be();
/// Offset of the ARP operation field from the start of the Ethernet frame.
pub const ARP_OPERATION_OFFSET: usize = 20;
const ARP_SENDER_MAC_OFFSET: usize = 22;
pub const ARP_SENDER_IP_OFFSET: usize = 28;
pub const ARP_TARGET_IP_OFFSET: usize = 38;

/// Offset of the ICMPv6 header. Solicitations with VLAN tags or extension headers are not answered.
const ICMPV6_OFFSET: usize = ETH_HEADER_LEN + IPV6_HEADER_LEN;
/// Length in bytes of a neighbour solicitation or advertisement without options.
const NDP_MESSAGE_LEN: usize = 24;
/// Offset of the first NDP option from the start of the Ethernet frame.
const NDP_OPTIONS_OFFSET: usize = ICMPV6_OFFSET + NDP_MESSAGE_LEN;
/// The unit of NDP option lengths, in bytes. Every option is a multiple of this length.
const OPTION_UNIT: usize = 8;
/// Maximum total length of the NDP options that are parsed, in 8-byte units. A typical solicitation
/// has one unit, plus one for a nonce (RFC 7527).
const MAX_OPTION_UNITS: usize = 4;
/// ICMPv6 type and code of a neighbour solicitation.
const SOLICITATION: [u8; 2] = [135, 0];
/// ICMPv6 type of a neighbour advertisement.
const ADVERTISEMENT: u8 = 136;
/// NDP option type for the source link-layer address.
const OPTION_SOURCE_MAC: u8 = 1;
/// NDP option type for the target link-layer address.
const OPTION_TARGET_MAC: u8 = 2;
/// The Solicited flag of a neighbour advertisement: it is sent in response to a solicitation.
const FLAG_SOLICITED: u8 = 0x40;
/// The Override flag of a neighbour advertisement: it replaces existing neighbour cache entries.
const FLAG_OVERRIDE: u8 = 0x20;
/// The IPv6 all-nodes multicast address, `ff02::1`.
const ALL_NODES: [u32; 4] = [0xff02_0000_u32.to_be(), 0, 0, 1_u32.to_be()];
/// The multicast MAC address that corresponds to `ff02::1`.
const ALL_NODES_MAC: [u8; 6] = [0x33, 0x33, 0, 0, 0, 1];

/// Turns a non-IP frame into an ARP reply if it is an ARP request for a VIP that this node
/// announces. `Err` holds the verdict for a frame that is not answered.
#[inline(always)]
pub fn answer_arp_request<F: Frame>(frame: &mut F) -> Result<(), Verdict> {
    let ctx = frame.context();
    let scratch = &mut Workspace::for_packet(frame.context())?.scratch;
    parse_arp_request(ctx.view, scratch).ok_or(Verdict::NotIp)?;
    let sender_ip: u32 = ctx.view.load(ARP_SENDER_IP_OFFSET).ok_or(Verdict::NotIp)?;
    let is_probe = sender_ip == 0;
    check_target_is_announced_here(ctx, scratch, (BROADCAST_MAC, is_probe), Verdict::NotIp)?;
    if !is_probe
        && is_from_neighbour(ctx)
        && let Some(permit) = ctx.write_permit()
    {
        neighbours::report_sender_of_request(permit, Addr::from_v4_word(sender_ip), scratch);
    }
    frame.pop_priority_tag()?;
    write_arp_reply(frame, scratch)?;
    counters::count_arp_ndp_response(frame.context(), &scratch.arp_ndp_target);
    Ok(())
}

/// Returns whether a request comes from another machine, and not from this host.
#[inline(always)]
fn is_from_neighbour(ctx: Context<'_>) -> bool {
    !ctx.has_tc_index_flag(TcIndexFlag::TurnedAround)
}

/// Returns whether a frame with one VLAN tag is an ARP request or neighbour solicitation for a VIP
/// that this node announces on the interface. It does not validate the request.
#[inline(always)]
pub fn is_vlan_tagged_request_for_vip(ctx: Context<'_>, scratch: &mut Scratch) -> bool {
    let Some(addr) = read_target_of_request(ctx.view, VLAN_TAG_LEN) else {
        return false;
    };
    scratch.arp_ndp_target.addr = addr;
    scratch.arp_ndp_target.ifindex = ctx.ifindex;
    CLAIMS.get_ptr(&scratch.arp_ndp_target).is_some()
}

/// Returns the address for which an ARP request or a neighbour solicitation asks, behind `tags_len` bytes of VLAN tags.
#[inline(always)]
pub fn read_target_of_request(view: PacketView<'_>, tags_len: usize) -> Option<Addr> {
    let [ethertype, _, _, _, operation]: [u16; 5] = view.load(tags_len + 12)?;
    if ethertype == ARP_PREFIX[0] && operation == ARP_REQUEST {
        let target = view.load(tags_len + ARP_TARGET_IP_OFFSET)?;
        return Some(Addr::from_v4_word(target));
    }
    let next_header: u8 = view.load(tags_len + ETH_HEADER_LEN + 6)?;
    let [first, _, a, b, c, d]: [u32; 6] = view.load(tags_len + ICMPV6_OFFSET)?;
    let [icmp_type, code, ..] = first.to_ne_bytes();
    let is_solicitation =
        ethertype == ETHERTYPE_IPV6 && next_header == ICMPV6 && [icmp_type, code] == SOLICITATION;
    is_solicitation.then_some(Addr::from_words([a, b, c, d]))
}

/// Parses an ARP request, and returns `None` if it must not be answered. Stores the target IP in
/// [`Scratch::arp_ndp_target`] and the sender's MAC address in [`Scratch::dst_and_src_macs`].
///
/// Gratuitous ARP and requests from a multicast MAC address are ignored. An ARP probe (sender IP
/// 0.0.0.0) is answered, so that its sender learns that the address is in use.
#[inline(always)]
pub fn parse_arp_request(view: PacketView<'_>, scratch: &mut Scratch) -> Option<()> {
    let [ethertype, hardware, protocol, lengths, operation]: [u16; 5] = view.load(12)?;
    if [ethertype, hardware, protocol, lengths] != ARP_PREFIX || operation != ARP_REQUEST {
        return None;
    }
    let sender_mac: [u8; 6] = view.load(ARP_SENDER_MAC_OFFSET)?;
    if !is_unicast_mac(sender_mac) {
        return None;
    }
    let sender_ip: u32 = view.load(ARP_SENDER_IP_OFFSET)?;
    let target_ip: u32 = view.load(ARP_TARGET_IP_OFFSET)?;
    scratch.dst_and_src_macs[0] = sender_mac;
    scratch.arp_ndp_target.addr = Addr::from_v4_word(target_ip);
    (sender_ip != target_ip).then_some(())
}

/// Rewrites an ARP request in place into its reply, with the MAC addresses in
/// [`Scratch::dst_and_src_macs`].
#[inline(always)]
pub fn write_arp_reply<F: Frame>(frame: &mut F, scratch: &Scratch) -> Result<(), Verdict> {
    let sender_ip: [u16; 2] = frame
        .context()
        .view
        .load(ARP_SENDER_IP_OFFSET)
        .ok_or(Verdict::EmitFailed)?;
    let [sender_mac, own_mac] = scratch.dst_and_src_macs;
    frame.write_bytes_at(0, scratch.dst_and_src_macs)?;
    frame.write_bytes_at(ARP_OPERATION_OFFSET, ARP_REPLY)?;
    frame.write_bytes_at(ARP_SENDER_MAC_OFFSET, own_mac)?;
    frame.write_bytes_at(ARP_SENDER_IP_OFFSET, scratch.arp_ndp_target.addr.v4_word())?;
    frame.write_bytes_at(ARP_SENDER_IP_OFFSET + 4, sender_mac)?;
    frame.write_bytes_at(ARP_TARGET_IP_OFFSET, sender_ip)
}

/// Decides to answer an NDP packet with a neighbour advertisement if it solicits a VIP that this
/// node announces.
#[inline(always)]
pub fn plan_ndp_response(
    ctx: Context<'_>,
    headers: &Headers,
    scratch: &mut Scratch,
) -> Result<PacketPlan, Verdict> {
    if !parse_solicitation(ctx.view, headers, scratch) {
        return Err(Verdict::NotOurs);
    }
    let [_, a, b, c] = scratch.arp_ndp_target.addr.words()[3].to_ne_bytes();
    let multicast_mac = [0x33, 0x33, 0xff, a, b, c];
    let is_probe = headers.tuple.src.is_unspecified();
    check_target_is_announced_here(ctx, scratch, (multicast_mac, is_probe), Verdict::NotOurs)?;
    if !is_probe
        && is_from_neighbour(ctx)
        && let Some(permit) = ctx.write_permit()
    {
        neighbours::report_sender_of_request(permit, headers.tuple.src.copy_by_words(), scratch);
    }
    Ok(SlowPathStep::SendNeighbourAdvertisement.into_plan_with_verdict(Verdict::NdpAnswered))
}

/// Validates a neighbour solicitation (RFC 4861 section 7.1.1) and returns whether it may be
/// answered. Stores the target address in [`Scratch::arp_ndp_target`], the response's destination
/// MAC address in [`Scratch::dst_and_src_macs`], and the response's IP addresses in
/// [`Scratch::translated`].
///
/// Solicitations with extension headers are rejected: fragments are forbidden (RFC 6980), and other
/// headers do not occur in practice.
#[inline(always)]
pub fn parse_solicitation(view: PacketView<'_>, headers: &Headers, scratch: &mut Scratch) -> bool {
    let len = (headers.ip_len as usize).wrapping_sub(IPV6_HEADER_LEN);
    let units = len.wrapping_sub(NDP_MESSAGE_LEN) / OPTION_UNIT;
    if headers.l3_offset() != ETH_HEADER_LEN
        || headers.l4_offset() != ICMPV6_OFFSET
        || headers.ttl != 255
        || len < NDP_MESSAGE_LEN
        || !len.is_multiple_of(OPTION_UNIT)
        || units > MAX_OPTION_UNITS
    {
        return false;
    }
    let Some([first, _, a, b, c, d]) = view.load::<[u32; 6]>(ICMPV6_OFFSET) else {
        return false;
    };
    let [icmp_type, code, ..] = first.to_ne_bytes();
    let target = Addr::from_words([a, b, c, d]);
    let (src, dst) = (&headers.tuple.src, &headers.tuple.dst);
    // An IPv4-mapped target would be mistaken for an IPv4 address.
    if [icmp_type, code] != SOLICITATION || !is_unicast(&target) || target.family() == Family::V4 {
        return false;
    }
    let is_multicast = is_solicited_node_address(dst, &target);
    if !is_multicast && *dst != target {
        return false;
    }
    if !has_valid_icmpv6_checksum(view, headers, len) {
        return false;
    }
    // The source link-layer address option replaces this.
    scratch.dst_and_src_macs[0] = view.load(6).unwrap_or_default();
    let Some(has_source_mac) = parse_source_mac_option(view, units, scratch) else {
        return false;
    };
    scratch.arp_ndp_target.addr = target;
    scratch.translated.src = target;
    scratch.translated.dst = *src;
    if src.is_unspecified() {
        // Duplicate address detection: advertise to all nodes that the address is in use.
        scratch.translated.dst = Addr::from_words(ALL_NODES);
        scratch.dst_and_src_macs[0] = ALL_NODES_MAC;
        return is_multicast && !has_source_mac;
    }
    // Only a multicast solicitation must have the option (RFC 4861 section 4.3).
    (has_source_mac || !is_multicast)
        && is_unicast(src)
        && *src != target
        && is_unicast_mac(scratch.dst_and_src_macs[0])
}

/// Returns whether `dst` is the solicited-node multicast address of `target` (RFC 4291 section
/// 2.7.1).
#[inline(always)]
fn is_solicited_node_address(dst: &Addr, target: &Addr) -> bool {
    let [a, b, c, d] = dst.words();
    let [_, x, y, z] = target.words()[3].to_ne_bytes();
    let last = u32::from_ne_bytes([0xff, x, y, z]);
    [a, b, c, d] == [ALL_NODES[0], 0, 1_u32.to_be(), last]
}

/// Returns whether the checksum of an ICMPv6 message of `len` bytes is correct.
#[inline(always)]
fn has_valid_icmpv6_checksum(view: PacketView<'_>, headers: &Headers, len: usize) -> bool {
    let mut total = pseudo_header_sum(&headers.tuple, ICMPV6, len);
    for word in 0..(NDP_MESSAGE_LEN + MAX_OPTION_UNITS * OPTION_UNIT) / 4 {
        if word * 4 >= len {
            break;
        }
        let Some(bytes) = view.load::<u32>(ICMPV6_OFFSET + word * 4) else {
            return false;
        };
        total += u64::from(bytes);
    }
    checksum::checksum_from_sum(total) == 0
}

/// Searches the NDP options for the source link-layer address and stores it in
/// [`Scratch::dst_and_src_macs`]. Returns whether it was present, or `None` if the options are
/// malformed. `units` is their total length in 8-byte units.
#[inline(always)]
fn parse_source_mac_option(
    view: PacketView<'_>,
    units: usize,
    scratch: &mut Scratch,
) -> Option<bool> {
    let mut found = false;
    let mut next = 0;
    for unit in 0..MAX_OPTION_UNITS {
        // Skip units that are not the start of an option.
        if unit >= units || unit != next {
            continue;
        }
        let [option_type, size, a, b, c, d, e, f]: [u8; OPTION_UNIT] =
            view.load(NDP_OPTIONS_OFFSET + unit * OPTION_UNIT)?;
        if size == 0 {
            return None;
        }
        if option_type == OPTION_SOURCE_MAC {
            found = true;
            scratch.dst_and_src_macs[0] = [a, b, c, d, e, f];
        }
        next += usize::from(size);
    }
    (next == units).then_some(found)
}

/// Rewrites a neighbour solicitation in place into a neighbour advertisement, with the MAC
/// addresses in [`Scratch::dst_and_src_macs`].
#[inline(always)]
pub fn write_neighbour_advertisement<F: Frame>(
    frame: &mut F,
    scratch: &Scratch,
) -> Result<(), Verdict> {
    if F::HOOK == Hook::TcEgress {
        return Err(Verdict::EmitFailed);
    }
    const LEN: usize = NDP_MESSAGE_LEN + OPTION_UNIT;
    let [a, b, c, d] = scratch.arp_ndp_target.addr.words();
    let [_, [m, n, o, p, q, r]] = scratch.dst_and_src_macs;
    let is_solicited = scratch.translated.dst.words() != ALL_NODES;
    let flags = if is_solicited {
        FLAG_SOLICITED
    } else {
        FLAG_OVERRIDE
    };
    let mut message = [
        u32::from_ne_bytes([ADVERTISEMENT, 0, 0, 0]),
        u32::from_ne_bytes([flags, 0, 0, 0]),
        a,
        b,
        c,
        d,
        u32::from_ne_bytes([OPTION_TARGET_MAC, 1, m, n]),
        u32::from_ne_bytes([o, p, q, r]),
    ];
    let mut total = pseudo_header_sum(&scratch.translated, ICMPV6, LEN);
    for word in message {
        total += u64::from(word);
    }
    let [high, low] = checksum::checksum_from_sum(total).to_ne_bytes();
    message[0] = u32::from_ne_bytes([ADVERTISEMENT, 0, high, low]);
    frame.pop_priority_tag()?;
    frame.resize(0, ICMPV6_OFFSET + LEN)?;
    frame.write_bytes_at(0, scratch.dst_and_src_macs)?;
    let first = u32::from_ne_bytes([0x60, 0, 0, 0]);
    let second = u32::from_ne_bytes([0, LEN as u8, ICMPV6, 255]);
    frame.write_bytes_at(ETH_HEADER_LEN, [first, second])?;
    frame.write_bytes_at(ETH_HEADER_LEN + 8, scratch.translated.src.words())?;
    frame.write_bytes_at(ETH_HEADER_LEN + 24, scratch.translated.dst.words())?;
    frame.write_bytes_at(ICMPV6_OFFSET, message)?;
    counters::count_arp_ndp_response(frame.context(), &scratch.arp_ndp_target);
    Ok(())
}

/// Returns whether a MAC address is a valid unicast address: neither all zeros nor multicast.
#[inline(always)]
fn is_unicast_mac(mac: [u8; 6]) -> bool {
    mac != [0; 6] && mac[0] & 1 == 0
}

/// Checks that an ARP or NDP request should be answered, and counts it.
///
/// This node must announce the target address on this interface, the frame must be addressed to the
/// interface or to `multicast_mac`, and it must neither come from a VLAN nor be a reflection of the
/// interface's own request; otherwise the error is `pass_verdict`. Also fails if the agent has not renewed
/// `ARP_DEADLINE` in time, unless no other node can take the address.
#[inline(always)]
fn check_target_is_announced_here(
    ctx: Context<'_>,
    scratch: &mut Scratch,
    (multicast_mac, is_probe): ([u8; 6], bool),
    pass_verdict: Verdict,
) -> Result<(), Verdict> {
    let ArpNdpResponderKey { ifindex, .. } = &mut scratch.arp_ndp_target;
    *ifindex = ctx.ifindex;
    let counters = CLAIMS
        .get_ptr(&scratch.arp_ndp_target)
        .ok_or(pass_verdict)?;
    // SAFETY: the entry's MAC address changes only when the interface's MAC address does.
    let device = unsafe { DEVICES.get(ctx.ifindex) }.ok_or(pass_verdict)?;
    let dst_mac: [u8; 6] = ctx.view.load(0).ok_or(pass_verdict)?;
    if dst_mac != device.mac && dst_mac != multicast_mac
        || scratch.dst_and_src_macs[0] == device.mac
            && !ctx.has_tc_index_flag(TcIndexFlag::TurnedAround)
        || ctx.vlan_id_in_skb() != 0
    {
        return Err(pass_verdict);
    }
    scratch.dst_and_src_macs[1] = device.mac;
    if let Some(permit) = ctx.write_permit() {
        counters::count_arp_ndp_request(permit, counters);
    }
    let now = clock::read_boot_ns();
    let deadline = *ARP_DEADLINE.get(0).ok_or(Verdict::ClaimExpired)?;
    if now < deadline {
        return Ok(());
    }
    let sole_key = ArpNdpResponderKey {
        addr: scratch.arp_ndp_target.addr.copy_by_words(),
        ifindex: ArpNdpResponderKey::SOLE_CLAIM_IFINDEX,
    };
    let sole_claim = CLAIMS.get_ptr(&sole_key).ok_or(Verdict::ClaimExpired)?;

    if is_probe && let Some(permit) = ctx.write_permit() {
        // SAFETY: the pointer is to a map value, and the field is one word.
        unsafe { (*permit.unlock(sole_claim)).requests = deadline };
    }
    // SAFETY: the pointer is to a map value, and the field is one word.
    let yielded_after = unsafe { &(*sole_claim).requests };
    match !is_probe && *yielded_after != deadline && now - deadline < SOLE_CLAIM_GRACE_NS {
        true => Ok(()),
        false => Err(Verdict::ClaimExpired),
    }
}
