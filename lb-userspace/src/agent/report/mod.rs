//! Replies to the requests on the control socket. These modules extend `State`.

pub(super) mod owner_query;
pub(super) mod problems;
pub(super) mod requests;
