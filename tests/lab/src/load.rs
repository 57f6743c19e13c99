//! Requests in the background.

use std::collections::BTreeMap;
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use crate::background::{Background, Shared};
use crate::client::{Answer, Client, Http, TIMEOUT};
use crate::error::Result;

/// How many failures a tally tells in full.
const TOLD: usize = 5;

/// How requests are made in the background.
#[derive(Clone, Debug)]
pub struct LoadOptions {
    /// So many at a time.
    pub connections: usize,
    /// Requests share a connection, instead of each having its own.
    pub keep_alive: bool,
    /// The pause after each request.
    pub pause: Duration,
    /// What is slower than this has failed.
    pub timeout: Duration,
    /// It ends by itself after so long.
    pub limit: Duration,
}

impl Default for LoadOptions {
    fn default() -> Self {
        Self {
            connections: 4,
            keep_alive: false,
            pause: Duration::from_millis(2),
            timeout: TIMEOUT,
            limit: Duration::from_secs(60),
        }
    }
}

/// What came of the requests.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// Answered.
    pub ok: u64,
    /// Not answered, or with an error.
    pub failed: u64,
    /// Answers by pod.
    pub by_pod: BTreeMap<String, u64>,
    /// The first failures, each with the time since the start or the request's number.
    pub failures: Vec<String>,
    /// The longest time that an answer took: a lost packet shows here before anywhere.
    pub slowest: Duration,
}

impl Tally {
    /// The tally of requests that are already made.
    pub fn of<'a>(results: impl IntoIterator<Item = &'a Result<Answer>>) -> Self {
        let mut tally = Self::default();
        for (number, result) in (1..).zip(results) {
            tally.count(result, || format!("request {number}"));
        }
        tally
    }

    /// Counts one that was made at this time, or in this place.
    fn count(&mut self, result: &Result<Answer>, at: impl FnOnce() -> String) {
        match result {
            Ok(answer) => {
                self.ok += 1;
                *self.by_pod.entry(answer.pod.clone()).or_default() += 1;
                self.slowest = self.slowest.max(answer.took);
            }
            Err(error) => {
                self.failed += 1;
                if self.failures.len() < TOLD {
                    self.failures.push(format!("{}: {error}", at()));
                }
            }
        }
    }
}

/// Requests that go on until told to stop.
pub type Load = Background<Tally>;

impl Client {
    /// Starts requests in the background, until told to stop.
    pub fn load(&self, url: &str, options: LoadOptions) -> Load {
        let (url, began) = (url.to_owned(), Instant::now());
        Load::run(self.namespace(), Tally::default(), move |shared| {
            // Threads are in the namespace of the one that starts them.
            scope(|scope| {
                for _ in 0..options.connections {
                    scope.spawn(|| ask(&url, &options, began, shared));
                }
            });
            Ok(())
        })
    }
}

fn ask(url: &str, options: &LoadOptions, began: Instant, shared: &Shared<Tally>) {
    let http = match options.keep_alive {
        true => Http::keep_alive(options.timeout),
        false => Http::per_request(options.timeout),
    };
    while !shared.is_stopped() && began.elapsed() < options.limit {
        let at = began.elapsed().as_secs_f64();
        let result = http.get(url);
        let mut tally = shared.lock();
        tally.count(&result, || format!("after {at:.3} s"));
        drop(tally);
        sleep(options.pause);
    }
}
