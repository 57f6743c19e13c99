//! The conformance suite of the Gateway API.

use std::{
    env,
    fs::{self, File},
    net::Ipv4Addr,
    path::Path,
};

use naru_lab::Kube;

use crate::{
    example, install,
    scenario::{kubectl, options},
};

/// Tests of these profiles that need a working HTTP or HTTPS listener.
const SKIPPED: &[&str] = &[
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
    // It returns at once without TLSRoute, and would count as passed.
    "UDPRouteNotAllowedByListeners",
];
/// The number of tests that `docs/gateway.md` reports as passed.
const PASSED: usize = 17;

#[test]
fn the_profiles_for_tcp_and_udp() {
    let kube = Kube::start(options()).unwrap();
    kube.add_pool([11, 40].map(|it| Ipv4Addr::new(192, 168, 56, it)))
        .unwrap();
    install(&kube, "NARU_GATEWAY_CRDS");
    kube.apply(example("kind: GatewayClass")).unwrap();
    // The suite selects its tests by the features in this status.
    kubectl(
        &kube,
        "wait gatewayclass naru --for=condition=Accepted --timeout=120s",
    );

    let log = Path::new(env!("CARGO_TARGET_TMPDIR")).join("gateway-conformance.log");
    let output = File::create(&log).unwrap();
    let suite = env::var_os("NARU_GATEWAY_SUITE").unwrap();
    let status = kube
        .lab()
        .node("client")
        .command(suite)
        .env("KUBECONFIG", kube.plane().kubeconfig())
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
        .arg(format!("--skip-tests={}", SKIPPED.join(",")))
        .stderr(output.try_clone().unwrap())
        .stdout(output)
        .status()
        .unwrap();
    let text = fs::read_to_string(&log).unwrap();
    let with = |mark| -> Vec<_> {
        text.lines()
            .filter_map(|it| it.strip_prefix(mark))
            .collect()
    };
    let (passed, failed) = (with("    --- PASS: "), with("    --- FAIL: "));
    assert!(status.success(), "{failed:#?}; see {}", log.display());
    assert_eq!(passed.len(), PASSED, "{passed:#?}");
}
