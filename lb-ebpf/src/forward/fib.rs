//! Where a packet leaves: the kernel's own routing and neighbour tables.

use aya_ebpf::{
    bindings::{
        BPF_FIB_LKUP_RET_FRAG_NEEDED, BPF_FIB_LKUP_RET_FWD_DISABLED, BPF_FIB_LKUP_RET_NO_NEIGH,
        BPF_FIB_LKUP_RET_SUCCESS, bpf_fib_lookup as FibParams,
    },
    helpers::generated::bpf_fib_lookup,
};
use lb_common::{
    Device, Family, Hook, Port, Verdict,
    device::{is_handover, returns},
    tunnel::overhead,
};

use crate::{
    maps::{BY_SOURCE, DEVICES, dry_run},
    packet::{
        frame::{Context, Frame},
        headers::Headers,
        protocol::IPV4_LEN,
        simple,
        view::opaque,
    },
    support::{
        plan::{Plan, Step},
        scratch::Work,
        trace,
    },
};

/// How a packet would leave.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Way {
    /// The next hop's link address is known.
    Resolved,
    /// It takes TC to send it: the kernel does not know the neighbour yet, or the packet
    /// is larger than the MTU and may be several at TC.
    NotByXdp,
    /// It is larger than the MTU.
    TooBig,
}

/// Asks the kernel how [`Work::to`] would get to [`Work::hop`]: interface and link addresses are then
/// in [`Work::fib`], and where the packet is longer than the MTU that. The interface is
/// then not there: who wants it whatever the length gives a length of 0.
#[inline(always)]
pub fn lookup(
    ctx: Context<'_>,
    headers: &Headers,
    work: &mut Work,
    len: u16,
) -> Result<Way, Verdict> {
    let Work { fib, to, hop, .. } = work;
    // A packet may be handed over to a peer that is known by its other family's address;
    // then the source, which only policy rules look at, is none.
    let same = to.family() == hop.family();
    fib.l4_protocol = to.protocol;
    fib.sport = to.src_port.word();
    fib.dport = to.dst_port.word();
    fib.__bindgen_anon_1.tot_len = len;
    fib.ifindex = ctx.ifindex;
    match hop.family() {
        Family::V4 => {
            fib.family = 2;
            fib.__bindgen_anon_2.rt_metric = 0;
            fib.__bindgen_anon_2.tos = headers.tos;
            fib.__bindgen_anon_3.ipv4_src = if same { to.src.v4_word() } else { 0 };
            fib.__bindgen_anon_4.ipv4_dst = hop.v4_word();
        }
        Family::V6 => {
            fib.family = 10;
            fib.__bindgen_anon_2.flowinfo = 0;
            // Of bytes that it knows to be 0 the compiler would have a function of its own make a row.
            let none = [opaque(0) as u32; 4];
            fib.__bindgen_anon_3.ipv6_src = if same { to.src.words() } else { none };
            fib.__bindgen_anon_4.ipv6_dst = hop.words();
        }
    }
    fib.__bindgen_anon_5.tbid = 0;
    // SAFETY: the context of this run and a value of the size that is passed.
    let ret = unsafe { bpf_fib_lookup(ctx.raw, &raw mut *fib, size_of::<FibParams>() as i32, 0) };
    let resolved = match ret as u32 {
        BPF_FIB_LKUP_RET_SUCCESS => Way::Resolved,
        BPF_FIB_LKUP_RET_NO_NEIGH => {
            // The kernel tells no MTU then. The packet must go, or nobody asks for the neighbour.
            fib.__bindgen_anon_1.mtu_result = u16::MAX;
            Way::NotByXdp
        }
        // A driver may have put packets together as well, and XDP cannot tell.
        BPF_FIB_LKUP_RET_FRAG_NEEDED if ctx.hook == Hook::Xdp => Way::NotByXdp,
        BPF_FIB_LKUP_RET_FRAG_NEEDED => return Ok(Way::TooBig),
        BPF_FIB_LKUP_RET_FWD_DISABLED => return Err(Verdict::ForwardingOff),
        _ => return Err(Verdict::NoRoute),
    };
    trace::egress(fib.ifindex);
    Ok(resolved)
}

/// Whether an interface is a tunnel.
#[inline(always)]
pub fn by_tunnel(ifindex: u32) -> bool {
    // SAFETY: one byte is read.
    unsafe { DEVICES.get(ifindex) }.is_some_and(|device| device.tunnel != 0)
}

/// Finds the way on for [`Work::to`] towards [`Work::hop`]; [`Way::TooBig`] only where its sender
/// shall hear of that.
#[inline(always)]
fn way_on(ctx: Context<'_>, headers: &Headers, work: &mut Work) -> Result<Way, Verdict> {
    if headers.ttl <= 1 {
        return Err(Verdict::TtlExpired);
    }
    let len = ctx.packet_len(headers) as u16;
    let mut way = lookup(ctx, headers, work, len)?;
    trace::rewritten(&work.to);
    if way == Way::TooBig {
        if headers.whole {
            return Ok(way);
        }
        // Who lets routers cut it does not listen to the answer. The kernel cuts what a
        // tunnel makes of it.
        lookup(ctx, headers, work, 0)?;
        if !by_tunnel(work.fib.ifindex) {
            return Err(Verdict::Uncut);
        }
        way = Way::NotByXdp;
    }
    if ctx.can_send(headers, work.fib.ifindex, way == Way::Resolved) {
        Ok(way)
    } else {
        Err(Verdict::LeftToTc)
    }
}

/// The plan for [`Work::to`] to leave towards [`Work::hop`], or what to do instead.
#[inline(always)]
pub fn leave(
    ctx: Context<'_>,
    headers: &Headers,
    work: &mut Work,
    plan: Plan,
) -> Result<Plan, Verdict> {
    let way = way_on(ctx, headers, work)?;
    if way == Way::TooBig {
        return Ok(Step::TooBig.with(Verdict::TooBig));
    }
    if plan.step != Step::HandOver {
        return Ok(plan);
    }
    if by_router(work) {
        work.returns = 0;
        return tunnel(ctx, headers, work, plan.verdict);
    }
    work.fib.smac = peer(work, way)?.handover_mac();
    Ok(plan)
}

/// Whether routers stand before [`Work::hop`], as [`lookup`] has found.
#[inline(always)]
pub fn by_router(work: &Work) -> bool {
    let Work { fib, hop, .. } = work;
    // SAFETY: any numbers are valid. The kernel puts the router in place of the destination.
    unsafe {
        match hop.family() {
            Family::V4 => fib.family != 2 || fib.__bindgen_anon_4.ipv4_dst != hop.v4_word(),
            Family::V6 => fib.__bindgen_anon_4.ipv6_dst != hop.words(),
        }
    }
}

/// The plan for a packet to leave inside another one.
#[inline(always)]
fn tunnel(
    ctx: Context<'_>,
    headers: &Headers,
    work: &mut Work,
    verdict: Verdict,
) -> Result<Plan, Verdict> {
    // SAFETY: any number is valid.
    let mtu = unsafe { work.fib.__bindgen_anon_1.mtu_result };
    let room = mtu.saturating_sub(overhead(work.hop.family()) as u16);
    if ctx.packet_len(headers) <= room.into() {
        return Ok(Step::Tunnel.with(verdict));
    }
    if ctx.hook == Hook::Xdp {
        return Err(Verdict::LeftToTc);
    }
    work.fib.__bindgen_anon_1.mtu_result = room;
    if !headers.whole {
        return match ctx.is_single() && headers.l4() - headers.l3() == IPV4_LEN {
            true => Ok(Step::Halves.with(verdict)),
            false => Err(Verdict::Uncut),
        };
    }
    Ok(Step::TooBig.with(Verdict::TooBig))
}

/// The same for one that goes back to the node that had the VIP before.
#[inline(always)]
pub fn back(ctx: Context<'_>, headers: &Headers, work: &mut Work) -> Result<Plan, Verdict> {
    let way = way_on(ctx, headers, work)?;
    if way == Way::TooBig {
        return Ok(Step::TooBig.with(Verdict::TooBig));
    }
    if by_router(work) {
        work.returns = 1 + ctx.returns();
        return tunnel(ctx, headers, work, Verdict::Returned);
    }
    let device = peer(work, way)?;
    // It came from there: that node does not run Naru any more, or knows no such VIP.
    if ctx.view.load::<[u8; 6]>(6) == Some(work.fib.dmac) {
        return Err(Verdict::NoPeer);
    }
    work.fib.smac = device.return_mac(ctx.returns());
    Ok(Step::GiveBack.with(Verdict::Returned))
}

/// The interface by which a frame goes to another node that runs Naru.
#[inline(always)]
fn peer(work: &Work, way: Way) -> Result<&'static Device, Verdict> {
    if way != Way::Resolved {
        return Err(Verdict::NoPeer);
    }
    // SAFETY: the hardware address of an entry changes with the interface's own.
    unsafe { DEVICES.get(work.fib.ifindex) }.ok_or(Verdict::NoDevice)
}

/// Finds the way for an answer to a packet that another node has sent on: its sender is then in
/// [`Work::hop`], its way in [`Work::fib`], whose MTU stays what it was.
#[inline(always)]
pub fn way_back(ctx: Context<'_>, headers: &Headers, work: &mut Work) -> Result<(), Verdict> {
    // SAFETY: any number is valid.
    let mtu = unsafe { work.fib.__bindgen_anon_1.mtu_result };
    work.to = headers.tuple.reversed();
    work.hop = headers.tuple.src;
    let way = lookup(ctx, headers, work, 0)?;
    if !ctx.can_send(headers, work.fib.ifindex, way == Way::Resolved) {
        return Err(Verdict::LeftToTc);
    }
    work.fib.__bindgen_anon_1.mtu_result = mtu;
    Ok(())
}

/// Whether routing rules choose the way by an address that frontends have.
#[inline(always)]
pub fn is_by_source() -> bool {
    BY_SOURCE.get(0).is_some_and(|it| *it != 0)
}

/// Sends a frame that leaves the way that its addresses have now; gives the action, or none where it is
/// on that already.
#[inline(always)]
pub fn go<F: Frame>(frame: &mut F) -> Option<i32> {
    let (headers, work) = (Headers::of(F::HOOK).ok()?, Work::of(F::HOOK).ok()?);
    // At once to where they belong: kernel 6.1 has no more room on the stack.
    {
        let network = simple::network(frame.context())?;
        (work.to.src, work.to.dst) = (network.src, network.dst);
        (work.to.src_port, work.to.dst_port) = (Port::default(), Port::default());
        (work.to.protocol, headers.tos) = (network.protocol, network.tos);
    }
    work.hop = work.to.dst;
    let way = lookup(frame.context(), headers, work, 0).ok()?;
    let here = frame.context();
    let fib = &work.fib;
    if way != Way::Resolved {
        // Who has to ask for the link address first finds the way once more.
        return frame.send(fib.ifindex, [[0; 6]; 2]).ok();
    }
    if fib.ifindex == here.ifindex && here.view.load::<[u8; 6]>(0) == Some(fib.dmac) {
        return None;
    }
    work.link = [fib.dmac, fib.smac];
    frame.hand_over(fib.ifindex, &work.link).ok()
}

impl Context<'_> {
    /// Whether a peer handed the frame over: it is for this node, and goes no further.
    #[inline(always)]
    pub fn is_handover(&self) -> bool {
        self.view.load(6).is_some_and(is_handover)
    }

    /// How often the frame has gone back to a node that had the VIP before.
    #[inline(always)]
    pub fn returns(&self) -> u32 {
        self.view.load(6).map_or(0, returns)
    }

    /// Whether another node sent the frame on: who it is from is not behind its link address.
    #[inline(always)]
    pub fn is_sent_on(&self) -> bool {
        self.is_handover() || self.returns() != 0
    }

    /// Whether this hook may rewrite the frame; none where it was not sent to this
    /// host's own hardware address.
    ///
    /// Generic XDP may not: the stack may have put segments together and left their
    /// checksum to the device, which XDP neither sees nor can keep right. TC can.
    #[inline(always)]
    pub fn rewrites(&self) -> Option<bool> {
        if self.hook != Hook::Xdp {
            return self.host_frame.then_some(true);
        }
        // SAFETY: the hardware address of an entry changes with the interface's own.
        let device = unsafe { DEVICES.get(self.ifindex) }?;
        let native = device.xdp_redirect != 0;
        // The dry run foretells what TC will do.
        (self.view.load::<[u8; 6]>(0) == Some(device.mac)).then_some(native || dry_run())
    }

    /// Whether this is TC ingress of an interface where XDP changes nothing: what is for a backend itself
    /// is as its client sent it.
    #[inline(always)]
    pub fn is_first(&self) -> bool {
        // SAFETY: one word is read.
        let device = || unsafe { DEVICES.get(self.ifindex) };
        self.hook == Hook::TcIngress && device().is_some_and(|it| it.xdp_redirect == 0)
    }

    /// Whether this hook can send by the interface `egress` itself, its neighbour being
    /// `resolved` or not; otherwise TC ingress does.
    #[inline(always)]
    pub fn can_send(&self, headers: &Headers, egress: u32, resolved: bool) -> bool {
        if self.hook != Hook::Xdp {
            return true;
        }
        if headers.is_tagged() {
            return false;
        }
        // SAFETY: one word is read.
        let redirects =
            || unsafe { DEVICES.get(egress) }.is_some_and(|device| device.xdp_redirect != 0);
        resolved && (egress == self.ifindex || redirects())
    }
}
