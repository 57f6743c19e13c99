//! Runs the tiers `cluster`, `conformance`, `differential` and `gateway`, which need Kubernetes'
//! own programs.

use std::{collections::BTreeMap, fs, io::ErrorKind};

use anyhow::{Context, Result};

use super::{cargo_test::CargoTest, registry, results::TestResults, tier::TestTier};
use crate::{arch::Arch, controlplane, host, image, past_commits};

/// A regular expression that selects the upstream Kubernetes e2e tests for the `cluster` tier: a
/// sample from each area, which runs in a few minutes.
const E2E_SAMPLE_PATTERN: &str = "Services should (serve multiport|be able to create a functioning NodePort|be rejected when no|\
    be updated after|have session affinity work for service)|LoadBalancers.*(UDP service|source ranges|\
    without NodePort)|Conntrack.*NodePort|LocalhostNodePorts.*across|Traffic Distribution.*same node";

/// Runs Kubernetes' upstream network e2e tests (the `conformance` tier).
pub(super) fn run_conformance_tier(test_args: &[String]) -> Result<TestResults> {
    let (program, version) = controlplane::ensure_conformance_tests()?;
    let mut test =
        with_cluster_env(CargoTest::for_tier(TestTier::Conformance)?.with_root_privileges())?;
    test.set_env("NARU_CONFORMANCE", program)
        .set_env("NARU_KUBERNETES", version);
    test.run_tests(test_args)
}

/// Compares Naru with the real kube-proxy (the `differential` tier).
pub(super) fn run_differential_tier(test_args: &[String]) -> Result<TestResults> {
    let control_plane_dir = controlplane::ensure_control_plane_binaries()?;
    let mut test = CargoTest::for_tier(TestTier::Differential)?.with_root_privileges();
    test.set_binary_dir(&host::build_debug_binaries()?)
        .set_env("NARU_CONTROLPLANE", control_plane_dir);
    test.run_tests(test_args)
}

/// Runs the Gateway API tests and conformance suite (the `gateway` tier).
pub(super) fn run_gateway_tier(test_args: &[String]) -> Result<TestResults> {
    let [suite, crds, old_crds] = controlplane::ensure_gateway_conformance_suite()?;
    let mut test = with_cluster_env(
        CargoTest::for_tier(TestTier::Gateway)?
            .with_root_privileges()
            .with_test_durations(),
    )?;
    test.set_env("NARU_GATEWAY_SUITE", suite)
        .set_env("NARU_GATEWAY_CRDS", crds)
        .set_env("NARU_GATEWAY_OLD_CRDS", old_crds);
    test.run_tests(&[&["--test-threads=1".to_owned()], test_args].concat())
}

/// Builds the control plane, the Naru binaries and the container image, and passes their paths to
/// the test run as environment variables.
fn with_cluster_env(mut test: CargoTest) -> Result<CargoTest> {
    let control_plane_dir = controlplane::ensure_control_plane_binaries()?;
    let bin_dir = host::build_debug_binaries()?;
    let image = image::build_default_image()?;
    let archive = image.write_archive()?;
    test.set_binary_dir(&bin_dir)
        .set_env("NARU_CONTROLPLANE", control_plane_dir)
        .set_env("NARU_IMAGE", archive)
        .set_env("NARU_REGISTRY", registry::push_to_new_registry(&image)?);
    Ok(test)
}

/// Runs the `cluster` tier and prints its request statistics. Without test arguments, also runs a
/// sample of the upstream e2e tests.
pub(super) fn run_cluster_tier(test_args: &[String]) -> Result<TestResults> {
    let mut test = with_cluster_env(
        CargoTest::for_tier(TestTier::Cluster)?
            .with_root_privileges()
            .with_test_durations(),
    )?;
    let static_program = Arch::HOST.build_static_naru(image::UNPUBLISHED_REPOSITORY)?;
    test.set_env("NARU_METALLB", controlplane::ensure_metallb()?)
        .set_env("NARU_STATIC", static_program)
        .set_env(
            "NARU_LATEST_RELEASE",
            past_commits::ensure_latest_release()?,
        );
    let report_path = host::target_dir().join("walkthroughs");
    match fs::remove_file(&report_path) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            return Err(error).with_context(|| format!("cannot remove {}", report_path.display()));
        }
        _ => test.set_env("NARU_WALKTHROUGHS", &report_path),
    };
    // Runs the tests serially, because each starts its own control plane and the machine has few
    // cores.
    let mut results = test.run_tests(&[&["--test-threads=1".to_owned()], test_args].concat())?;
    // The file does not exist if the filter excluded all tests.
    let report = fs::read_to_string(&report_path).unwrap_or_default();
    print!("{}", summarize_tutorial_requests(&report));
    if test_args.is_empty() {
        results += run_conformance_tier(&[E2E_SAMPLE_PATTERN.to_owned()])?;
    }
    Ok(results)
}

/// Formats the total of sent and failed requests for each tutorial test, followed by the
/// measurements. `report` holds the lines `WALKTHROUGH SENT FAILED` and `figure TEXT` that the
/// tests wrote.
fn summarize_tutorial_requests(report: &str) -> String {
    let mut requests: BTreeMap<&str, (u64, u64)> = BTreeMap::new();
    let mut figures = String::new();
    for line in report.lines() {
        if let Some(figure) = line.strip_prefix("figure ") {
            figures += &format!("{figure}\n");
            continue;
        }
        let mut words = line.rsplitn(3, ' ');
        let mut next_number = || words.next().and_then(|word| word.parse::<u64>().ok());
        let (failed, sent) = (next_number(), next_number());
        if let (Some(name), Some(sent), Some(failed)) = (words.next(), sent, failed) {
            let sum = requests.entry(name).or_default();
            *sum = (sum.0 + sent, sum.1 + failed);
        }
    }
    let format_line = |(name, (sent, failed)): (&str, (u64, u64))| {
        let prefix = if name.len() == 1 { "walkthrough " } else { "" };
        let name = format!("{prefix}{name}");
        format!("{name:<20} {sent:>8} requests, {failed} failed\n")
    };
    requests.into_iter().map(format_line).collect::<String>() + &figures
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_test_summary_adds_up_sent_and_failed_requests_per_tutorial() {
        let report = "C 10 0\nAPI server away 7 1\nfigure so many ms\nC 5 2\n";
        assert_eq!(
            summarize_tutorial_requests(report),
            "API server away             7 requests, 1 failed\n\
             walkthrough C              15 requests, 2 failed\n\
             so many ms\n"
        );
    }
}
