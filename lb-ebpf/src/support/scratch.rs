//! Scratch memory of one program run: what would not fit on BPF's 512-byte stack.

use aya_ebpf::{bindings::bpf_fib_lookup, btf_maps::PerCpuArray, macros::btf_map};
use lb_common::{
    Addr, AddressUse, BackendId, Claim, Entry, Flow, Hook, NodePortUse, Port, Tuple, Verdict, hash,
};

use crate::{
    maps::SEED,
    packet::{headers::Headers, view},
    support::counters,
};

/// What the stages hand on. One per hook and CPU; programs of one hook do not nest on a CPU, since
/// they run with softirqs disabled.
///
/// What varies by path stands here as a number, so that the verifier walks what follows once and not
/// for each. Offsets into the packet do not belong here: it forgets the bounds of what is stored in
/// a map.
#[repr(C)]
pub struct Work {
    /// By [`crate::pipeline::classify::arrive`], for all stages after it.
    pub arrival: Arrival,
    /// The packet as it shall leave.
    pub to: Tuple,
    /// Whose link address it is sent to, after the kernel's routing: its destination, or the
    /// peer that it is handed over to.
    pub hop: Addr,
    /// The [`lb_common::Mode`] of its flow, as its number.
    pub mode: u32,
    /// From [`crate::service::new_flow::begin`] to [`crate::service::new_flow::take`] and [`crate::service::new_flow::reach`].
    pub search: Search,
    /// From the stage that chose the backend to [`crate::conntrack::entry::store`].
    pub begun: Begun,
    /// What the packet is counted as once its way is known.
    pub count: Count,
    /// The tuple of the backend's packets of a flow.
    pub reply_key: Tuple,
    /// What an ICMP error shall quote.
    pub quoted: Tuple,
    /// The ports that a `nat` flow may come from.
    pub ports: Ports,
    /// How often a packet that travels inside another one has gone back.
    pub returns: u32,
    /// 1 where TC egress has made a reply its frontend's.
    pub restored: u32,
    /// 1 if TC egress has parsed a packet that may belong to a host flow.
    pub from_stack: u32,
    /// What a question for a link address is for.
    pub claim: Claim,
    /// Destination and source of a frame that is handed over, or of an answer: on the stack
    /// there is no room.
    pub link: [[u8; 6]; 2],
    /// Question to the kernel's routing table, and its answer.
    pub fib: bpf_fib_lookup,
}

/// What is known of a packet to an address of ours.
#[derive(Clone, Copy)]
pub struct Arrival {
    /// By which entry it came, if a client sent it to a service.
    pub entry: Entry,
    /// What its destination is to the program.
    pub usage: AddressUse,
    /// Whether the frontend is a node port.
    pub node_port: NodePortUse,
    /// The tick of the flows' clock.
    pub now: u32,
    /// The [`lb_common::hop::tag`] that was in force.
    pub tag: u32,
    /// 1 where a peer handed it over.
    pub handed: u32,
}

/// Where a backend is looked for, for a flow that begins.
pub struct Search {
    /// One that it may begin with; none: the slot's.
    pub candidate: BackendId,
    /// The table in map `SERVICES`.
    pub table: u32,
    /// The slot of that table that it falls on.
    pub slot: u32,
    /// 1 where the flow is recorded.
    pub records: u32,
}

/// A flow that is about to be recorded.
pub struct Begun {
    pub flow: Flow,
    /// How it is recorded: a [`Recorded`] as its number.
    pub ways: u32,
    /// Index of the service that it is of.
    pub service: u32,
    /// The place of an earlier one whose replies would be taken for its;
    /// [`lb_common::Ends::NONE`] without one.
    pub held: u32,
    /// The place in `REPLIES` of what leads to that one.
    pub held_reply: u32,
}

/// Ports of a SNAT source, of which one after the other is tried.
pub struct Ports {
    pub first: u32,
    /// None where no port is wanted.
    pub count: u32,
    /// The port that is tried first. It need not be in the range.
    pub preferred: u32,
    /// The offset in the range at which the search of the other ports stands.
    pub offset: u32,
    /// How many ports further the next try is.
    pub step: u32,
    /// 1 where the backend is on this node, so that its client may also have reached it directly.
    pub here: u32,
}

/// What a packet is counted as, for its service and its backend.
pub struct Count {
    /// A [`Counted`] as its number.
    pub what: u32,
    pub service: u32,
    pub backend: BackendId,
}

/// How a flow is recorded.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Recorded {
    /// Not at all.
    Not = 0,
    /// So that its client's packets are known.
    OneWay = 1,
    /// So that those of its backend are, too.
    BothWays = 2,
}

/// What a packet is counted as.
#[derive(Clone, Copy)]
pub enum Counted {
    /// Nothing.
    Not = 0,
    /// A client's.
    Request = 1,
    /// A backend's.
    Reply = 2,
}

#[btf_map]
static WORK: PerCpuArray<Work, { Hook::ALL.len() }> = PerCpuArray::new();

impl Work {
    /// The scratch memory of `hook` on this CPU; its contents are of an earlier packet.
    #[inline(always)]
    pub fn of(hook: Hook) -> Result<&'static mut Self, Verdict> {
        let work = WORK.get_ptr_mut(hook as u32).ok_or(Verdict::EmitFailed)?;
        // SAFETY: this CPU's copy, taken once a run, and runs of one hook do not nest.
        // Every field is integers, valid with any contents.
        Ok(unsafe { &mut *work })
    }

    /// The same, of which the compiler knows no more than the verifier.
    #[inline(always)]
    pub fn sealed(&mut self) -> &mut Self {
        view::sealed(self)
    }
}

impl Ports {
    /// Starts a search of `count` ports from `first` on, in an order that depends on `tuple`.
    #[inline(always)]
    pub fn start_search(&mut self, tuple: &Tuple, first: u16, count: u16) {
        let hash = hash::tuple_hash(tuple, SEED.load());
        self.first = first.into();
        self.count = count.into();
        self.offset = hash::reduce(hash, self.count);
        self.preferred = self.first + self.offset;
        // Steps of up to half the range, so that the searches of two flows part after a collision.
        self.step = hash::reduce(hash << 32, self.count >> 1) | 1;
    }

    /// Advances the search, and returns the port to try.
    #[inline(always)]
    pub fn next_port(&mut self) -> Port {
        self.offset += self.step;
        if self.offset >= self.count {
            self.offset -= self.count;
        }
        Port::new((self.first + self.offset) as u16)
    }
}

impl Begun {
    /// Says how the flow is to be recorded, and of which service it is.
    #[inline(always)]
    pub fn records(&mut self, ways: Recorded, service: u32) {
        self.ways = ways as u32;
        self.service = service;
    }
}

impl Count {
    /// Says what the packet is counted as.
    #[inline(always)]
    pub fn set(&mut self, what: Counted, service: u32, backend: BackendId) {
        *self = Self {
            what: what as u32,
            service,
            backend,
        };
    }

    /// Counts it.
    #[inline(always)]
    pub fn add(&self, headers: &Headers) {
        if self.what == Counted::Request as u32 {
            counters::request(self.service, self.backend, headers.frame_len());
        } else if self.what == Counted::Reply as u32 {
            counters::reply(self.service, self.backend, headers.frame_len());
        }
    }
}
