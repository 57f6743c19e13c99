//! Background threads that run in a network namespace and accumulate results until they are
//! stopped.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use tokio::time::sleep;

use crate::error::{Error, Result};
use crate::netns::NetNs;

/// A thread that runs in a network namespace and accumulates results of type `T` until it is
/// stopped or dropped.
#[derive(Debug)]
pub struct BackgroundTask<T> {
    shared: Arc<TaskState<T>>,
    thread: Option<JoinHandle<Result<Result<()>>>>,
}

/// The stop flag and the results, shared between a background thread and the handle that owns it.
#[derive(Debug, Default)]
pub struct TaskState<T> {
    stop_requested: AtomicBool,
    results: Mutex<T>,
}

// === impl TaskState ===

impl<T> TaskState<T> {
    /// Returns whether the owner has asked the task to stop.
    pub fn is_stop_requested(&self) -> bool {
        self.stop_requested.load(Ordering::Relaxed)
    }

    /// Waits until the owner asks the task to stop.
    pub(crate) async fn wait_for_stop(&self) {
        while !self.is_stop_requested() {
            sleep(Duration::from_millis(20)).await;
        }
    }

    /// Locks the accumulated results for reading or updating.
    pub fn lock_results(&self) -> MutexGuard<'_, T> {
        self.results.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

// === impl BackgroundTask ===

impl<T: Send + 'static> BackgroundTask<T> {
    /// Runs `work` on a new thread in `namespace`, with `initial_results` as the starting value of
    /// its results.
    pub fn spawn(
        namespace: &NetNs,
        initial_results: T,
        work: impl FnOnce(&TaskState<T>) -> Result<()> + Send + 'static,
    ) -> Self {
        let shared = Arc::new(TaskState {
            stop_requested: AtomicBool::new(false),
            results: Mutex::new(initial_results),
        });
        let thread_state = Arc::clone(&shared);
        let thread = namespace.spawn_thread(move || work(&thread_state));
        Self {
            shared,
            thread: Some(thread),
        }
    }
}

impl<T: Clone> BackgroundTask<T> {
    /// Returns a copy of the results accumulated so far.
    pub fn snapshot(&self) -> T {
        self.shared.lock_results().clone()
    }

    /// Asks the task to stop, waits for its thread to finish, and returns the final results.
    pub fn stop(mut self) -> Result<T> {
        self.stop_and_join()?;
        Ok(self.snapshot())
    }
}

impl<T> BackgroundTask<T> {
    fn stop_and_join(&mut self) -> Result<()> {
        self.shared.stop_requested.store(true, Ordering::Relaxed);
        match self.thread.take().map(JoinHandle::join) {
            Some(Ok(result)) => result.flatten(),
            Some(Err(_)) => Err(Error::new("a background thread", "panicked")),
            None => Ok(()),
        }
    }
}

impl<T> Drop for BackgroundTask<T> {
    fn drop(&mut self) {
        if let Err(error) = self.stop_and_join() {
            eprintln!("{error}");
        }
    }
}
