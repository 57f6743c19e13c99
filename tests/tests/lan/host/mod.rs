//! The host's interfaces, drivers, kernel and other software.

pub mod bridged_uplink;
pub mod discovery;
pub mod drivers;
pub mod interfaces;
pub mod kernel_features;
pub mod l3_interfaces;
pub mod lost_hooks;
pub mod memory_limit;
pub mod netlink;
pub mod own_packets;
pub mod plain_cards;
pub mod privileges;
pub mod real_hosts;
pub mod sharing;
pub mod side_interfaces;
pub mod vlan_offload;
pub mod vxlan;
