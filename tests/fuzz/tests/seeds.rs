//! The fuzz targets as ordinary tests: on their seeds, and on random changes of them that are the
//! same in every run. `cargo xtask fuzz` searches further.
#![allow(clippy::unwrap_used, reason = "a test")]

use std::{
    fs,
    panic::{self, AssertUnwindSafe},
    path::{Path, PathBuf},
};

use fastrand::Rng;

/// Runs a target on each seed, and on `changes` random inputs made of the seeds.
fn check(target: fn(&[u8]), seeds: &str, changes: usize) {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join(seeds);
    let seeds = read(&dir);
    assert!(seeds.len() > 3, "there are {} seeds", seeds.len());
    seeds.iter().for_each(|seed| run(target, seed));
    let mut rng = Rng::with_seed(0x6e61_7275);
    for _ in 0..changes {
        run(target, &changed(&mut rng, &seeds));
    }
}

/// The files in a directory and those below it, in the order of their names.
fn read(dir: &Path) -> Vec<Vec<u8>> {
    let entries = fs::read_dir(dir).unwrap();
    let mut paths: Vec<_> = entries.map(|entry| entry.unwrap().path()).collect();
    paths.sort();
    let files = |path: &PathBuf| match path.is_dir() {
        true => read(path),
        false => vec![fs::read(path).unwrap()],
    };
    paths.iter().flat_map(files).collect()
}

/// A failure shows the input.
fn run(target: fn(&[u8]), input: &[u8]) {
    let outcome = panic::catch_unwind(AssertUnwindSafe(|| target(input)));
    if let Err(cause) = outcome {
        eprintln!("the input was \"{}\"", input.escape_ascii());
        panic::resume_unwind(cause);
    }
}

/// A seed with a few bytes changed, cut out, repeated, or taken from another seed.
fn changed(rng: &mut Rng, seeds: &[Vec<u8>]) -> Vec<u8> {
    let mut input = rng.choice(seeds).unwrap().clone();
    for _ in 0..rng.usize(1..6) {
        let from = rng.usize(..=input.len());
        let to = (from + rng.usize(..16)).min(input.len());
        match rng.u8(..5) {
            0 => input[from..to].iter_mut().for_each(|it| *it = rng.u8(..)),
            1 => drop(input.drain(from..to)),
            2 => input.extend_from_within(from..to),
            3 => input.truncate(to),
            _ => {
                let other = rng.choice(seeds).unwrap();
                let start = rng.usize(..=other.len());
                let end = (start + 32).min(other.len());
                input.splice(from..to, other[start..end].iter().copied());
            }
        }
    }
    input
}

#[test]
fn any_packet_keeps_what_must_hold_of_the_kernel_part() {
    check(naru_fuzz::packet, "seeds/packet", 200_000);
}

#[test]
fn any_text_is_a_manifest_or_refused() {
    check(naru_fuzz::manifests, "../../lb-userspace/tests/golden", 300);
}

#[test]
fn any_bytes_at_the_control_socket_are_answered_or_refused() {
    check(naru_fuzz::control, "seeds/control", 20_000);
}
