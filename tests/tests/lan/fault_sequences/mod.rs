//! Seeded sequences of overlapping faults, injected into real agents under traffic.
//!
//! After each sequence:
//! - every VIP has exactly one ARP responder within [`trial::OWNER_TIMEOUT`], and keeps to one;
//! - every VIP accepts new connections;
//! - every established connection still carries data both ways, unless it lost something that no
//!   load balancer can replace ([`trial`] lists those cases).
//!
//! A seed determines the cluster and the faults with their times. It does not determine thread
//! scheduling or which packets a partial loss hits, so a replay may need several attempts.
//! `NARU_FAULT_SEEDS` replaces the default seeds with a list such as `17`, `17,17,17` or `0-59`.

mod report;
mod sequence;
mod testbed;
mod traffic;
mod trial;

use std::{collections::BTreeMap, thread};

use self::{
    sequence::{Layout, Sequence},
    testbed::Testbed,
};

const SEEDS_VARIABLE: &str = "NARU_FAULT_SEEDS";
const DEFAULT_SEEDS: &str = "13,21,33";
/// A cluster runs no further sequences after this many have failed, because each failure can take
/// half a minute.
const MAX_FAILURES_PER_CLUSTER: usize = 5;

#[test]
fn connections_survive_a_few_fault_sequences_and_each_vip_ends_with_one_owner() {
    let seeds = std::env::var(SEEDS_VARIABLE).unwrap_or_else(|_| DEFAULT_SEEDS.to_owned());
    assert_sequences_do_no_harm(parse_seeds(&seeds));
}

#[test]
#[ignore = "takes long: cargo xtask test --all"]
fn connections_survive_200_fault_sequences_and_each_vip_ends_with_one_owner() {
    assert_sequences_do_no_harm(0..200);
}

/// Parses a comma-separated list of seeds and inclusive ranges.
fn parse_seeds(list: &str) -> impl Iterator<Item = u64> {
    let parse = |text: &str| -> u64 {
        let seed = text.trim().parse();
        seed.unwrap_or_else(|_| panic!("{SEEDS_VARIABLE}: `{text}` is not a number"))
    };
    list.split(',').flat_map(move |item| {
        let (first, last) = item.split_once('-').unwrap_or((item, item));
        parse(first)..=parse(last)
    })
}

/// Runs the sequences of all seeds. Sequences with the same layout share a cluster, and the clusters
/// run in parallel, because they mostly wait.
fn assert_sequences_do_no_harm(seeds: impl Iterator<Item = u64>) {
    let mut by_layout: BTreeMap<Layout, Vec<Sequence>> = BTreeMap::new();
    for sequence in seeds.map(Sequence::draw) {
        by_layout.entry(sequence.layout).or_default().push(sequence);
    }
    assert!(!by_layout.is_empty(), "{SEEDS_VARIABLE} selects no seed");
    let failed_seeds: Vec<String> = thread::scope(|scope| {
        let clusters = by_layout.values();
        let threads: Vec<_> = clusters
            .map(|sequences| scope.spawn(|| run_in_one_cluster(sequences)))
            .collect();
        let seeds = threads
            .into_iter()
            .flat_map(|thread| thread.join().unwrap());
        seeds.map(|seed| seed.to_string()).collect()
    });
    assert!(
        failed_seeds.is_empty(),
        "replay the failed sequences with {SEEDS_VARIABLE}={} cargo xtask test lan -- fault_sequences",
        failed_seeds.join(",")
    );
}

/// Runs sequences one after the other, prints their reports, and returns the seeds that failed.
fn run_in_one_cluster(sequences: &[Sequence]) -> Vec<u64> {
    let mut failed_seeds = Vec::new();
    let mut reusable_testbed = None;
    for (index, sequence) in sequences.iter().enumerate() {
        if failed_seeds.len() == MAX_FAILURES_PER_CLUSTER {
            println!(
                "{}: {} sequences were not run",
                sequence.layout,
                sequences.len() - index
            );
            break;
        }
        let mut testbed = reusable_testbed
            .take()
            .unwrap_or_else(|| Testbed::start(sequence.layout));
        let outcome = trial::run_sequence(&mut testbed, sequence);
        if outcome.has_passed() {
            println!("{}", report::summarize(sequence, &outcome));
        } else {
            println!("{}", report::describe_failure(sequence, &outcome));
            failed_seeds.push(sequence.seed);
        }
        // A cluster that has not recovered would fail the following sequences too.
        reusable_testbed = outcome.cluster_problems.is_empty().then_some(testbed);
    }
    failed_seeds
}
