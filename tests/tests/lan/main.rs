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

mod agent_restart;
mod agreement;
mod announcer;
mod announcing;
mod backup;
mod balancing;
mod bgp;
mod cluster_ips;
mod command_line;
mod conflicts;
mod daemon;
mod discovery;
mod drain;
mod dsr;
mod dynamic_pools;
mod ecmp;
mod endpoints;
mod errors;
mod external_access;
mod failover;
mod health;
mod host_address;
mod icmp_and_mtu;
mod interfaces;
mod l3_interfaces;
mod lab;
mod lab_up;
mod manifest_changes;
mod netlink;
mod offload;
mod outage_measurement;
mod path_probe;
mod pools;
mod port_collisions;
mod problems;
mod remedies;
mod reply_path;
mod self_test;
mod sharing;
mod sockets;
mod speaker;
mod status_page;
mod terminal;
mod traffic_matrix;
mod vxlan;
