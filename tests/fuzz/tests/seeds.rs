//! Runs the fuzz targets as ordinary tests, on the seed corpus and on deterministic random
//! mutations of it. `cargo xtask fuzz` does a longer search.
#![allow(clippy::unwrap_used, reason = "a test")]

use std::{
    fs,
    panic::{self, AssertUnwindSafe},
    path::{Path, PathBuf},
};

use fastrand::Rng;
use lb_gossip::wire::Envelope;
use naru::agent::replication_protocol;

/// Runs a fuzz target on every seed in `seed_dir`, and then on `mutations` mutated seeds.
fn fuzz_with_seeds(target: fn(&[u8]), seed_dir: &str, mutations: usize) {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join(seed_dir);
    let seeds = read_seeds(&dir);
    assert!(seeds.len() > 3, "there are {} seeds", seeds.len());
    seeds.iter().for_each(|seed| run_target(target, seed));
    let mut rng = Rng::with_seed(0x6e61_7275);
    for _ in 0..mutations {
        run_target(target, &mutate_random_seed(&mut rng, &seeds));
    }
}

/// Reads all files under `dir` recursively, sorted by path.
fn read_seeds(dir: &Path) -> Vec<Vec<u8>> {
    let entries = fs::read_dir(dir).unwrap();
    let mut paths: Vec<_> = entries.map(|entry| entry.unwrap().path()).collect();
    paths.sort();
    let read_path = |path: &PathBuf| match path.is_dir() {
        true => read_seeds(path),
        false => vec![fs::read(path).unwrap()],
    };
    paths.iter().flat_map(read_path).collect()
}

/// Runs a fuzz target on one input, and prints the input if the target panics.
fn run_target(target: fn(&[u8]), input: &[u8]) {
    let outcome = panic::catch_unwind(AssertUnwindSafe(|| target(input)));
    if let Err(cause) = outcome {
        eprintln!("the input was \"{}\"", input.escape_ascii());
        panic::resume_unwind(cause);
    }
}

/// Returns a random seed in which a few byte ranges are randomised, deleted, repeated, truncated or
/// spliced in from another seed.
fn mutate_random_seed(rng: &mut Rng, seeds: &[Vec<u8>]) -> Vec<u8> {
    let mut input = rng.choice(seeds).unwrap().clone();
    for _ in 0..rng.usize(1..6) {
        let from = rng.usize(..=input.len());
        let to = (from + rng.usize(..16)).min(input.len());
        match rng.u8(..5) {
            0 => input[from..to]
                .iter_mut()
                .for_each(|byte| *byte = rng.u8(..)),
            1 => drop(input.drain(from..to)),
            2 => input.extend_from_within(from..to),
            3 => input.truncate(to),
            _ => {
                let other_seed = rng.choice(seeds).unwrap();
                let start = rng.usize(..=other_seed.len());
                let end = (start + 32).min(other_seed.len());
                input.splice(from..to, other_seed[start..end].iter().copied());
            }
        }
    }
    input
}

#[test]
fn mutated_packets_are_parsed_rewritten_and_answered_correctly() {
    fuzz_with_seeds(naru_fuzz::check_packet, "seeds/packet", 200_000);
}

#[test]
fn mutated_manifests_compile_or_are_rejected_without_panic() {
    fuzz_with_seeds(
        naru_fuzz::check_manifest,
        "../../lb-userspace/tests/golden",
        300,
    );
}

#[test]
fn mutated_control_socket_requests_are_answered_or_rejected_without_panic() {
    fuzz_with_seeds(naru_fuzz::check_control_protocol, "seeds/control", 20_000);
}

#[test]
fn mutated_bgp_streams_are_parsed_or_answered_with_a_notification() {
    fuzz_with_seeds(naru_fuzz::check_bgp_stream, "seeds/bgp", 50_000);
}

#[test]
fn mutated_bfd_packets_are_accepted_exactly_if_rfc_5880_allows() {
    fuzz_with_seeds(naru_fuzz::check_bfd_packet, "seeds/bfd", 50_000);
}

#[test]
fn mutated_dhcp_replies_are_parsed_regardless_of_unknown_options() {
    fuzz_with_seeds(naru_fuzz::check_dhcp_reply, "seeds/dhcp", 20_000);
}

#[test]
fn mutated_gossip_is_rejected_or_survives_a_round_trip() {
    fuzz_with_seeds(naru_fuzz::check_gossip_input, "seeds/gossip", 30_000);
}

#[test]
fn mutated_configuration_files_compile_or_are_rejected_without_panic() {
    fuzz_with_seeds(naru_fuzz::check_config, "seeds/config", 2_000);
}

#[test]
fn mutated_flags_compile_or_are_rejected_without_panic() {
    fuzz_with_seeds(naru_fuzz::check_flags, "seeds/flags", 3_000);
}

#[test]
fn mutated_resolver_settings_stay_within_the_limits() {
    fuzz_with_seeds(naru_fuzz::check_resolver_config, "seeds/resolver", 10_000);
}

#[test]
fn mutated_arp_and_ndp_frames_name_only_possible_senders() {
    fuzz_with_seeds(naru_fuzz::check_neighbour_frame, "seeds/neighbours", 20_000);
}

#[test]
fn mutated_filter_rules_are_read_without_panic() {
    fuzz_with_seeds(naru_fuzz::check_filter_rules, "seeds/rules", 10_000);
}

#[test]
fn mutated_answers_of_the_kernel_are_read_without_panic() {
    fuzz_with_seeds(naru_fuzz::check_kernel_answer, "seeds/kernel", 10_000);
}

#[test]
fn every_gossip_seed_is_valid_input() {
    let seeds = read_seeds(&Path::new(env!("CARGO_MANIFEST_DIR")).join("seeds/gossip"));
    for seed in seeds {
        let message =
            Envelope::split_datagram(&seed).and_then(|envelope| envelope.decode_message());
        let is_valid = matches!(message, Ok(Some(_)))
            || replication_protocol::decode_datagram(&seed).is_some()
            || seed.starts_with(b"ready\n");
        assert!(is_valid, "{}", seed.escape_ascii());
    }
}
