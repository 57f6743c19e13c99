//! The state that a group of nodes shares, and the decisions that follow from it: which node
//! announces an address, which host keeps a floating one, and which backends are drained.
//!
//! This crate reads no clock, and does no I/O apart from logging findings. Simulations can therefore
//! replay every decision from a seed.
#![forbid(unsafe_code)]

pub mod candidacy;
pub mod drain;
pub mod election;
pub mod floating;
pub mod member;
pub mod ownership;
pub mod redundancy;
