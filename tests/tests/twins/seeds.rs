//! The seeds that run by default, and the check that those few cover every kind of step.

use std::{collections::BTreeSet, ops::Range};

use fastrand::Rng;
use libtest_mimic::Failed;

use crate::{
    firewall::TOOLS,
    sequence::{EndPoint, Sequence, State, Step, list_random_steps},
};

pub(crate) const ALL_SEEDS: Range<u64> = 0..200;
pub(crate) const SAMPLE_SEEDS: [u64; 4] = [1, 32, 76, 148];

/// Fails if the sample lacks a kind of step, a firewall tool or an end point, and then suggests another.
pub(crate) fn check_sample() -> Result<(), Failed> {
    let steps = list_random_steps(&mut Rng::with_seed(0));
    let mut all_kinds = BTreeSet::from_iter(steps.iter().map(name_kind));
    all_kinds.extend(TOOLS.map(|tool| format!("{tool:?}")));
    all_kinds.extend(
        [EndPoint::NetfilterLinks, EndPoint::Table].map(|end_point| format!("{end_point:?}")),
    );
    let covered = SAMPLE_SEEDS.into_iter().flat_map(list_kinds).collect();
    let missing = &all_kinds - &covered;
    if missing.is_empty() {
        return Ok(());
    }
    let samples = list_samples(&all_kinds);
    Err(format!("SAMPLE_SEEDS lacks {missing:?}. These lack nothing: {samples:?}").into())
}

/// Returns the samples that cover `all_kinds`, of those that a greedy choice finds from each first seed.
fn list_samples(all_kinds: &BTreeSet<String>) -> BTreeSet<BTreeSet<u64>> {
    let kinds_by_seed = Vec::from_iter(ALL_SEEDS.map(|seed| (seed, list_kinds(seed))));
    let complete_sample = |(first_seed, first_kinds): &(u64, BTreeSet<String>)| {
        let (mut sample, mut missing) = (BTreeSet::from([*first_seed]), all_kinds - first_kinds);
        for _ in 1..SAMPLE_SEEDS.len() {
            let (seed, kinds) = kinds_by_seed
                .iter()
                .max_by_key(|(_, kinds)| kinds.intersection(&missing).count())?;
            sample.insert(*seed);
            missing = &missing - kinds;
        }
        missing.is_empty().then_some(sample)
    };
    kinds_by_seed.iter().filter_map(complete_sample).collect()
}

/// Returns the end point of a seed, its firewall tools, and the kinds of the steps that meet Naru behind a firewall.
fn list_kinds(seed: u64) -> BTreeSet<String> {
    let (sequence, mut state) = (Sequence::generate(seed), State::default());
    let mut kinds = BTreeSet::from([format!("{:?}", sequence.end_point)]);
    for step in &sequence.steps {
        if let Some(rule_set) = state.firewall.as_ref().filter(|_| state.is_started()) {
            kinds.extend([format!("{:?}", rule_set.tool), name_kind(step)]);
        }
        state.apply(step);
    }
    kinds
}

fn name_kind(step: &Step) -> String {
    match step {
        Step::Outage(_, cause) => format!("{cause:?}"),
        Step::RoutingRule(_) | Step::Vpn(_) => format!("{step:?}"),
        _ => format!("{step:?}").split('(').take(1).collect(),
    }
}
