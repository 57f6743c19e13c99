//! Sends requests in an open loop: each starts at its scheduled time, however many are unanswered.

use std::{
    iter,
    net::SocketAddr,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use tokio::runtime;

use super::server::send_request;

/// The mean time for which a request occupies a worker of a fast backend.
const MEAN_SERVICE_TIME: Duration = Duration::from_millis(5);
/// Time at the start of a turn whose requests fill the queues and are not measured.
const WARM_UP: Duration = Duration::from_millis(200);
/// Number of client threads. It exceeds the number of requests in the longest turn, so that none
/// waits for a thread.
const MAX_OPEN_REQUESTS: usize = 32_768;

/// The requests of one turn.
#[derive(Clone, Copy)]
pub(super) struct Load {
    pub(super) requests_per_second: u32,
    /// The time for which measured requests arrive.
    pub(super) duration: Duration,
    /// The factor by which the slow backend takes longer.
    pub(super) slowdown: u8,
}

/// The outcome of one request.
pub(super) struct Response {
    /// The time from the scheduled start, so that a client that is late hides no delay.
    pub(super) latency: Duration,
    pub(super) is_from_slow_backend: bool,
}

#[derive(Debug, PartialEq)]
struct ScheduledRequest {
    arrival: Duration,
    service_time: Duration,
}

impl Load {
    /// Sends the requests that `seed` determines, each from its own thread, and waits for all of
    /// them. Returns the responses to those after the warm-up.
    pub(super) fn send(self, target: SocketAddr, seed: u64) -> Result<Vec<Response>> {
        // The blocking pool reuses idle threads. New ones inherit this thread's network namespace.
        let pool = runtime::Builder::new_current_thread()
            .max_blocking_threads(MAX_OPEN_REQUESTS)
            .build()?;
        let (start, mut pending) = (Instant::now(), Vec::new());
        for request in self.schedule_requests(seed) {
            let due = start + request.arrival;
            thread::sleep(due.saturating_duration_since(Instant::now()));
            let sender = pool.spawn_blocking(move || {
                let is_slow = send_request(target, request.service_time, self.slowdown);
                anyhow::Ok(Response {
                    is_from_slow_backend: is_slow.with_context(|| format!("asking {target}"))?,
                    latency: due.elapsed(),
                })
            });
            pending.push((request.arrival, sender));
        }
        let mut responses = Vec::new();
        for (arrival, sender) in pending {
            let response = pool.block_on(sender)??;
            responses.extend((arrival >= WARM_UP).then_some(response));
        }
        Ok(responses)
    }

    /// Draws Poisson arrivals with exponentially distributed service times.
    fn schedule_requests(self, seed: u64) -> impl Iterator<Item = ScheduledRequest> {
        let mut rng = fastrand::Rng::with_seed(seed);
        let mut draw_exponential = move |mean: Duration| mean.mul_f64((1.0 - rng.f64()).ln().abs());
        let mut arrival = Duration::ZERO;
        iter::from_fn(move || {
            arrival += draw_exponential(Duration::from_secs(1) / self.requests_per_second);
            (arrival < WARM_UP + self.duration).then(|| ScheduledRequest {
                arrival,
                service_time: draw_exponential(MEAN_SERVICE_TIME),
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_determines_a_schedule_with_the_requested_rate_and_service_time() {
        let load = Load {
            requests_per_second: 1000,
            duration: Duration::from_secs(10) - WARM_UP,
            slowdown: 5,
        };
        assert!(load.schedule_requests(1).eq(load.schedule_requests(1)));
        assert!(load.schedule_requests(1).ne(load.schedule_requests(2)));
        let count = load.schedule_requests(1).count();
        assert!((9_700..10_300).contains(&count), "{count}");
        let work: Duration = load
            .schedule_requests(1)
            .map(|request| request.service_time)
            .sum();
        let ratio = work.div_duration_f64(MEAN_SERVICE_TIME) / count as f64;
        assert!((0.97..1.03).contains(&ratio), "{ratio}");
    }
}
