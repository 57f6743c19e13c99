//! Waiting for what takes its time.

use std::thread::sleep;
use std::time::{Duration, Instant};

/// Between two attempts.
const SHORTEST: Duration = Duration::from_millis(5);
const LONGEST: Duration = Duration::from_secs(1);

/// Tries until it succeeds; gives the last error where that takes longer than `patience`.
///
/// Each pause is longer than the attempt before it: who is waited for gets most of the machine.
pub fn until<T, E>(patience: Duration, mut attempt: impl FnMut() -> Result<T, E>) -> Result<T, E> {
    let began = Instant::now();
    loop {
        let tried = Instant::now();
        match attempt() {
            Err(_) if began.elapsed() < patience => {
                sleep((3 * tried.elapsed()).clamp(SHORTEST, LONGEST));
            }
            outcome => return outcome,
        }
    }
}
