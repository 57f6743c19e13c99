//! Checks Naru's parsers on arbitrary input. For packets, it runs the eBPF program's code in a host process.
//!
//! The sources of `lb-ebpf` are compiled unchanged. [`machine`] mocks the aya API and the kernel's
//! BPF helpers. Its maps are empty, which is enough because parsing, rewriting and building
//! responses need no map lookups. Only two modules are replaced: `packet`, because on the host
//! bounds checks take the place of the verifier, and `atomic`, because the original needs unstable
//! intrinsics.

// The included sources have their unit tests in their own crates.
#![cfg(not(test))]
#![allow(
    unreachable_pub,
    reason = "items have the same visibility as the originals that they replace"
)]

// The sources of lb-ebpf import `aya_ebpf`; this alias points those imports at the mocks.
extern crate self as aya_ebpf;

/// Includes modules of other crates at the crate root, where their `crate::` paths expect them.
macro_rules! included {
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

included! {
    #[path = "../../../lb-ebpf/src/conntrack/mod.rs"]
    mod conntrack;
    #[path = "../../../lb-ebpf/src/forward/mod.rs"]
    mod forward;
    #[path = "../../../lb-ebpf/src/maps.rs"]
    mod maps;
    #[path = "../../../lb-ebpf/src/permit.rs"]
    mod permit;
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
        pub mod addresses;
        pub mod block;
        pub mod clock;
        pub mod counters;
        pub mod plan;
        pub mod scratch;
        pub mod trace;
        pub mod workspace;
        pub(crate) use crate::atomic;
    }
}

// The agent's parsers that are private to their crates.
included! {
    #[path = "../../../crates/lb-linux/src/announce/arp.rs"]
    mod arp;
    #[path = "../../../crates/lb-datapath/src/kernel/btf.rs"]
    mod btf;
    #[path = "../../../crates/lb-linux/src/announce/ndp.rs"]
    mod ndp;
    #[path = "../../../crates/lb-source/src/names/resolver/config.rs"]
    mod resolver_config;

    #[path = "../../../crates/lb-linux/src/net"]
    mod net {
        mod blocking_request;
        mod connections;
        mod conntrack;
        mod conntrack_limits;
        mod error;
        mod events;
        mod floating;
        mod ipv4_settings;
        #[path = "../../../../tests/fuzz/src/kernel_answers.rs"]
        pub mod kernel_answers;
        mod netfilter;
        mod route_watch;
        pub mod nftables {
            #[path = "../../../../../tests/fuzz/src/filter_rules.rs"]
            pub mod filter_rules;
            mod legacy;
            mod names;
            mod ruleset;
            use lb_linux::net::nftables as packet;
        }
    }
}

/// Checksum arithmetic that is independent of the code under test, shared with the model tests.
#[path = "../../tests/model/wire.rs"]
#[allow(clippy::expect_used, dead_code)]
mod wire;

mod address_resolution;
mod atomic;
mod checksums;
mod control;
mod error_responses;
mod gossip;
mod machine;
mod manifests;
mod neighbours;
mod properties;
mod reference_parser;
mod router_protocols;
mod settings;
mod view;

pub(crate) use machine::{EbpfContext, Global, btf_maps, helpers, macros, programs};

pub(crate) use aya_ebpf_bindings::bindings;

pub use control::check_control_protocol;
pub use gossip::check_gossip_input;
pub use manifests::check_manifest;
pub use neighbours::check_neighbour_frame;
pub use net::{kernel_answers::check_kernel_answer, nftables::filter_rules::check_filter_rules};
pub use properties::check_packet;
pub use router_protocols::{check_bfd_packet, check_bgp_stream, check_dhcp_reply};
pub use settings::{check_config, check_flags, check_resolver_config};
