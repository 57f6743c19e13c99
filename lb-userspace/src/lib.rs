//! The agent of Naru: sources → desired → compile → map image → apply → kernel.
//!
//! Data flows in one direction; ARCHITECTURE.md draws it. Only [`lb_node::datapath`] speaks
//! to BPF and may use `unsafe`.
#![deny(unsafe_code)]

pub mod agent;
mod answers;
pub mod bfd;
pub mod bgp;
pub mod cli;
pub mod cluster_status;
pub mod control;
pub mod controller;
pub mod election;
pub mod health;
mod http;
mod install;
pub mod ipam;
pub mod kube_proxy;
pub mod membership;
pub mod metrics;
mod picture;
mod priority;
mod status_page;
