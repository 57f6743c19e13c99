//! Writes to the Kubernetes API: status objects, events, and the classification of errors.

pub(crate) mod errors;
pub mod status;
