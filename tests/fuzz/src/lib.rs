//! The kernel part on the host, and what must hold of it whatever a packet is.
//!
//! The sources of `lb-ebpf` are compiled as they stand. What they ask of aya and of the
//! kernel comes from [`machine`], a kernel with nothing in its maps: parsing, rewriting
//! and answering look nothing up. `view.rs` alone is another one here, since reading
//! packets safely is the verifier's business there and bounds checks' here; and `atomic.rs`, as
//! the intrinsics that it needs are not stable.

#![allow(
    unreachable_pub,
    reason = "items have the visibility of what they stand for"
)]

// What the sources of lb-ebpf call `aya_ebpf` is this crate.
extern crate self as aya_ebpf;

/// Modules of the kernel part, which name each other from the root of their crate.
macro_rules! kernel {
    ($($module:item)*) => {$(
        #[allow(
            clippy::all,
            dead_code,
            missing_docs,
            unused_imports,
            unused_qualifications
        )]
        $module
    )*};
}

kernel! {
    #[path = "../../../lb-ebpf/src/conntrack/mod.rs"]
    mod conntrack;
    #[path = "../../../lb-ebpf/src/forward/mod.rs"]
    mod forward;
    #[path = "../../../lb-ebpf/src/maps.rs"]
    mod maps;
    #[path = "../../../lb-ebpf/src/respond/mod.rs"]
    mod respond;
    #[path = "../../../lb-ebpf/src/service/mod.rs"]
    mod service;

    #[path = "../../../lb-ebpf/src/packet"]
    mod packet {
        pub mod frame;
        pub mod headers;
        pub mod parse;
        pub mod protocol;
        pub mod simple;
        pub mod tc;
        pub mod transport;
        pub mod xdp;
        pub(crate) use crate::view;
    }

    #[path = "../../../lb-ebpf/src/pipeline"]
    mod pipeline {
        pub mod classify;
        pub mod fast_path;
        pub mod pod_ip_ingress;
    }

    #[path = "../../../lb-ebpf/src/support"]
    mod support {
        pub mod block;
        pub mod counters;
        pub mod plan;
        pub mod scratch;
        pub mod trace;
        pub(crate) use crate::atomic;
    }
}

/// Plain arithmetic of checksums, which the model has for the same reason.
#[path = "../../tests/model/wire.rs"]
#[allow(clippy::expect_used, dead_code)]
mod wire;

mod address_resolution;
mod atomic;
mod checksums;
mod control;
mod error_responses;
mod machine;
mod manifests;
mod properties;
mod reference_parser;
mod view;

pub(crate) use machine::{EbpfContext, Global, btf_maps, helpers, macros, programs};

pub(crate) use aya_ebpf_bindings::bindings;

pub use control::check as control;
pub use manifests::check as manifests;
pub use properties::check as packet;
