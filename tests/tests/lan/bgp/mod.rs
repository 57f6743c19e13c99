//! BGP and BFD, against real routers.

pub mod ecmp;
pub mod graceful_restart;
pub mod routers;
pub mod sessions;
