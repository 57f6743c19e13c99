//! The `gateway` test tier: tests the Gateway API in a lab cluster.
//!
//! It needs the environment variables of the `cluster` tier. In addition, `NARU_GATEWAY_SUITE` is
//! the conformance suite's binary, and `NARU_GATEWAY_CRDS` and `NARU_GATEWAY_OLD_CRDS` are
//! directories with the CRDs of a current and an older Gateway API release.
#![allow(
    clippy::expect_used,
    clippy::panic,
    clippy::unwrap_used,
    missing_docs,
    unreachable_pub
)]

// This tier uses only some of the `cluster` tier's helpers.
#[allow(dead_code)]
#[path = "../cluster/harness.rs"]
mod harness;

mod conformance;
mod walkthrough;

use naru_lab::KubeCluster;

/// Returns the first YAML example in `docs/gateway.md` that contains `needle`.
fn doc_example(needle: &str) -> &'static str {
    let blocks = include_str!("../../../docs/gateway.md")
        .split("```yaml\n")
        .skip(1);
    let mut blocks = blocks.filter_map(|block| block.split("```").next());
    blocks.find(|block| block.contains(needle)).expect(needle)
}

/// Installs the Gateway API CRDs that Naru uses, from the directory in the environment variable
/// `variable`.
fn install_gateway_crds(kube: &KubeCluster, variable: &str) {
    let dir = std::env::var(variable).expect("run `cargo xtask test gateway`");
    for kind in [
        "gatewayclasses",
        "gateways",
        "tcproutes",
        "udproutes",
        "referencegrants",
    ] {
        let file = format!("{dir}/gateway.networking.k8s.io_{kind}.yaml");
        kube.control_plane()
            .kubectl(&["apply", "--server-side", "-f", &file])
            .unwrap();
        harness::wait_until("the API server serves the new resource", || {
            // `api-resources` refreshes kubectl's discovery cache.
            kube.kubectl("api-resources").is_ok() && kube.kubectl(&format!("get {kind}")).is_ok()
        });
    }
}
