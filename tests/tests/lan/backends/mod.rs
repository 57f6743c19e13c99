//! Backends that fail, drain or go away.

pub mod drain;
pub mod endpoints;
pub mod health;
