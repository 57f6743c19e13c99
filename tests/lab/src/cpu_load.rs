//! Generates CPU load on all cores.

use std::hint::spin_loop;
use std::sync::Arc;
use std::thread::{self, available_parallelism};

/// One busy-looping thread per CPU core. The threads exit when this value is dropped.
#[derive(Debug)]
pub struct CpuBurners {
    _keep_running: Arc<()>,
}

impl CpuBurners {
    /// Spawns one busy-looping thread per CPU core.
    pub fn start() -> Self {
        let keep_running = Arc::new(());
        for _ in 0..available_parallelism().map_or(2, usize::from) {
            let keep_running = Arc::downgrade(&keep_running);
            thread::spawn(move || {
                while keep_running.strong_count() > 0 {
                    spin_loop();
                }
            });
        }
        Self {
            _keep_running: keep_running,
        }
    }
}
