//! The agent of Naru: sources → desired → compile → map image → apply → kernel.
//!
//! Data flows in one direction; ARCHITECTURE.md draws it. Only [`lb_node::datapath`] speaks
//! to BPF and may use `unsafe`.
#![deny(unsafe_code)]

pub mod agent;
pub mod bgp;
pub mod cli;
pub mod control;
pub mod controller;
pub mod election;
pub mod health;
mod install;
pub mod ipam;
pub mod k8s;
pub mod kube_proxy;
pub mod membership;
pub mod observe;
mod thread_priority;
