//! The committed record of how many instructions the verifier walks for each program, by
//! series of kernels.

use std::{collections::BTreeMap, path::PathBuf};

use anyhow::{Context, Result};

use crate::{files, host};

/// Instructions by program.
pub(super) type Counts = BTreeMap<String, u32>;
/// The same by series of kernels.
pub(super) type Record = BTreeMap<String, Counts>;

/// By so many hundredths a count may differ from the record.
const TOLERANCE: u32 = 20;

const HEAD: &str = "\
# Instructions that the verifier walks for each program, by series of kernels; its limit
# for one program is 1000000. `cargo xtask test kernel` fails where a count differs by
# more than 20 % from what stands here, or comes near the limit. After a change that is
# meant to cost that much, `cargo xtask verifier` writes this file anew.
";

/// Where it is committed.
fn path() -> PathBuf {
    host::root().join("tests/verifier.txt")
}

/// What is committed.
pub(super) fn read() -> Result<Record> {
    parse(&files::read(&path())?).with_context(|| path().display().to_string())
}

fn parse(text: &str) -> Result<Record> {
    let mut record = Record::new();
    for line in text.lines().filter(|line| !line.starts_with('#')) {
        let words = line.split_once(' ');
        let entry = words.and_then(|(series, rest)| Some((series, count(rest)?)));
        let (series, (program, count)) = entry.with_context(|| {
            format!("`{line}` is not SERIES PROGRAM COUNT; run `cargo xtask verifier`")
        })?;
        let counts = record.entry(series.to_owned()).or_default();
        counts.insert(program, count);
    }
    Ok(record)
}

pub(super) fn write(record: &Record) -> Result<()> {
    files::write(&path(), to_text(record))
}

fn to_text(record: &Record) -> String {
    let mut text = HEAD.to_owned();
    for (series, counts) in record {
        for (program, count) in counts {
            text += &format!("{series:<8}{program:<18}{count:>8}\n");
        }
    }
    text
}

/// Reads `NAME COUNT`, which is also what a guest says of each program.
pub(super) fn count(text: &str) -> Option<(String, u32)> {
    let (program, count) = text.trim().split_once(' ')?;
    Some((program.to_owned(), count.trim().parse().ok()?))
}

/// What is not as on record, a sentence each.
pub(super) fn differences(counts: &Counts, recorded: &Counts) -> Vec<String> {
    let lost = recorded
        .keys()
        .filter(|program| !counts.contains_key(*program));
    let lost = lost.map(|program| format!("{program} is in the record and was not loaded"));
    let differing = counts.iter().filter_map(|(program, &count)| {
        let has = format!("{program} has {count} instructions");
        match recorded.get(program) {
            None => Some(format!("{has} and no record")),
            Some(&old) if count.abs_diff(old) * 100 > old * TOLERANCE => {
                Some(format!("{has}, on record {old}"))
            }
            Some(_) => None,
        }
    });
    lost.chain(differing).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counts(program: &str, count: u32) -> Counts {
        Counts::from([(program.to_owned(), count)])
    }

    #[test]
    fn what_is_written_is_read() {
        let mut record = Record::from([("6.1".to_owned(), counts("naru_xdp", 123_456))]);
        record.insert("6.12".to_owned(), counts("naru_tc_egress", 7));
        assert_eq!(parse(&to_text(&record)).unwrap(), record);
        assert!(parse("6.1 naru_xdp").is_err());
        assert!(parse("6.1 naru_xdp many").is_err());
    }

    #[test]
    fn a_fifth_more_or_less_is_tolerated() {
        for (count, found) in [(80_000, 0), (120_000, 0), (79_999, 1), (120_001, 1)] {
            let differences = differences(&counts("a", count), &counts("a", 100_000));
            assert_eq!(differences.len(), found, "{count}: {differences:?}");
        }
    }

    #[test]
    fn programs_without_a_record_and_records_without_a_program_are_told() {
        assert_eq!(differences(&counts("a", 1), &counts("b", 1)).len(), 2);
        assert!(differences(&counts("a", 1), &counts("a", 1)).is_empty());
    }
}
