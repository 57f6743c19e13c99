//! The tier `lan`: the real agent between real servers and real clients, judged from
//! outside. Each test builds a LAN of its own (`naru_lab`), so they run side by side. Parts that
//! need a network of their own are tested here, too: the lab, the announcer, the kernel's notices.
//!
//! `NARU_BIN` and `NARU_LAB_BIN` name the programs; without them those beside the test
//! program are used.
#![allow(
    clippy::expect_used,
    clippy::panic,
    clippy::unwrap_used,
    missing_docs,
    unreachable_pub
)]

mod capture;
mod cgroup;
mod cgroup_discovery;
mod probe;
mod scene;

mod agent_gone;
mod agreement;
mod announcer;
mod announcing;
mod backup;
mod balancing;
mod changes;
mod changing;
mod cluster_ips;
mod collisions;
mod command_line;
mod conflicts;
mod discovery;
mod drain;
mod dsr;
mod endpoints;
mod errors;
mod every_way;
mod failover;
mod health;
mod host_address;
mod instruments;
mod interfaces;
mod lab;
mod lab_up;
mod lost;
mod net;
mod offload;
mod pools;
mod remedies;
mod reply_path;
mod routed;
mod routers;
mod self_test;
mod service;
mod sharing;
mod sockets;
mod speaker;
mod status_page;
mod terminal;
mod trouble;
mod tunnels;
mod vxlan;
mod ways_in;
mod whole_path;
