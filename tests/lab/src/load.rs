//! Generates HTTP load in the background and counts successes and failures.

use std::collections::BTreeMap;
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use crate::background::{BackgroundTask, TaskState};
use crate::client::{Client, DEFAULT_TIMEOUT, HttpClient, PodResponse};
use crate::error::Result;

/// Maximum number of failure messages that `RequestStats` keeps.
const MAX_RECORDED_FAILURES: usize = 5;

/// Options for the background HTTP load generator.
#[derive(Clone, Debug)]
pub struct LoadOptions {
    /// The number of concurrent connections.
    pub connections: usize,
    /// If true, consecutive requests reuse a connection. Otherwise each request opens a new one.
    pub keep_alive: bool,
    /// The delay between a response and the next request of the same worker.
    pub request_delay: Duration,
    /// A request that takes longer than this counts as failed.
    pub timeout: Duration,
    /// The load generator stops by itself after this time.
    pub max_duration: Duration,
}

impl Default for LoadOptions {
    fn default() -> Self {
        Self {
            connections: 4,
            keep_alive: false,
            request_delay: Duration::from_millis(2),
            timeout: DEFAULT_TIMEOUT,
            max_duration: Duration::from_secs(60),
        }
    }
}

/// Success, failure and latency statistics for a series of HTTP requests.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RequestStats {
    /// The number of successful requests.
    pub succeeded: u64,
    /// The number of requests that timed out or failed with an error.
    pub failed: u64,
    /// The number of responses from each pod, by pod name.
    pub responses_by_pod: BTreeMap<String, u64>,
    /// Messages for the first few failures, each prefixed with the elapsed time or the request
    /// number.
    pub failures: Vec<String>,
    /// The highest latency of a successful request. A lost packet shows up here even if no request
    /// fails.
    pub max_latency: Duration,
}

impl RequestStats {
    /// Computes the statistics of completed requests.
    pub fn from_results<'a>(results: impl IntoIterator<Item = &'a Result<PodResponse>>) -> Self {
        let mut stats = Self::default();
        for (number, result) in (1..).zip(results) {
            stats.record_result(result, || format!("request {number}"));
        }
        stats
    }

    /// Adds the result of one request. `label` identifies the request in a failure message.
    fn record_result(&mut self, result: &Result<PodResponse>, label: impl FnOnce() -> String) {
        match result {
            Ok(response) => {
                self.succeeded += 1;
                *self
                    .responses_by_pod
                    .entry(response.pod.clone())
                    .or_default() += 1;
                self.max_latency = self.max_latency.max(response.latency);
            }
            Err(error) => {
                self.failed += 1;
                if self.failures.len() < MAX_RECORDED_FAILURES {
                    self.failures.push(format!("{}: {error}", label()));
                }
            }
        }
    }
}

/// A background task that sends HTTP requests until it is stopped.
pub type LoadGenerator = BackgroundTask<RequestStats>;

impl Client {
    /// Starts sending GET requests to `url` in the background, until the returned task is stopped
    /// or `options.max_duration` has passed.
    pub fn start_load(&self, url: &str, options: LoadOptions) -> LoadGenerator {
        let (url, start_time) = (url.to_owned(), Instant::now());
        LoadGenerator::spawn(self.namespace(), RequestStats::default(), move |shared| {
            // New threads inherit the network namespace of the thread that spawns them.
            scope(|scope| {
                for _ in 0..options.connections {
                    scope.spawn(|| send_requests(&url, &options, start_time, shared));
                }
            });
            Ok(())
        })
    }
}

fn send_requests(
    url: &str,
    options: &LoadOptions,
    start_time: Instant,
    shared: &TaskState<RequestStats>,
) {
    let http = match options.keep_alive {
        true => HttpClient::with_keep_alive(options.timeout),
        false => HttpClient::without_keep_alive(options.timeout),
    };
    while !shared.is_stop_requested() && start_time.elapsed() < options.max_duration {
        let elapsed = start_time.elapsed().as_secs_f64();
        let result = http.get(url);
        let mut stats = shared.lock_results();
        stats.record_result(&result, || format!("after {elapsed:.3} s"));
        drop(stats);
        sleep(options.request_delay);
    }
}
