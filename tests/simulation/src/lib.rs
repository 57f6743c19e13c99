//! Runs real agents and their real kernel programs on simulated hosts, without root. A seed decides
//! everything that varies, so a run can be repeated.
//!
//! ```text
//! test ─► lan, clients ─────────────┐
//! agents ─► libc_calls ─► kernel: threads, time, sockets, netlink, bpf(2) ─► switches ─► other hosts
//! ```
//!
//! The agents are threads of this process, of which one runs at a time. They cannot tell that
//! `libc_calls` has replaced the system calls. Time passes only while all of them wait.
//!
//! The hosts speak IPv4 on Ethernet cards without XDP. They have no pods, bridges or netfilter.
#![allow(unsafe_code, reason = "system calls pass raw pointers")]
#![allow(
    clippy::expect_used,
    clippy::panic,
    clippy::unwrap_used,
    reason = "a test"
)]

mod clients;
mod inspection;
mod kernel;
mod lan;
mod libc_calls;
mod log;
mod runner;

pub use naru::cli::StopReason;

pub use self::{
    clients::{Answer, Client, Record},
    inspection::ManualClient,
    lan::{Host, Switch, now, random, seed, sleep, sleep_ms, wait_until},
    log::{note, read_log},
    runner::{Test, run_tests},
};
