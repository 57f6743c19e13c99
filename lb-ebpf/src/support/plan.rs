//! What shall become of a packet, as the stages tell each other.

use lb_common::{AddressUse, Verdict};

/// What shall become of a packet that concerns a service.
#[derive(Clone, Copy)]
pub struct Plan {
    /// What is done next.
    pub step: Step,
    /// What it is called once it is done.
    pub verdict: Verdict,
}

/// What is done with a packet: first the steps that find out more, then those that end its way.
#[repr(u8)]
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// Find the backend of its flow: a client sent it.
    Find,
    /// Leave it as it is, if that will do: it is for a local backend's own address.
    Bypass,
    /// Find the flow that it is about, an ICMP error.
    FindQuoted,
    /// Give it back to the node that had the VIP before, if that is there.
    GiveBack,
    /// Find a backend for a flow that begins, or that nobody has recorded.
    Begin,
    /// Give the flow to a backend, see [`crate::service::new_flow::take`].
    Take,
    /// Begin it with one that sees it by another source, or that is elsewhere.
    Reach,
    /// Rewrite it to [`Work::to`] and let the stack deliver it.
    ///
    /// [`Work::to`]: crate::support::scratch::Work::to
    Deliver,
    /// Rewrite it likewise and send it on its next hop.
    Send,
    /// Send it as it is to another node that runs Naru.
    HandOver,
    /// Send it inside another packet to such a node, which is behind routers.
    Tunnel,
    /// The same in two halves, for which there is room.
    Halves,
    /// Answer it: nobody serves it.
    Refuse,
    /// Answer it: it asks for the link address of a claimed address.
    Advertise,
    /// Answer it: it is a ping.
    Echo,
    /// Answer it: it is larger than the MTU.
    TooBig,
}

impl Step {
    /// The one with the highest number.
    pub const LAST: Self = Self::TooBig;

    /// Whether the packet leaves this node, towards [`crate::support::scratch::Work::hop`].
    #[inline(always)]
    pub const fn leaves(self) -> bool {
        matches!(self, Self::Send | Self::HandOver)
    }

    /// The plan to go on with this step, which finds out more: there is no verdict yet.
    #[inline(always)]
    pub const fn next(self) -> Plan {
        self.with(Verdict::NotOurs)
    }

    /// The plan to do this, with what the packet is called then.
    #[inline(always)]
    pub const fn with(self, verdict: Verdict) -> Plan {
        Plan {
            step: self,
            verdict,
        }
    }
}

/// What is said of a packet to an address of ours that is for no service.
#[inline(always)]
pub fn unserved(usage: AddressUse, dropped: Verdict) -> Verdict {
    if !usage.contains(AddressUse::VIP) {
        Verdict::NotOurs
    } else if usage.contains(AddressUse::HOST) {
        Verdict::HostPort
    } else {
        dropped
    }
}
