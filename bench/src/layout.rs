//! The map values that the benchmark shares with its frame generator in `bench/ebpf`.
#![allow(unsafe_code, reason = "aya::Pod is an unsafe trait")]

#[path = "../ebpf/src/layout.rs"]
#[allow(dead_code, unreachable_pub, reason = "the generator compiles it too")]
mod shared;

pub(crate) use self::shared::{
    CaptureConfig, CapturedFrame, FLOOD_FRAMES_IN_FLIGHT, FRAMES_IN_FLIGHT, GeneratorConfig,
    MAX_TIMED_LAPS,
};

// SAFETY: `repr(C)` over integers, without padding. Any bit pattern is valid.
unsafe impl aya::Pod for GeneratorConfig {}
// SAFETY: `repr(C)` over integers, without padding. Any bit pattern is valid.
unsafe impl aya::Pod for CapturedFrame {}
// SAFETY: `repr(C)` over integers, without padding. Any bit pattern is valid.
unsafe impl aya::Pod for CaptureConfig {}
