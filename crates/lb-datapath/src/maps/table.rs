//! The table of all maps. The BPF object declares their types, and says what they hold.
//!
//! To change the layout of a map that the next agent takes over, give its pin the next version, as in
//! `VERDICTS-2`, and let `upgrade.rs` convert the previous release's entries. All other maps stay.

use std::{path::PathBuf, sync::Arc};

use lb_common::{
    Addr, AddressRoles, ArpNdpCounters, ArpNdpResponderKey, Backend, BridgePort, CachedNextHop,
    CpuState, Device, DirectToPodConnection, Frontend, FrontendMapValue, HostStackConnection,
    LinkProperty, LocalBackend, NodePortState, PacketTooBigRelayTargets, PodVeth, ServiceClient,
    SessionAffinityEntry, Setting, Slot, TrafficCounters, Tuple, VerdictCount,
    affinity_link::ServiceBackend,
    config,
    firewall::{Entrance, QuestionPlan, Questions},
    port_range::PortRanges,
    stats::CounterId,
    syn_flood::DROPPED_SYN_BUCKETS,
};

use super::{
    agent_block::AgentBlockHandle,
    handles::{ArrayHandle, HashHandle, LpmTrieHandle, PerCpuHandle},
    mmap_array::MmapArray,
    spec::{MapGroup, MapLifetime, MapSpec},
};
use crate::error::Result;

/// Declares a [`MapSpec`] for each row, the list [`ALL`], and [`Maps`] with the handles after `=>`.
macro_rules! declare_maps {
    ($($name:ident: $lifetime:ident $(.$method:ident($($argument:expr),*))* $(=> $field:ident: $handle:ty)?;)*) => {
        $(pub(crate) const $name: MapSpec = {
            #[allow(unused_imports, reason = "only some maps grow")]
            use MapGroup::*;
            MapSpec::new(stringify!($name), MapLifetime::$lifetime)$(.$method($($argument),*))*
        };)*

        /// The descriptions of all maps.
        pub(crate) const ALL: &[MapSpec] = &[$($name),*];

        /// Handles to the maps that the agent reads or writes. Any thread may use them.
        pub(crate) struct Maps {
            $($(pub(crate) $field: Arc<$handle>,)?)*
        }

        impl Maps {
            /// Opens each map at the path that `find_pin` returns for it.
            pub(crate) fn open(find_pin: &dyn Fn(&MapSpec) -> PathBuf) -> Result<Self> {
                Ok(Self {
                    $($($field: Arc::new(<$handle>::open_pinned($name.name, &find_pin(&$name))?),)?)*
                })
            }
        }
    };
}

declare_maps! {
    // Services
    ADDRESSES: Host.growing_with_group(Services, config::MAX_ADDRESSES) => addresses: HashHandle<Addr, AddressRoles>;
    FRONTENDS: Host.growing_with_group(Services, config::MAX_FRONTENDS) => frontends: HashHandle<Frontend, FrontendMapValue>;
    NODE_PORTS: Host.growing_with_group(Services, config::MAX_FRONTENDS) => node_ports: HashHandle<Frontend, NodePortState>;
    PORT_RANGES: Host => port_ranges: HashHandle<Frontend, PortRanges>;
    SERVICES: Host => services: MmapArray;
    SLOTS: Host.growing_with_group(Slots, config::MAX_SLOTS).with_elements_in_one_value(size_of::<Slot>())
        => slots: MmapArray;
    BACKENDS: Host.growing_with_group(Services, config::MAX_BACKENDS) => backends: ArrayHandle<Backend>;
    SOURCE_RANGES: Host.pinned_as("SOURCES") => source_ranges: LpmTrieHandle<ServiceClient, u32>;
    RR_COUNTERS: Agent.growing_with_group(Services, config::MAX_ROUND_ROBIN_COUNTERS) => rr_counters: ArrayHandle<u64>;
    OPEN_FLOWS: Host.growing_with_group(Services, config::MAX_BACKENDS) => open_flows: MmapArray;
    AFFINITY_TICKS: Host => affinity_ticks: ArrayHandle<u32>;
    AFFINITY_LINKS: Host => affinity_links: HashHandle<ServiceBackend, ServiceBackend>;
    AFFINITY: Host.growing_with_group(Affinity, config::MAX_AFFINITY_CLIENTS)
        => affinity: HashHandle<ServiceClient, SessionAffinityEntry>;

    // Interfaces, and the caches of the fast path
    DEVICES: Host => devices: HashHandle<u32, Device>;
    LINK_PROPERTIES: Agent => link_properties: HashHandle<LinkProperty, BridgePort>;
    BRIDGE_SHORTCUTS: Agent;
    DEVICE_CACHE: Host.pinned_as("NEAR") => device_cache: MmapArray;
    FRONTEND_CACHE: Host.pinned_as("NEAR_FRONTENDS") => frontend_cache: MmapArray;
    SNAT_ADDRS: Host.pinned_as("NEAR_SOURCES") => snat_addrs: MmapArray;
    ADDRESS_FILTER: Host.pinned_as("FILTER") => address_filter: MmapArray;

    // Connection tracking. `FlowTables` has the handles of the first three.
    FLOWS: Host;
    FLOW_TUPLES: Host.pinned_as("ENDS");
    REPLIES: Host;
    HASH_SECRET: Host.pinned_as("SECRET") => hash_secret: MmapArray;
    PORT_CURSORS: Host.growing_with_group(Services, config::MAX_BACKENDS);
    FRAGMENTS: Host;
    TICKETS: Host;
    QUESTION_PLANS: Agent => question_plans: LpmTrieHandle<Entrance, QuestionPlan>;
    QUESTION_CLIENTS: Agent => question_clients: LpmTrieHandle<ServiceClient, Questions>;
    DROPPED_SYNS: Agent.growing_with_group(Flows, DROPPED_SYN_BUCKETS).refilled_by_programs();
    LOCAL_BACKENDS: Host.pinned_as("PRIMARIES").growing_with_group(Services, config::MAX_LOCAL_BACKEND_ENTRIES)
        => local_backends: HashHandle<Frontend, LocalBackend>;
    POD_IP_FLOWS: Host.pinned_as("DIRECT").growing_with_group(Connections, config::MAX_POD_IP_CONNECTIONS)
        => pod_ip_flows: HashHandle<Tuple, DirectToPodConnection>;
    HOST_FLOWS: Host.growing_with_group(Connections, config::MAX_HOST_FLOWS) => host_flows: HashHandle<Tuple, HostStackConnection>;
    HOST_PORTS: Host.growing_with_group(Connections, config::MAX_HOST_FLOWS) => host_ports: HashHandle<Tuple, u16>;
    ADOPTIONS: Host => adoptions: MmapArray;

    // Ownership, and the other nodes
    CLAIMS: Host.growing_with_group(Services, config::MAX_CLAIMS) => claims: HashHandle<ArpNdpResponderKey, ArpNdpCounters>;
    ARP_DEADLINE: Host.pinned_as("LEASE") => arp_deadline: MmapArray;
    PREVIOUS_OWNERS: Host.pinned_as("FORMERS").growing_with_group(Services, config::MAX_PREVIOUS_OWNERS)
        => previous_owners: HashHandle<Addr, Addr>;
    RESET_HOLDS: Host.growing_with_group(Services, config::MAX_RESET_HOLDS) => reset_holds: HashHandle<Addr, u32>;
    PATH_MTU_RELAYS: Agent.growing_with_group(Services, config::MAX_ADDRESSES)
        => path_mtu_relays: HashHandle<Addr, PacketTooBigRelayTargets>;
    PEERS: Host => peers: HashHandle<Addr, Addr>;
    TETHER: Agent;

    // Next hops and host bypass
    BACKEND_NEXT_HOPS: Agent.growing_with_group(Services, config::MAX_BACKENDS)
        .with_elements_in_one_value(size_of::<CachedNextHop>()).refilled_by_programs();
    BYPASS_REQUESTS: Agent;
    NEIGHBOUR_REPORTS: Agent;

    // Internal clients
    SOCKET_FRONTENDS: Host.pinned_as("INTERNAL").growing_with_group(Services, config::MAX_SOCKET_FRONTENDS)
        => socket_frontends: HashHandle<Frontend, u32>;
    CLUSTER_IPS: Agent.growing_with_group(Services, config::MAX_SOCKET_FRONTENDS) => cluster_ips: HashHandle<Addr, u8>;
    ALIASES: Host => aliases: HashHandle<Addr, Addr>;
    NODE_VETH: Host => node_veth: MmapArray;
    NODE_ADDRESSES: Agent => node_addresses: HashHandle<Addr, Addr>;
    POD_VETHS: Agent => pod_veths: HashHandle<u32, PodVeth>;
    PODLESS_DEVICES: Agent => podless_devices: HashHandle<u32, u8>;
    POD_NETNS: Host;
    UNKNOWN_SEGMENTS: Agent;
    SOCKET_PEERS: Host;
    DATAGRAM_PEERS: Host;
    LISTENERS: Agent;

    // Counters
    VERDICTS: Host.pinned_as("VERDICTS-2") => verdicts: PerCpuHandle<VerdictCount>;
    TRAFFIC: Host.growing_with_group(Services, CounterId::SHARED_LEN) => traffic: MmapArray;
    CPU_TRAFFIC: Host => cpu_traffic: PerCpuHandle<TrafficCounters>;
    TRAFFIC_OWNERS: Host => traffic_owners: MmapArray;
    INSERTION_ALARMS: Agent;
    AYA_LOGS: Agent;

    // The programs' own memory and settings
    AGENT_BLOCK: Agent => agent_block: AgentBlockHandle;
    CPU_STATE: Agent => cpu_state: PerCpuHandle<CpuState>;
    XDP_STAGES: Agent.holding_programs();
    TC_STAGES: Agent.holding_programs();
}

impl Maps {
    pub(crate) fn read_setting(&self, setting: Setting) -> u64 {
        self.agent_block.read_setting(setting)
    }

    pub(crate) fn write_setting(&self, setting: Setting, word: u64) {
        self.agent_block.write_setting(setting, word);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pins_that_the_next_agent_takes_over_match_the_golden_file() {
        let maps = ALL.iter().filter(|map| map.lifetime == MapLifetime::Host);
        let mut pins: Vec<&str> = maps.map(|map| map.pin_name).collect();
        pins.sort_unstable();
        let golden = include_str!("../../../../tests/formats/pinned-maps.txt");
        assert_eq!(pins, golden.lines().collect::<Vec<_>>());
    }
}
