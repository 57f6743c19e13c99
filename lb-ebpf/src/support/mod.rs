//! Building blocks of the stages: scratch memory, plans, counters, tracing and atomic operations.

pub mod atomic;
pub mod block;
pub mod counters;
pub mod plan;
pub mod scratch;
pub mod trace;
