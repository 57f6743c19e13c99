//! Building blocks of the packet pipeline: per-CPU scratch memory, the result type of its stages,
//! clocks, counters, tracing and atomic operations.

pub mod addresses;
pub mod atomic;
pub mod block;
pub mod clock;
pub mod counters;
pub mod plan;
pub mod scratch;
pub mod trace;
pub mod workspace;
