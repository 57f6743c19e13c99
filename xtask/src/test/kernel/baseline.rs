//! Reads, writes and compares `tests/verifier.txt`, the committed baseline of how many instructions
//! the verifier processes for each eBPF program on each kernel series, and of how many maps it uses.

use std::{collections::BTreeMap, fmt, path::PathBuf};

use anyhow::{Context, Result};

use crate::{files, host};

/// The number of instructions that the verifier processes for a program, and the number of its maps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ProgramSize {
    instructions: u32,
    maps: u32,
}

/// The sizes of the programs, keyed by program name.
pub(super) type ProgramSizes = BTreeMap<String, ProgramSize>;
/// The expected sizes, keyed by the name of the kernel series.
pub(super) type VerifierBaseline = BTreeMap<String, ProgramSizes>;

/// The percentage by which an instruction count may differ from the baseline.
const TOLERANCE_PERCENT: u32 = 20;

const FILE_HEADER: &str = "\
# Instructions that the verifier walks for each program, and the maps that the program uses,
# by series of kernels. The limits for one program are 1000000 and 64. `cargo xtask test kernel`
# fails where the maps differ from what stands here, and where the instructions differ by more
# than 20 % or come near the limit. After a change that is meant to cost that much,
# `cargo xtask verifier` writes this file anew.
";

/// Returns the path of the committed baseline file.
fn verifier_baseline_path() -> PathBuf {
    host::workspace_root().join("tests/verifier.txt")
}

/// Reads the baseline from `tests/verifier.txt`.
pub(super) fn read_baseline() -> Result<VerifierBaseline> {
    parse_baseline(&files::read(&verifier_baseline_path())?)
        .with_context(|| verifier_baseline_path().display().to_string())
}

fn parse_baseline(text: &str) -> Result<VerifierBaseline> {
    let mut baseline = VerifierBaseline::new();
    for line in text.lines().filter(|line| !line.starts_with('#')) {
        let words = line.split_once(' ');
        let entry = words.and_then(|(series, rest)| Some((series, parse_program_size(rest)?)));
        let (series, (program, size)) = entry.with_context(|| {
            format!("`{line}` is not SERIES PROGRAM INSTRUCTIONS MAPS; run `cargo xtask verifier`")
        })?;
        let sizes = baseline.entry(series.to_owned()).or_default();
        sizes.insert(program, size);
    }
    Ok(baseline)
}

pub(super) fn write_baseline(baseline: &VerifierBaseline) -> Result<()> {
    files::write(&verifier_baseline_path(), format_baseline(baseline))
}

fn format_baseline(baseline: &VerifierBaseline) -> String {
    let mut text = FILE_HEADER.to_owned();
    for (series, sizes) in baseline {
        for (program, ProgramSize { instructions, maps }) in sizes {
            text += &format!("{series:<8}{program:<18}{instructions:>8}{maps:>4}\n");
        }
    }
    text
}

/// Parses `PROGRAM INSTRUCTIONS MAPS`, the format used both in the baseline file and in a guest's output.
pub(super) fn parse_program_size(text: &str) -> Option<(String, ProgramSize)> {
    let [program, instructions, maps] = Vec::from_iter(text.split_whitespace())[..] else {
        return None;
    };
    let size = ProgramSize {
        instructions: instructions.parse().ok()?,
        maps: maps.parse().ok()?,
    };
    Some((program.to_owned(), size))
}

/// Returns a message for each program that is missing, new, or outside the tolerance compared with
/// `expected`.
pub(super) fn describe_differences(sizes: &ProgramSizes, expected: &ProgramSizes) -> Vec<String> {
    let missing = expected
        .keys()
        .filter(|program| !sizes.contains_key(*program));
    let missing = missing.map(|program| format!("{program} is in the baseline but was not loaded"));
    let differing = sizes
        .iter()
        .filter_map(|(program, size)| match expected.get(program) {
            None => Some(format!("{program} has {size} but is not in the baseline")),
            Some(old) if size.is_close_to(*old) => None,
            Some(old) => Some(format!("{program} has {size}, but {old} in the baseline")),
        });
    missing.chain(differing).collect()
}

impl ProgramSize {
    const fn is_close_to(self, old: Self) -> bool {
        let difference = self.instructions.abs_diff(old.instructions);
        self.maps == old.maps && difference * 100 <= old.instructions * TOLERANCE_PERCENT
    }
}

impl fmt::Display for ProgramSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} instructions and {} maps",
            self.instructions, self.maps
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn single_count(program: &str, instructions: u32) -> ProgramSizes {
        ProgramSizes::from([(
            program.to_owned(),
            ProgramSize {
                instructions,
                maps: 60,
            },
        )])
    }

    #[test]
    fn expected_verifier_instruction_counts_round_trip_through_text_and_malformed_lines_are_rejected()
     {
        let mut baseline =
            VerifierBaseline::from([("6.1".to_owned(), single_count("naru_xdp", 123_456))]);
        baseline.insert("6.12".to_owned(), single_count("naru_tc_egress", 7));
        assert_eq!(
            parse_baseline(&format_baseline(&baseline)).unwrap(),
            baseline
        );
        assert!(parse_baseline("6.1 naru_xdp 1").is_err());
        assert!(parse_baseline("6.1 naru_xdp many 60").is_err());
    }

    #[test]
    fn verifier_instruction_count_may_differ_from_the_recorded_one_by_at_most_20_percent() {
        for (count, expected_differences) in [(80_000, 0), (120_000, 0), (79_999, 1), (120_001, 1)]
        {
            let differences =
                describe_differences(&single_count("a", count), &single_count("a", 100_000));
            assert_eq!(
                differences.len(),
                expected_differences,
                "{count}: {differences:?}"
            );
        }
    }

    #[test]
    fn one_more_map_differs_from_the_baseline() {
        let grown = ProgramSizes::from_iter(parse_program_size("a 1 61"));
        assert_eq!(
            describe_differences(&grown, &single_count("a", 1)),
            ["a has 1 instructions and 61 maps, but 1 instructions and 60 maps in the baseline"]
        );
    }

    #[test]
    fn bpf_programs_without_a_recorded_or_a_measured_verifier_instruction_count_are_reported() {
        assert_eq!(
            describe_differences(&single_count("a", 1), &single_count("b", 1)).len(),
            2
        );
        assert!(describe_differences(&single_count("a", 1), &single_count("a", 1)).is_empty());
    }
}
