//! The `lan` test tier: black-box tests of the real agent between real servers and clients. Each
//! test builds its own LAN of network namespaces (`naru_lab`), so the tests run in parallel.
//! Components that need a private network are tested here as well: the lab itself, the ARP/NDP
//! announcer and netlink notifications.
//!
//! `NARU_BIN` and `NARU_LAB_BIN` give the paths of the binaries under test. By default they are
//! looked up next to the test binary.
#![allow(
    clippy::expect_used,
    clippy::panic,
    clippy::unwrap_used,
    missing_docs,
    unreachable_pub
)]

mod support;

mod backends;
mod bgp;
mod cli;
mod findings;
mod forwarding;
mod host;
mod internal_clients;
mod lab;
mod operation;
mod ownership;
mod pools;
