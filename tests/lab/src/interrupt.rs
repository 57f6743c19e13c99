//! SIGINT and SIGTERM: whatever the lab is doing, it is taken down before the process
//! ends.
//!
//! A thread waits for the signals. It cannot stop the others, so everything that makes
//! a namespace or a process holds the [gate](gate::hold) while it does; the thread closes the gate
//! for good, removes what the process's labs have made, and exits.

use std::sync::Once;
use std::thread;

use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

use crate::{cleanup_lock, registry};

/// The exit code after an interrupt, as shells report it for SIGINT.
pub const EXIT_CODE: i32 = 130;

/// Starts the thread that waits for the signals; once for the process.
pub(crate) fn watch() {
    static STARTED: Once = Once::new();
    STARTED.call_once(|| match Signals::new([SIGINT, SIGTERM]) {
        Ok(signals) => drop(thread::spawn(move || clean_after(signals))),
        Err(error) => {
            eprintln!("lab: {error}; after an interrupt the next lab cleans up");
        }
    });
}

fn clean_after(mut signals: Signals) {
    signals.forever().next();
    let _closed = cleanup_lock::close();
    eprintln!("\nlab: interrupted, cleaning up");
    registry::clean_all();
    std::process::exit(EXIT_CODE);
}
