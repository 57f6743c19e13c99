//! Which node announces an address, and what clients see when it moves.

pub mod agreement;
pub mod announcer;
pub mod announcing;
pub mod api_server_address;
mod as_in_simulation;
mod dry_runs;
pub mod failover;
pub mod floating_addresses;
pub mod group_changes;
pub mod host_changes;
pub mod local_policy;
pub mod moving_connections;
pub mod speaker;
pub mod suspicion;
