//! The tiers `cluster`, `conformance` and `gateway`: a control plane, the image, and a line for each
//! walkthrough.

use std::{collections::BTreeMap, fs, io::ErrorKind};

use anyhow::{Context, Result};

use super::{cargo_test::Run, results::Tally, tier::Tier};
use crate::{controlplane, host, image};

/// Those of Kubernetes' own tests that run in the tier `cluster`: a few of each kind, for some minutes.
const FEW: &str = "Services should (serve multiport|be able to create a functioning NodePort|be rejected when no|\
    be updated after|have session affinity work for service)|LoadBalancers.*(UDP service|source ranges|\
    without NodePort)|Conntrack.*NodePort|LocalhostNodePorts.*across|Traffic Distribution.*same node";

/// Kubernetes' own tests.
pub(super) fn conformance(tail: &[String]) -> Result<Tally> {
    let (program, version) = controlplane::conformance()?;
    let mut test = with_cluster(Run::of(Tier::Conformance)?.by_root())?;
    test.env("NARU_CONFORMANCE", program)
        .env("NARU_KUBERNETES", version);
    test.execute(tail)
}

/// The Gateway API.
pub(super) fn gateway(tail: &[String]) -> Result<Tally> {
    let [suite, crds, old_crds] = controlplane::gateway()?;
    let mut test = with_cluster(Run::of(Tier::Gateway)?.by_root().libtest())?;
    test.env("NARU_GATEWAY_SUITE", suite)
        .env("NARU_GATEWAY_CRDS", crds)
        .env("NARU_GATEWAY_OLD_CRDS", old_crds);
    test.execute(&[&["--test-threads=1".to_owned()], tail].concat())
}

/// Tells a run where the programs of a cluster are.
fn with_cluster(mut test: Run) -> Result<Run> {
    let plane = controlplane::programs()?;
    let programs = host::programs()?;
    let image = image::build_as_deployed()?;
    test.programs(&programs)
        .env("NARU_CONTROLPLANE", plane)
        .env("NARU_IMAGE", image);
    Ok(test)
}

pub(super) fn run(tail: &[String]) -> Result<Tally> {
    let mut test = with_cluster(Run::of(Tier::Cluster)?.by_root().libtest())?;
    test.env("NARU_METALLB", controlplane::metallb()?);
    let told = host::target().join("walkthroughs");
    match fs::remove_file(&told) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            return Err(error).with_context(|| format!("cannot remove {}", told.display()));
        }
        _ => test.env("NARU_WALKTHROUGHS", &told),
    };
    // Each test has a control plane of its own, and the machine a few cores.
    let mut tally = test.execute(&[&["--test-threads=1".to_owned()], tail].concat())?;
    // Where all tests were left out, none has told anything.
    let told = fs::read_to_string(&told).unwrap_or_default();
    print!("{}", summary(&told));
    if tail.is_empty() {
        tally += conformance(&[FEW.to_owned()])?;
    }
    Ok(tally)
}

/// A line for each walkthrough with the requests that were sent, and the figures: of lines
/// `WALKTHROUGH SENT FAILED` and `figure TEXT`, as the tests write them.
fn summary(told: &str) -> String {
    let mut requests: BTreeMap<&str, (u64, u64)> = BTreeMap::new();
    let mut figures = String::new();
    for line in told.lines() {
        if let Some(figure) = line.strip_prefix("figure ") {
            figures += &format!("{figure}\n");
            continue;
        }
        let mut words = line.rsplitn(3, ' ');
        let mut number = || words.next().and_then(|it| it.parse::<u64>().ok());
        let (failed, sent) = (number(), number());
        if let (Some(name), Some(sent), Some(failed)) = (words.next(), sent, failed) {
            let sum = requests.entry(name).or_default();
            *sum = (sum.0 + sent, sum.1 + failed);
        }
    }
    let line = |(name, (sent, failed)): (&str, (u64, u64))| {
        let word = if name.len() == 1 { "walkthrough " } else { "" };
        let name = format!("{word}{name}");
        format!("{name:<20} {sent:>8} requests, {failed} failed\n")
    };
    requests.into_iter().map(line).collect::<String>() + &figures
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_summed_up_by_walkthrough() {
        let told = "C 10 0\nAPI server away 7 1\nfigure so many ms\nC 5 2\n";
        assert_eq!(
            summary(told),
            "API server away             7 requests, 1 failed\n\
             walkthrough C              15 requests, 2 failed\n\
             so many ms\n"
        );
    }
}
