//! The lab itself.

pub mod network;
pub mod outage_measurement;
pub mod persistent;
