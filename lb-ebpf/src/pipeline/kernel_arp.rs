//! Corrects the kernel's own ARP for the hidden routes of the firewall's questions. It takes each address with a route in
//! the table `local` for one of the host's, see `lb_linux::net::QuestionRoutes`.
//!
//! A host without routes for questions is left alone, so that an address which another program adds is defended at once.

use aya_ebpf::{
    bindings::{
        __sk_buff, BPF_FIB_LKUP_RET_SUCCESS, BPF_FIB_LOOKUP_SKIP_NEIGH, BPF_FIB_LOOKUP_SRC,
    },
    helpers::generated::bpf_skb_change_type,
};
use lb_common::{
    Addr, AddressRoles, Hook, Setting,
    firewall::{HIDDEN_CANARY, QuestionStyle},
};

use crate::{
    forward::fib::{is_forwarded_to, look_up_destination},
    maps::{ADDRESSES, DEVICES, read_setting},
    packet::{
        frame::{Context, Frame},
        tc::TcFrame,
    },
    permit::{WritePermit, global_function_with_permit},
    pipeline::stage::wrap_skb,
    respond::arp_ndp::{
        ARP_OPERATION_OFFSET, ARP_REQUEST, ARP_SENDER_IP_OFFSET, ARP_TARGET_IP_OFFSET,
        ETHERTYPE_ARP,
    },
    support::workspace::Workspace,
};

/// Keeps the kernel from answering an incoming request for a virtual IP because of its hidden route.
#[inline(always)]
pub fn hide_request_for_vip(permit: WritePermit, ctx: Context<'_>) {
    if ctx.view.load(12) == Some(ETHERTYPE_ARP) {
        naru_tc_hide_arp_request(permit, ctx.raw.cast());
    }
}

/// Replaces a virtual IP as the sender of the kernel's request. The kernel takes the source of the packet that waits for
/// the answer, and the neighbour would then send the address's packets here, whichever node owns it.
#[inline(always)]
pub fn correct_sender_of_request(permit: WritePermit, ctx: Context<'_>) {
    if ctx.view.load(12) == Some(ETHERTYPE_ARP) {
        naru_tc_correct_arp_sender(permit, ctx.raw.cast());
    }
}

global_function_with_permit!(
    fn naru_tc_hide_arp_request(permit: WritePermit, raw: *mut __sk_buff) -> i32 {
        const PACKET_OTHERHOST: u32 = 3;
        let frame = TcFrame::<false>::from_ethernet(wrap_skb(raw));
        // The answer to a probe depends on no rule, and the prober would take it for a conflict.
        if let Some((sender, target)) = parse_request(frame.context())
            && may_have_hidden_route(target)
            && (sender == 0 || are_routes_exposed(permit, frame.context()))
        {
            // SAFETY: the helper gets this program's context. It fails only for types that do not occur at ingress.
            unsafe { bpf_skb_change_type(raw, PACKET_OTHERHOST) };
        }
        0
    }
);

global_function_with_permit!(
    fn naru_tc_correct_arp_sender(permit: WritePermit, raw: *mut __sk_buff) -> i32 {
        let frame = &mut TcFrame::<true>::from_ethernet(wrap_skb(raw));
        // The requests of programs, the agent's too, have a socket.
        if let Some((sender, target)) = parse_request(frame.context())
            && may_have_hidden_route(sender)
            // SAFETY: the pointer is this program's context.
            && unsafe { (*raw).__bindgen_anon_2.sk }.is_null()
            && let Some(own) = select_own_address(permit, frame.context(), target)
        {
            // If the write fails, the request leaves as it is, and the owner announces the address again.
            let _ = frame.write_bytes_at(ARP_SENDER_IP_OFFSET, own);
        }
        0
    }
);

/// Returns the sender and the target of a request that is not gratuitous.
#[inline(always)]
fn parse_request(ctx: Context<'_>) -> Option<(u32, u32)> {
    let (sender, target) = (
        ctx.view.load(ARP_SENDER_IP_OFFSET)?,
        ctx.view.load(ARP_TARGET_IP_OFFSET)?,
    );
    let is_request = ctx.view.load(ARP_OPERATION_OFFSET) == Some(ARP_REQUEST);
    (is_request && sender != target && ctx.vlan_id_in_skb() == 0).then_some((sender, target))
}

#[inline(always)]
fn may_have_hidden_route(address: u32) -> bool {
    QuestionStyle(read_setting(Setting::QuestionStyle)).contains(QuestionStyle::REACHES_INPUT)
        // SAFETY: the value is one word, so it cannot be torn.
        && unsafe { ADDRESSES.get(Addr::from_v4_word(address)) }.is_some_and(|roles| {
            roles.contains(AddressRoles::VIP)
                && !roles.intersects(AddressRoles::HOST.with(AddressRoles::EXTERNAL_IP))
        })
}

/// Returns whether real lookups find the hidden routes, because a program has put a plain `lookup local` back. The
/// virtual IP's own route cannot tell that from an address which keepalived has just added.
#[inline(always)]
fn are_routes_exposed(permit: WritePermit, ctx: Context<'_>) -> bool {
    let canary = Addr::from_v4_word(u32::from_ne_bytes(HIDDEN_CANARY.octets()));
    Workspace::for_hook(permit, Hook::TcIngress)
        .is_ok_and(|Workspace { scratch, .. }| !is_forwarded_to(ctx, &mut scratch.fib, &canary))
}

/// Returns the address that the host would name towards `neighbour`. Before Linux 6.7 the lookup gives none, and the
/// interface's SNAT address serves.
#[inline(always)]
fn select_own_address(permit: WritePermit, ctx: Context<'_>, neighbour: u32) -> Option<u32> {
    let fib = &mut Workspace::for_hook(permit, Hook::TcEgress)
        .ok()?
        .scratch
        .fib;
    let flags = BPF_FIB_LOOKUP_SRC | BPF_FIB_LOOKUP_SKIP_NEIGH;
    let is_found = look_up_destination(ctx, fib, &Addr::from_v4_word(neighbour), flags)
        == BPF_FIB_LKUP_RET_SUCCESS;
    // SAFETY: any bit pattern is valid for the union's field, and only one word of the map value is read.
    let own = unsafe {
        match is_found && fib.ifindex == ctx.ifindex {
            true => fib.__bindgen_anon_3.ipv4_src,
            false => DEVICES.get(ctx.ifindex)?.snat_v4.addr.v4_word(),
        }
    };
    (own != 0).then_some(own)
}
