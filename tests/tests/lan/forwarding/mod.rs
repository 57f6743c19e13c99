//! The packets of outside clients: algorithms, modes, ports and the limits of the flow table.

pub mod announce_mode;
pub mod balancing;
pub mod dsr;
pub mod external_access;
pub mod flow_limits;
pub mod host_address;
pub mod icmp_and_mtu;
pub mod least_connections;
pub mod map_growth;
pub mod offload;
pub mod plain_servers;
pub mod port_collisions;
pub mod port_ranges;
pub mod reply_path;
pub mod shared_addresses;
pub mod traffic_matrix;
