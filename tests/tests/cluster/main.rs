//! The `cluster` test tier: black-box tests of Naru, deployed in a real Kubernetes cluster the way
//! users deploy it.
//!
//! `NARU_CONTROLPLANE` is the directory with the Kubernetes binaries, `NARU_IMAGE` is the archive
//! of Naru's container image, and `NARU_BIN` is the `naru` binary. `NARU_BIN` defaults to the
//! binary next to the test program. `NARU_STATIC` is the static program, which the workstation has,
//! and `NARU_LATEST_RELEASE` a directory with the `naru` and `naru.yaml` of the latest release.
#![allow(
    clippy::expect_used,
    clippy::panic,
    clippy::unwrap_used,
    missing_docs,
    unreachable_pub
)]

mod harness;

mod addresses;
mod api_server_address;
mod api_watch;
mod bgp;
mod deploy;
mod dynamic_pools;
mod health_node_port;
mod install;
mod kubeadm;
mod metallb;
mod neighbours;
mod performance;
mod start_pages;
mod tutorials;
