//! Sets up the candidates that are compared with each other, and lets them take turns.

use anyhow::{Context, Result};
use lb_common::Family;

use super::{
    candidate::{CoreUse, ForwarderConfig, ForwarderUnderTest},
    node,
};
use crate::{
    args::{PrecisionArgs, ServiceAndBackendCounts},
    card::Card,
    cores::{Cores, run_on_core},
    kind::ForwarderKind,
    rounds::{self, print_progress},
};

/// The nanoseconds per packet of one candidate, in round order.
pub(super) struct Samples {
    pub(super) kind: ForwarderKind,
    pub(super) size: ServiceAndBackendCounts,
    pub(super) times: Vec<f64>,
}

/// Sets up a candidate for each kind and size, and passes them to `work`. This happens in a thread
/// of its own, which changes its core and its network namespace.
pub(super) fn with_candidates(
    kinds_and_sizes: &[(ForwarderKind, ServiceAndBackendCounts)],
    (card, core_use): (Card, CoreUse),
    family: Family,
    max_established_flows: u32,
    work: impl FnOnce(&mut [ForwarderUnderTest]) -> Result<()> + Send,
) -> Result<()> {
    node::remove_stale_pin_dirs()?;
    let cores = Cores::select()?;
    let set_up = |&(kind, size): &(ForwarderKind, ServiceAndBackendCounts)| {
        let name = format!("{}, {size}", kind.name());
        print_progress(&format!("setting up {name}"));
        let config = ForwarderConfig {
            card,
            family,
            size,
            max_established_flows,
            cores,
            core_use,
        };
        ForwarderUnderTest::new(kind, config).context(name)
    };
    run_on_core(cores.other, || {
        let candidates: Result<Vec<_>> = kinds_and_sizes.iter().map(set_up).collect();
        work(&mut candidates?)
    })
}

/// Calls `prepare` once for each candidate, and then takes samples in turns. Leaves out the
/// candidates whose samples fail.
pub(super) fn take_samples<'a>(
    title: &str,
    precision: PrecisionArgs,
    candidates: impl IntoIterator<Item = &'a mut ForwarderUnderTest>,
    prepare: impl Fn(&mut ForwarderUnderTest) -> Result<()>,
    take_sample: impl Fn(&mut ForwarderUnderTest) -> Result<f64>,
) -> Result<Vec<Samples>> {
    let mut candidates = Vec::from_iter(candidates);
    for candidate in &mut candidates {
        let name = candidate.kind.name();
        prepare(candidate).with_context(|| format!("{title}: {name}"))?;
    }
    let times = rounds::measure_until_precise(title, precision, &mut candidates, |candidate| {
        take_sample(candidate).with_context(|| candidate.kind.name())
    });
    let measured = candidates.iter().zip(times);
    let measured = measured.filter(|(_, times)| !times.is_empty());
    let samples = measured.map(|(candidate, times)| Samples {
        kind: candidate.kind,
        size: candidate.size,
        times,
    });
    Ok(samples.collect())
}
