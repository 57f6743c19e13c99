//! Retries an operation until it succeeds or times out.

use std::thread::sleep;
use std::time::{Duration, Instant};

/// The minimum and maximum delay between two attempts.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(5);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Calls `attempt` until it returns `Ok`. Returns the last error once `timeout` has expired.
///
/// The delay after an attempt is three times the attempt's duration, between 5 ms and 1 s, so that
/// the awaited process gets most of the CPU.
pub fn retry_until_ok<T, E>(
    timeout: Duration,
    mut attempt: impl FnMut() -> Result<T, E>,
) -> Result<T, E> {
    let start_time = Instant::now();
    loop {
        let attempt_start = Instant::now();
        match attempt() {
            Err(_) if start_time.elapsed() < timeout => {
                sleep((3 * attempt_start.elapsed()).clamp(MIN_RETRY_DELAY, MAX_RETRY_DELAY));
            }
            outcome => return outcome,
        }
    }
}
