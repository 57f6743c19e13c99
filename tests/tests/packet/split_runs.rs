//! Carries the output frames and the verdicts of one run over to a later one, so that the comparison of the
//! variants and the coverage check also hold if two processes share the variants.
//!
//! The file is a series of fields that each begin with their length. The first has the names of the verdicts.
//! Each output frame then has five: the test, the variant, the number of the node, the input and the output.

use std::{env, fs, iter, sync::PoisonError};

use lb_common::Verdict;

use crate::{
    COVERED_VERDICTS,
    common::variant::Variant,
    variants::{FINISHED_RUNS, OutputFrames},
};

/// The variable with the path to which this run saves its results.
const SAVE_VARIABLE: &str = "NARU_SAVE_PACKET_RESULTS";
/// The variable with the path of the results of the tests that this run skips.
const LOAD_VARIABLE: &str = "NARU_LOAD_PACKET_RESULTS";

/// Saves the results of this run, if the environment asks for that.
pub(crate) fn save_results() {
    let Some(path) = env::var_os(SAVE_VARIABLE) else {
        return;
    };
    let mut bytes = Vec::new();
    let mut append = |field: &[u8]| {
        bytes.extend_from_slice(&u32::try_from(field.len()).unwrap().to_le_bytes());
        bytes.extend_from_slice(field);
    };
    let verdicts = COVERED_VERDICTS
        .lock()
        .unwrap_or_else(PoisonError::into_inner);
    let names = Vec::from_iter(verdicts.iter().map(|verdict| verdict.name()));
    append(names.join(" ").as_bytes());
    let finished = FINISHED_RUNS.lock().unwrap_or_else(PoisonError::into_inner);
    for (test, runs) in &*finished {
        for (variant, outputs) in runs {
            let variant = variant.to_string();
            for ((node_number, input), frames) in outputs {
                for output in frames {
                    append(test.as_bytes());
                    append(variant.as_bytes());
                    append(&node_number.to_le_bytes());
                    append(input);
                    append(output);
                }
            }
        }
    }
    fs::write(path, bytes).expect("cannot save the results");
}

/// Adopts the results of an earlier run, if the environment names one. Returns whether it does.
pub(crate) fn load_results() -> bool {
    let Some(path) = env::var_os(LOAD_VARIABLE) else {
        return false;
    };
    // The names of the tests point into these bytes until the process ends.
    let mut rest: &[u8] = fs::read(path).expect("cannot read the results").leak();
    let fields = Vec::from_iter(iter::from_fn(|| {
        let (len, tail) = rest.split_first_chunk()?;
        let (field, tail) = tail.split_at(u32::from_le_bytes(*len) as usize);
        rest = tail;
        Some(field)
    }));
    let (verdicts, frames) = fields.split_first().expect("no results are saved");
    let names = Vec::from_iter(str::from_utf8(verdicts).unwrap().split(' '));
    let mut covered = COVERED_VERDICTS.lock().unwrap();
    covered.extend((Verdict::ALL.iter()).filter(|verdict| names.contains(&verdict.name())));

    let mut finished = FINISHED_RUNS.lock().unwrap();
    for &[test, variant, node_number, input, output] in frames.as_chunks().0 {
        let is_named = |candidate: &Variant| candidate.to_string().as_bytes() == variant;
        let variant = Variant::ALL.into_iter().find(is_named).unwrap();
        let runs = finished.entry(str::from_utf8(test).unwrap()).or_default();
        if runs.last().is_none_or(|(last, _)| *last != variant) {
            runs.push((variant, OutputFrames::new()));
        }
        let node_number = u32::from_le_bytes(node_number.try_into().unwrap());
        let (_, outputs) = runs.last_mut().unwrap();
        let frames = outputs.entry((node_number, input.to_vec())).or_default();
        frames.push(output.to_vec());
    }
    true
}
