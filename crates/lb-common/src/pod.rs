//! Marks the map types as plain old data for aya.

use crate::{
    Addr, AddressRoles, Affinity, ArpNdpCounters, Backend, CachedNextHop, Claim, Device, Frontend,
    FrontendValue, HostFlow, NodePortState, PodIpConnection, ServiceClient, Slot, SlotTable,
    SocketKey, SocketTranslation, StatelessRevNat, Stats, Trace, Tuple, VerdictCount,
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
    Addr,
    AddressRoles,
    Affinity,
    Backend,
    Claim,
    ArpNdpCounters,
    ServiceClient,
    Device,
    PodIpConnection,
    FrontendValue,
    Frontend,
    CachedNextHop,
    HostFlow,
    NodePortState,
    SocketTranslation,
    StatelessRevNat,
    Slot,
    SlotTable,
    SocketKey,
    Stats,
    Trace,
    Tuple,
    VerdictCount,
);
