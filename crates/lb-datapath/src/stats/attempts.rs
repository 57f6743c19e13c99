//! Reads the samples of clients' attempts to connect, see [`lb_common::attempt`].
//!
//! The programs sample up to five new connections of each backend a second. An attempt has failed
//! if the backend refuses it, if the client repeats its SYN or first data, or if an expected UDP
//! reply is missing.

use std::time::Duration;

use lb_common::{
    Backend, FlowOrigin, FlowState, Protocol, Tuple,
    attempt::{ConnectionAttemptSample, TIME_UNIT_BITS},
};

use crate::{Stats, error::Result};

/// A sampled recent attempt of a client to open a connection or UDP flow, with the state that the flow
/// has now.
#[derive(Clone, Copy, Debug, Default)]
pub struct ConnectionAttempt {
    /// The record of the connection attempt, as the BPF program has written it.
    pub sample: ConnectionAttemptSample,
    /// The time since the client's first packet.
    pub age: Duration,
    /// The time since the client last retransmitted, or since its first packet if it has not.
    pub time_since_last_transmission: Duration,
    /// The connection tracking state of the flow, or `None` if it has no flow entry and the sample
    /// records no state either.
    pub state: Option<FlowState>,
    /// The tuple of the backend's replies, if they pass through this node.
    pub reply_tuple: Option<Tuple>,
    /// Whether the client is a process or a pod of this node.
    pub is_internal: bool,
}

impl Stats<'_> {
    /// Returns the indices of the services that have refused a client since the last call, because they have no
    /// backend.
    pub fn take_refusing_services(&self) -> Vec<u32> {
        self.services.maps.agent_block.take_refusing_services()
    }

    /// Returns the clients' connection attempts that the BPF program has sampled in the last few
    /// seconds.
    pub fn read_sampled_connection_attempts(&self) -> Result<Vec<ConnectionAttempt>> {
        // The clock is read after each table, because a sample from the future would count as expired.
        let clock = &self.services.maps.clock;
        let read_clock = || {
            clock
                .read_monotonic_ns()
                .map(|now| (now >> TIME_UNIT_BITS) as u32)
        };
        let block = &self.services.maps.agent_block;
        let (summaries, now) = (block.read_sample_summaries(), read_clock()?);
        let rows = (0..)
            .zip(summaries)
            .filter(|(_, summary)| !summary.have_samples_expired(now))
            .map(|(row, _)| block.read_sample_row(row));
        let (rows, flows) = (rows.collect::<Vec<_>>(), self.services.flow_tables());
        let now = read_clock()?;
        let time_since = |time: u32| {
            let units = now.wrapping_sub(time);
            Duration::from_nanos(u64::from(units) << TIME_UNIT_BITS)
        };
        let is_current =
            |sample: &&ConnectionAttemptSample| sample.started_at != 0 && !sample.has_expired(now);
        let attempts = rows.iter().flatten().filter(is_current).map(|sample| {
            let stored = flows
                .get(&sample.tuple)
                .filter(|_| sample.is_from_socket_lb == 0);
            let backend = self
                .services
                .cached_map_state
                .backends
                .get(sample.backend.index());
            let has_own_state = sample.was_retried()
                || sample.is_from_socket_lb != 0
                || sample.tuple.protocol == Protocol::Tcp as u8
                    && backend.is_some_and(Backend::is_external_server_without_snat);
            let of_backend = stored
                .filter(|stored| !sample.was_retried() || stored.flow.backend == sample.backend);
            // Without retries, only the sample knows that a UDP server has refused the flow.
            let refusal = sample.state.0 & FlowState::BACKEND_RST.0;
            ConnectionAttempt {
                sample: *sample,
                age: time_since(sample.started_at),
                time_since_last_transmission: time_since(sample.last_sent_at),
                state: of_backend
                    .map(|stored| FlowState(stored.flow.state.0 | refusal))
                    .or(has_own_state.then_some(sample.state)),
                reply_tuple: of_backend.and_then(|stored| stored.reply_tuple),
                is_internal: sample.is_from_socket_lb != 0
                    || stored.is_some_and(|stored| stored.origin != FlowOrigin::External),
            }
        });
        Ok(attempts.collect())
    }
}
