//! Observability: metrics, the status page, and the rates that `naru top` shows.
//!
//! It asks the agent through `lb-api`, and must not know the agent's state otherwise. It escapes control characters in
//! all text from users.
#![forbid(unsafe_code)]

pub mod dashboard;
pub mod http;
pub mod metrics;
pub mod status_page;
