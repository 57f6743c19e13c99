//! What the agent knows without asking the host or its peers: the configuration as read, the state file, and what
//! it has last written to the maps.

pub(crate) mod apply;
pub(crate) mod change_log;
pub(crate) mod persist;
pub(crate) mod source;
pub(crate) mod state_writer;
