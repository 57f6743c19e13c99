//! Fixtures and helpers that the tests of this tier share.

pub mod busy_agent;
pub mod capture;
pub mod cgroup;
pub mod finding_queries;
pub mod group;
pub mod internal_scene;
pub mod probe;
pub mod scene;
pub mod start_steps;
