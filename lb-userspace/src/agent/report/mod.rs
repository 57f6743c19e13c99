//! Builds the agent's replies to the CLI's requests on the control socket.

pub(super) mod maintenance;
mod owner_query;
pub(super) mod problems;
pub(super) mod requests;
