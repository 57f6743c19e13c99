//! Marks the map types as plain old data for aya.

use crate::{
    Addr, AddressRoles, ArpNdpCounters, ArpNdpResponderKey, Backend, BridgePort, CachedNextHop,
    CpuState, Device, DirectToPodConnection, DryRunTrace, Frontend, FrontendMapValue,
    HostStackConnection, LocalBackend, NodePortState, PodVeth, ServiceClient, SessionAffinityEntry,
    Slot, SlotTable, SocketTranslation, TrafficCounters, Tuple, VerdictCount,
};

macro_rules! pod {
    ($($ty:ty),* $(,)?) => {
        $(
            // SAFETY: each type is `repr(C)` or `repr(transparent)` and contains only integers. Any
            // bit pattern is valid, and padding is an explicit field that the constructors set to
            // zero.
            unsafe impl aya::Pod for $ty {}
        )*
    };
}

pod!(
    crate::affinity_link::ServiceBackend,
    crate::attempt::ConnectionAttemptSample,
    crate::attempt::SampleRowSummary,
    crate::firewall::Entrance,
    crate::firewall::QuestionPlan,
    crate::firewall::Questions,
    crate::firewall::RefusedContainer,
    crate::LinkProperty,
    crate::PacketTooBigRelayTargets,
    crate::port_range::PortRanges
);

pod!(
    Addr,
    AddressRoles,
    SessionAffinityEntry,
    Backend,
    BridgePort,
    ArpNdpResponderKey,
    ArpNdpCounters,
    ServiceClient,
    Device,
    DirectToPodConnection,
    FrontendMapValue,
    Frontend,
    CachedNextHop,
    HostStackConnection,
    NodePortState,
    PodVeth,
    SocketTranslation,
    LocalBackend,
    Slot,
    SlotTable,
    TrafficCounters,
    DryRunTrace,
    CpuState,
    Tuple,
    VerdictCount,
);
