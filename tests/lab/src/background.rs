//! Threads that go on in a namespace until they are told to stop, and what came of them so far.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use tokio::time::sleep;

use crate::error::{Error, Result};
use crate::netns::NetNs;

/// Work that goes on until it is told to stop, or dropped.
#[derive(Debug)]
pub struct Background<T> {
    shared: Arc<Shared<T>>,
    thread: Option<JoinHandle<Result<Result<()>>>>,
}

/// What the work and its owner share.
#[derive(Debug, Default)]
pub struct Shared<T> {
    stopped: AtomicBool,
    so_far: Mutex<T>,
}

// === impl Shared ===

impl<T> Shared<T> {
    /// Whether the work is to end.
    pub fn is_stopped(&self) -> bool {
        self.stopped.load(Ordering::Relaxed)
    }

    /// Until it is.
    pub(crate) async fn stopped(&self) {
        while !self.is_stopped() {
            sleep(Duration::from_millis(20)).await;
        }
    }

    /// What came of it so far, to add to.
    pub fn lock(&self) -> MutexGuard<'_, T> {
        self.so_far.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

// === impl Background ===

impl<T: Send + 'static> Background<T> {
    /// Starts work in a namespace.
    pub fn run(
        namespace: &NetNs,
        so_far: T,
        work: impl FnOnce(&Shared<T>) -> Result<()> + Send + 'static,
    ) -> Self {
        let shared = Arc::new(Shared {
            stopped: AtomicBool::new(false),
            so_far: Mutex::new(so_far),
        });
        let own = Arc::clone(&shared);
        let thread = namespace.spawn(move || work(&own));
        Self {
            shared,
            thread: Some(thread),
        }
    }
}

impl<T: Clone> Background<T> {
    /// What came of it so far.
    pub fn so_far(&self) -> T {
        self.shared.lock().clone()
    }

    /// Has it finish what is under way, and gives all that came of it.
    pub fn stop(mut self) -> Result<T> {
        self.end()?;
        Ok(self.so_far())
    }
}

impl<T> Background<T> {
    fn end(&mut self) -> Result<()> {
        self.shared.stopped.store(true, Ordering::Relaxed);
        match self.thread.take().map(JoinHandle::join) {
            Some(Ok(ended)) => ended.flatten(),
            Some(Err(_)) => Err(Error::new("a thread of the lab", "has panicked")),
            None => Ok(()),
        }
    }
}

impl<T> Drop for Background<T> {
    fn drop(&mut self) {
        if let Err(error) = self.end() {
            eprintln!("{error}");
        }
    }
}
