//! Runs the upstream Gateway API conformance suite.
//!
//! The suite waits for its HTTP Gateways in every profile, so the run gives them the annotation
//! `gateway-api/skip-this-for-readiness`.

use std::{
    env,
    fs::{self, File},
    net::Ipv4Addr,
    path::Path,
};

use naru_lab::KubeCluster;

use crate::{
    doc_example,
    harness::{default_options, kubectl},
    install_gateway_crds,
};

/// The tests of the TCP and UDP profiles that are skipped because they need a working HTTP or HTTPS
/// listener.
const SKIPPED_TESTS: &[&str] = &[
    "GatewayInvalidRouteKind",
    "GatewayInvalidTLSConfiguration",
    "GatewayListenerUnsupportedProtocol",
    "GatewayModifyListeners",
    "GatewayObservedGenerationBump",
    "GatewayOptionalAddressValue",
    "GatewaySecretInvalidReferenceGrant",
    "GatewaySecretMissingReferenceGrant",
    "GatewaySecretReferenceGrantAllInNamespace",
    "GatewaySecretReferenceGrantSpecific",
    "GatewayStaticAddresses",
    // Without TLSRoute support this test returns immediately, and would be counted as passed.
    "UDPRouteNotAllowedByListeners",
];
/// The number of tests that `docs/gateway.md` reports as passed.
const EXPECTED_PASS_COUNT: usize = 17;

#[test]
fn upstream_gateway_api_conformance_tests_for_tcp_and_udp_pass() {
    let kube = KubeCluster::start(default_options()).unwrap();
    kube.add_pool([11, 40].map(|last_octet| Ipv4Addr::new(192, 168, 56, last_octet)))
        .unwrap();
    install_gateway_crds(&kube, "NARU_GATEWAY_CRDS");
    kube.apply_yaml(doc_example("kind: GatewayClass")).unwrap();
    // The suite selects its tests by the supported features in the GatewayClass status.
    kubectl(
        &kube,
        "wait gatewayclass naru --for=condition=Accepted --timeout=120s",
    );

    let log = Path::new(env!("CARGO_TARGET_TMPDIR")).join("gateway-conformance.log");
    let output = File::create(&log).unwrap();
    let suite = env::var_os("NARU_GATEWAY_SUITE").unwrap();
    let status = kube
        .lab()
        .netns("client")
        .command(suite)
        .env("KUBECONFIG", kube.control_plane().kubeconfig_path())
        .args([
            "-test.v",
            "-test.timeout=20m",
            "-test.parallel=16",
            "--gateway-class=naru",
        ])
        .args([
            "--conformance-profiles=GATEWAY-TCP,GATEWAY-UDP",
            "--cleanup-base-resources=false",
        ])
        .arg(format!("--skip-tests={}", SKIPPED_TESTS.join(",")))
        .stderr(output.try_clone().unwrap())
        .stdout(output)
        .status()
        .unwrap();
    let text = fs::read_to_string(&log).unwrap();
    let lines_with_prefix = |prefix| -> Vec<_> {
        text.lines()
            .filter_map(|line| line.strip_prefix(prefix))
            .collect()
    };
    let (passed, failed) = (
        lines_with_prefix("    --- PASS: "),
        lines_with_prefix("    --- FAIL: "),
    );
    assert!(status.success(), "{failed:#?}; see {}", log.display());
    assert_eq!(passed.len(), EXPECTED_PASS_COUNT, "{passed:#?}");
}
