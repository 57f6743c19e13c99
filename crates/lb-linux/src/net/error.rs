//! The errors of netlink queries.

use std::{io, time::Duration};

pub(super) type Result<T, E = NetError> = std::result::Result<T, E>;

/// An error from a netlink query.
#[derive(Debug, thiserror::Error)]
pub enum NetError {
    /// The netlink socket could not be opened, or it failed.
    #[error("netlink socket: {0}; does this kernel or sandbox allow AF_NETLINK?")]
    Socket(#[source] io::Error),
    /// The kernel rejected a request.
    #[error("asking the kernel for {description}: {source}")]
    Request {
        /// A description of the request, for the error message.
        description: String,
        /// The error that rtnetlink reported.
        source: rtnetlink::Error,
    },
    /// The kernel did not reply in time, although the request was repeated.
    #[error("asking the kernel for {description}: no answer within {waited:?}")]
    Timeout {
        /// A description of the request, for the error message.
        description: String,
        /// The total time of all attempts.
        waited: Duration,
    },
    /// No interface has the requested name.
    #[error("there is no interface {name}; this host has: {}", known.join(", "))]
    NoSuchInterface {
        /// The requested interface name.
        name: String,
        /// The names of the existing interfaces, in index order.
        known: Vec<String>,
    },
}
