//! Work that keeps all cores busy, for as long as it is wanted and no longer.

use std::hint::spin_loop;
use std::sync::Arc;
use std::thread::{self, available_parallelism};

/// A thread on every core that never rests, until this is dropped.
#[derive(Debug)]
pub struct Burners {
    _wanted: Arc<()>,
}

impl Burners {
    /// One for each core.
    pub fn start() -> Self {
        let wanted = Arc::new(());
        for _ in 0..available_parallelism().map_or(2, usize::from) {
            let wanted = Arc::downgrade(&wanted);
            thread::spawn(move || {
                while wanted.strong_count() > 0 {
                    spin_loop();
                }
            });
        }
        Self { _wanted: wanted }
    }
}
