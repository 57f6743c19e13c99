//! The run-time settings of the BPF programs, one 64-bit word each, which the agent changes while they
//! run.

/// The index of a word in [`crate::AgentBlock::settings`]. Each agent starts with all words at zero.
#[derive(Clone, Copy, Debug)]
pub enum Setting {
    /// A counter that the agent increments on network changes, to invalidate all cached next hops.
    NextHopEpoch,
    /// The number of pod veths whose packets may bypass the host stack.
    BypassingVeths,
    /// Nonzero if a routing rule matches a frontend address as the source, so that replies must be
    /// routed again after reverse NAT.
    PolicyRouting,
    /// Nonzero if the network switch drops frames with an unknown source MAC address. When this node
    /// forwards a frame to a VIP's previous owner, it then uses the interface's real MAC address as the
    /// source, instead of an address with the prefix that marks forwarded frames.
    OwnSourceMac,
    /// The largest TCP MSS that fits the GUE tunnel, for IPv4 and IPv6 packed into one word. Zero
    /// disables MSS clamping.
    TunnelMss,
    /// The tick before which only UDP flows get an entry, because the agent switches the programs to flow
    /// tables of another size. It is a deadline, so that a killed agent leaves no pause behind.
    InsertsPausedUntil,
    /// Tells which pods have Naru's TC programs on their veth, so that the socket programs serve only
    /// the others. The word is a [`crate::internal::PodsWithTcPrograms`].
    PodsWithTcPrograms,
    /// Nonzero if any interface has [`crate::LinkProperty::own_routing`], which spares most hosts a lookup.
    RulesMatchIngress,
    /// Nonzero if the frames to on-link peers cross a bridge with `br_netfilter`. DSR then uses GUE for
    /// them too, because that bridge's conntrack may change a packet that it sees for the second time.
    EncapsulateOnLink,
    /// A Bloom filter of the interfaces with [`crate::device::DeviceFlags::SIDE`], which spares all others
    /// a lookup in `DEVICES`. The bit of an interface is its index modulo 64.
    SideInterfaces,
    /// The last tick in which the host's stack may reset no unknown connection to an address in `RESET_HOLDS`, or zero.
    HostResetHoldEnd,
    /// Nonzero if the agent will enlarge a full flow table. A new flow then waits, and evicts no idle connection.
    FlowTableMayGrow,
    /// Nonzero if a flow may have a loopback address at both ends. Otherwise the host's own traffic on `lo`
    /// passes without a lookup.
    TranslatesLocalhost,
    /// The destination of a new flow that was dropped at a VIP, from [`crate::Frontend::pack_for_sample`]. The
    /// program writes it only while it is zero, so that a port scan does not keep invalidating the cache line.
    DroppedDestination,
    /// The [`crate::firewall::QuestionStyle`].
    QuestionStyle,
    /// The number of entries in `QUESTION_PLANS`, which spares most hosts a lookup.
    QuestionPlans,
    /// The last tick in which a UDP flow may have datagrams that wait behind its question, or zero. The program writes it.
    HeldDatagramsEnd,
    /// The last tick in which the frontends on the host's own addresses take new clients, or zero. An agent sets it when
    /// it stops for good.
    HostFrontendsEnd,
    /// The last tick in which answers to the UDP flows of a VIP's previous owner may arrive, see
    /// [`crate::SnatSource::for_udp_from_vip`].
    TakeoverEnd,
    /// The time in nanoseconds, in a test that has loaded the programs with a simulated clock.
    SimulatedTime,
}

impl Setting {
    /// The number of settings.
    pub const COUNT: usize = Self::SimulatedTime as usize + 1;
}
