//! Changes of the configuration, restarts, and the isolation of Services.

pub mod agent_restart;
pub mod daemon;
pub mod manifest_changes;
pub mod operator;
pub mod routine_changes;
pub mod shared_resources;
pub mod tenants;
