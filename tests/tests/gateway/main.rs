//! The tier `gateway`: the Gateway API in a cluster of the lab.
//!
//! It needs the variables of the tier `cluster`. `NARU_GATEWAY_SUITE` names the conformance suite.
//! `NARU_GATEWAY_CRDS` and `NARU_GATEWAY_OLD_CRDS` name directories with published CRDs.
#![allow(
    clippy::expect_used,
    clippy::panic,
    clippy::unwrap_used,
    missing_docs,
    unreachable_pub
)]

// This tier uses a part of it.
#[allow(dead_code)]
#[path = "../cluster/harness.rs"]
mod scenario;

mod conformance;
mod walkthrough;

use naru_lab::Kube;

/// The example in the documentation that contains this text.
fn example(with: &str) -> &'static str {
    let blocks = include_str!("../../../docs/gateway.md")
        .split("```yaml\n")
        .skip(1);
    let mut blocks = blocks.filter_map(|it| it.split("```").next());
    blocks.find(|it| it.contains(with)).expect(with)
}

/// Installs the CRDs that Naru uses, from the directory that a variable names.
fn install(kube: &Kube, variable: &str) {
    let dir = std::env::var(variable).expect("run `cargo xtask test gateway`");
    for kind in [
        "gatewayclasses",
        "gateways",
        "tcproutes",
        "udproutes",
        "referencegrants",
    ] {
        let file = format!("{dir}/gateway.networking.k8s.io_{kind}.yaml");
        kube.plane()
            .kubectl(&["apply", "--server-side", "-f", &file])
            .unwrap();
        scenario::wait("the kind is served", || {
            // This renews the versions in kubectl's cache.
            kube.kubectl("api-resources").is_ok() && kube.kubectl(&format!("get {kind}")).is_ok()
        });
    }
}
