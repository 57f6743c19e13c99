//! Reads, writes and compares `tests/verifier.txt`, the committed baseline of how many instructions
//! the verifier processes for each eBPF program on each kernel series.

use std::{collections::BTreeMap, path::PathBuf};

use anyhow::{Context, Result};

use crate::{files, host};

/// The number of instructions that the verifier processed, keyed by program name.
pub(super) type InstructionCounts = BTreeMap<String, u32>;
/// The expected instruction counts, keyed by the name of the kernel series.
pub(super) type VerifierBaseline = BTreeMap<String, InstructionCounts>;

/// The percentage by which an instruction count may differ from the baseline.
const TOLERANCE_PERCENT: u32 = 20;

const FILE_HEADER: &str = "\
# Instructions that the verifier walks for each program, by series of kernels; its limit
# for one program is 1000000. `cargo xtask test kernel` fails where a count differs by
# more than 20 % from what stands here, or comes near the limit. After a change that is
# meant to cost that much, `cargo xtask verifier` writes this file anew.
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
        let entry = words
            .and_then(|(series, rest)| Some((series, parse_program_and_instruction_count(rest)?)));
        let (series, (program, count)) = entry.with_context(|| {
            format!("`{line}` is not SERIES PROGRAM COUNT; run `cargo xtask verifier`")
        })?;
        let counts = baseline.entry(series.to_owned()).or_default();
        counts.insert(program, count);
    }
    Ok(baseline)
}

pub(super) fn write_baseline(baseline: &VerifierBaseline) -> Result<()> {
    files::write(&verifier_baseline_path(), format_baseline(baseline))
}

fn format_baseline(baseline: &VerifierBaseline) -> String {
    let mut text = FILE_HEADER.to_owned();
    for (series, counts) in baseline {
        for (program, count) in counts {
            text += &format!("{series:<8}{program:<18}{count:>8}\n");
        }
    }
    text
}

/// Parses `PROGRAM COUNT`, the format used both in the baseline file and in a guest's output.
pub(super) fn parse_program_and_instruction_count(text: &str) -> Option<(String, u32)> {
    let (program, count) = text.trim().split_once(' ')?;
    Some((program.to_owned(), count.trim().parse().ok()?))
}

/// Returns a message for each program that is missing, new, or outside the tolerance compared with
/// `expected`.
pub(super) fn describe_differences(
    counts: &InstructionCounts,
    expected: &InstructionCounts,
) -> Vec<String> {
    let missing = expected
        .keys()
        .filter(|program| !counts.contains_key(*program));
    let missing = missing.map(|program| format!("{program} is in the baseline but was not loaded"));
    let differing = counts.iter().filter_map(|(program, &count)| {
        let measured = format!("{program} has {count} instructions");
        match expected.get(program) {
            None => Some(format!("{measured} but is not in the baseline")),
            Some(&old) if count.abs_diff(old) * 100 > old * TOLERANCE_PERCENT => {
                Some(format!("{measured}, but {old} in the baseline"))
            }
            Some(_) => None,
        }
    });
    missing.chain(differing).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn single_count(program: &str, count: u32) -> InstructionCounts {
        InstructionCounts::from([(program.to_owned(), count)])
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
        assert!(parse_baseline("6.1 naru_xdp").is_err());
        assert!(parse_baseline("6.1 naru_xdp many").is_err());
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
    fn bpf_programs_without_a_recorded_or_a_measured_verifier_instruction_count_are_reported() {
        assert_eq!(
            describe_differences(&single_count("a", 1), &single_count("b", 1)).len(),
            2
        );
        assert!(describe_differences(&single_count("a", 1), &single_count("a", 1)).is_empty());
    }
}
