//! Writes to the Kubernetes API: the controller that allocates addresses, and each node's status objects and Events.
//!
//! `lb-source` reads the API. This crate must not know the node's network or its maps.
#![forbid(unsafe_code)]

pub mod controller;
mod errors;
pub mod status;
