//! A sample of the operator's sequences with real agents. `NARU_OPERATOR_SEEDS=3,17` runs other seeds.

use naru_tests::operator::{Sequence, agents};

use crate::support::scene::naru_binary;

fn run_seeds(seeds: impl IntoIterator<Item = u64>) {
    for seed in seeds {
        if let Err(violation) = agents::run_sequence(&Sequence::generate(seed), &naru_binary()) {
            panic!("seed {seed}: {violation}");
        }
    }
}

#[test]
fn a_sequence_of_an_operator_loses_no_client() {
    let seeds = std::env::var("NARU_OPERATOR_SEEDS").unwrap_or_else(|_| "1".to_owned());
    run_seeds(seeds.split(',').map(|seed| seed.parse().unwrap()));
}

#[test]
#[ignore = "takes long: cargo xtask test --all"]
fn ten_more_sequences_of_an_operator_lose_no_client() {
    run_seeds(2..12);
}
