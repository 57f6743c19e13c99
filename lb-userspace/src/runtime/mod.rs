//! What all components share of the event loop and the process. Knows nothing of services or addresses.

pub(crate) mod event_log;
pub(crate) mod log_writer;
pub(crate) mod outdated;
pub(crate) mod paced_job;
pub(crate) mod stop_signals;
pub(crate) mod threads;
