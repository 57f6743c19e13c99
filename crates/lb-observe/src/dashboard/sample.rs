//! A timestamped sample of the agent's status, services and backends.

use std::{mem, time::Instant};

use lb_api::{Backend, Reply, Request, Service, Status, VerdictCount};

/// The error message for a reply whose type does not match the request.
pub const UNEXPECTED_REPLY: &str = "unexpected reply from the agent; does it run the same version?";

/// A value from the agent, with the time at which it was received.
pub struct Timestamped<T> {
    /// The time at which the value was received.
    pub received_at: Instant,
    /// The value that the agent returned.
    pub value: T,
}

/// The agent's status and counters, fetched with consecutive requests.
pub struct AgentSample {
    /// The agent's status, without the packet counters by verdict, which are moved to
    /// `verdict_counts`.
    pub status: Timestamped<Box<Status>>,
    /// The packet and byte counters for each hook and verdict.
    pub verdict_counts: Timestamped<Vec<VerdictCount>>,
    /// All service ports, with their traffic counters.
    pub services: Timestamped<Vec<Service>>,
    /// All backends, with their traffic counters.
    pub backends: Timestamped<Vec<Backend>>,
}

impl<T> Timestamped<T> {
    /// Wraps a value that has just been received, with the current time.
    pub fn now(value: T) -> Self {
        let received_at = Instant::now();
        Self { received_at, value }
    }
}

impl AgentSample {
    /// The requests that make up a sample, in the order in which they are sent.
    pub const REQUESTS: [Request; 3] = [Request::Status, Request::Services, Request::Backends];

    /// Builds a sample from the replies to `REQUESTS`.
    ///
    /// # Errors
    /// Fails if a reply is an error or has an unexpected type.
    pub fn from_replies(replies: [Timestamped<Reply>; 3]) -> Result<Self, String> {
        let [status, services, backends] = replies;
        match (status.value, services.value, backends.value) {
            (
                Reply::Status(mut agent_status),
                Reply::Services(service_list),
                Reply::Backends(backend_list),
            ) => Ok(Self {
                verdict_counts: Timestamped {
                    received_at: status.received_at,
                    value: mem::take(&mut agent_status.packet_verdict_counts),
                },
                status: Timestamped {
                    received_at: status.received_at,
                    value: agent_status,
                },
                services: Timestamped {
                    received_at: services.received_at,
                    value: service_list,
                },
                backends: Timestamped {
                    received_at: backends.received_at,
                    value: backend_list,
                },
            }),
            (Reply::Failed(reason), ..)
            | (_, Reply::Failed(reason), _)
            | (.., Reply::Failed(reason)) => Err(reason),
            _ => Err(UNEXPECTED_REPLY.to_owned()),
        }
    }
}
