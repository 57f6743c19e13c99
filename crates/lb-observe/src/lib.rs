//! Observability: metrics, the status page, and the rates that `naru top` shows.
#![forbid(unsafe_code)]

pub mod dashboard;
pub mod http;
pub mod metrics;
pub mod status_page;
