//! The tier `cluster`: Naru as users deploy it in a real cluster, judged from outside.
//!
//! `NARU_CONTROLPLANE` names the directory with a cluster's programs, `NARU_IMAGE` the archive of
//! Naru's image, and `NARU_BIN` the command `naru`; without the latter the one beside the test program
//! is used.
#![allow(
    clippy::expect_used,
    clippy::panic,
    clippy::unwrap_used,
    missing_docs,
    unreachable_pub
)]

mod harness;

mod addresses;
mod api_watch;
mod bgp;
mod deploy;
mod dynamic_pools;
mod health_node_port;
mod metallb;
mod neighbours;
mod performance;
mod tutorials;
