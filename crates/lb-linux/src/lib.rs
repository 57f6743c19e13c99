//! The host's network and processes, through netlink, packet sockets and system calls.
//!
//! This crate reads and changes links, routes, neighbours, conntrack and filter rules, speaks ARP, NDP and DHCP,
//! sends the probes, runs programs, and replaces files atomically. It knows neither BPF nor the services, and decides nothing about them.
#![forbid(unsafe_code)]

pub mod announce;
pub mod atomic_file;
pub mod descriptors;
pub mod dhcp;
pub mod hook_probe;
pub mod net;
pub mod peer_probe;
pub mod program;
pub mod thread_priority;
pub mod timer;
