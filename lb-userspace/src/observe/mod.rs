//! Observability: metrics, the status page, and the rates that `naru top` shows.

pub(crate) mod dashboard;
pub(crate) mod http;
pub mod metrics;
pub(crate) mod status_page;
mod summary;
