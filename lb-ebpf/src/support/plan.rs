//! The plan that each slow path stage returns to say what happens to the packet next.

use lb_common::{AddressRoles, FlowOrigin, Hook, Verdict};

/// The next processing step for a packet, and the verdict to count if that step is the last.
#[derive(Clone, Copy)]
pub struct PacketPlan {
    /// The next step to run for the packet.
    pub next_step: SlowPathStep,
    /// The verdict (outcome counter) under which the packet is counted once `next_step` has
    /// succeeded.
    pub verdict: Verdict,
}

/// A processing step of the slow path. The lookup steps come first, followed by the final actions.
#[repr(u8)]
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum SlowPathStep {
    /// Look up the flow of a client's packet to find its backend.
    LookupFlow,
    /// Decide whether a flow whose backend has failed gets another.
    RetryFlow,
    /// Look up the flow of a packet from a pod or the node, which may be a backend's reply.
    LookupReply,
    /// Find the service for a packet from a pod or the node that belongs to no flow.
    MatchFrontend,
    /// Handle a packet addressed directly to a local backend's pod IP, leaving it unchanged if
    /// possible.
    HandlePodIp,
    /// Look up the flow of the packet quoted in an ICMP error.
    LookupQuotedFlow,
    /// Forward the packet to the VIP's previous owner, if that node is reachable.
    ForwardToPreviousOwner,
    /// Choose the backend for a flow without a flow entry, from the service's Maglev or round-robin
    /// table or by session affinity.
    SelectSlot,
    /// Choose the backend for a new flow shortly after a refusal, which may rule some out.
    SelectAfterRefusal,
    /// Resolve the selected backend, and create the flow if the backend is local and needs no SNAT.
    NewLocalFlow,
    /// Create a flow that needs SNAT or whose backend is on another node.
    NewNatOrDsrFlow,
    /// Rewrite the packet to its translated tuple and pass it to the host stack.
    RewriteAndPass,
    /// Rewrite the packet to its translated tuple and forward it to the next hop.
    RewriteAndForward,
    /// Rewrite the packet to its translated tuple and send it back to the pod that it came from.
    RewriteAndReflect,
    /// Rewrite the packet to its translated tuple and deliver it to the host stack, through the veth
    /// pair on which the node's own connections are translated.
    RewriteAndDeliverToNode,
    /// Forward the packet unchanged for direct server return, to another Naru node or to a server that
    /// has the VIP itself.
    ForwardDsr,
    /// Forward the packet unchanged (DSR) to a server that runs no Naru, and let the kernel resolve
    /// that server's MAC address first.
    ForwardToUnresolvedServer,
    /// Encapsulate the packet in GUE and send it to a Naru node behind a router.
    Encapsulate,
    /// Respond with a TCP reset or ICMP port unreachable, because no backend can serve the packet.
    Refuse,
    /// Respond to a neighbour solicitation for a VIP that this node announces.
    SendNeighbourAdvertisement,
    /// Respond to a ping with an echo reply.
    SendEchoReply,
    /// Respond with an ICMP error, because the packet exceeds the MTU.
    SendPacketTooBig,
}

impl SlowPathStep {
    /// The variant with the highest discriminant, for validating a step that was passed as a
    /// number.
    pub const LAST: Self = Self::SendPacketTooBig;

    /// Returns whether this step forwards the packet to another machine, and so needs a FIB lookup
    /// first.
    #[inline(always)]
    pub const fn needs_next_hop(self) -> bool {
        matches!(self, Self::RewriteAndForward | Self::ForwardDsr)
    }

    /// Returns whether this final step sends the packet to a next hop that an earlier stage has resolved.
    #[inline(always)]
    pub const fn sends_to_next_hop(self) -> bool {
        self.needs_next_hop()
            || matches!(
                self,
                Self::ForwardToPreviousOwner | Self::ForwardToUnresolvedServer | Self::Encapsulate
            )
    }

    /// Wraps this step in a [`PacketPlan`] for use when more steps will follow. The plan's verdict
    /// (the outcome to count) is only a placeholder.
    #[inline(always)]
    pub const fn into_intermediate_plan(self) -> PacketPlan {
        self.into_plan_with_verdict(Verdict::NotOurs)
    }

    /// Wraps this step in a [`PacketPlan`] that counts the packet under `verdict` once the step has
    /// succeeded.
    #[inline(always)]
    pub const fn into_plan_with_verdict(self, verdict: Verdict) -> PacketPlan {
        PacketPlan {
            next_step: self,
            verdict,
        }
    }
}

/// Decides how a reply from a remote backend, or an ICMP error from a router on the way to it, reaches
/// the flow's client. `origin` says whether that client is external, a pod or a process of the node.
#[inline(always)]
pub fn plan_return_to_client(
    hook: Hook,
    origin: FlowOrigin,
    verdict: Verdict,
) -> Result<PacketPlan, Verdict> {
    let step = match origin {
        FlowOrigin::External => SlowPathStep::RewriteAndForward,
        // The pod's veth applies reverse NAT.
        FlowOrigin::Pod => return Err(Verdict::NotOurs),
        FlowOrigin::Node if hook == Hook::Xdp => return Err(Verdict::LeftToTc),
        FlowOrigin::Node => SlowPathStep::RewriteAndDeliverToNode,
    };
    Ok(step.into_plan_with_verdict(verdict))
}

/// Returns the verdict for a packet to one of Naru's addresses that matches no service:
/// `drop_verdict` for a VIP that is neither a host address nor an external IP, and otherwise a
/// verdict that passes it to the stack.
#[inline(always)]
pub fn verdict_when_no_service_matches(usage: AddressRoles, drop_verdict: Verdict) -> Verdict {
    if !usage.contains(AddressRoles::VIP) {
        Verdict::NotOurs
    } else if usage.intersects(AddressRoles::HOST.with(AddressRoles::EXTERNAL_IP)) {
        Verdict::HostPort
    } else {
        drop_verdict
    }
}
