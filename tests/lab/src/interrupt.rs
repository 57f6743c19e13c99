//! Removes all labs of this process on SIGINT or SIGTERM, before the process exits.
//!
//! A dedicated thread waits for the signals. It cannot stop the other threads, so code that creates
//! a namespace or a process holds the [cleanup lock](cleanup_lock::block_cleanup) in shared mode.
//! The signal thread takes the lock exclusively, removes the labs' resources, and exits the
//! process.

use std::sync::Once;
use std::thread;

use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

use crate::{cleanup_lock, registry};

/// The exit code after an interrupt: 128 + SIGINT, as shells report it.
pub const EXIT_CODE: i32 = 130;

/// Starts the signal-handling thread. Only the first call in a process has an effect.
pub(crate) fn install_signal_handler() {
    static STARTED: Once = Once::new();
    STARTED.call_once(|| match Signals::new([SIGINT, SIGTERM]) {
        Ok(signals) => drop(thread::spawn(move || clean_up_on_signal(signals))),
        Err(error) => {
            eprintln!("lab: {error}; cannot handle signals, so the next lab will clean up after an interrupt");
        }
    });
}

fn clean_up_on_signal(mut signals: Signals) {
    signals.forever().next();
    let _guard = cleanup_lock::block_resource_creation();
    eprintln!("\nlab: interrupted, cleaning up");
    registry::remove_all_own_labs();
    std::process::exit(EXIT_CODE);
}
