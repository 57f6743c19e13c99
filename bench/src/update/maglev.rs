//! Measures the time to build a Maglev lookup table.

use std::hint::black_box;
use std::time::Instant;

use lb_common::maglev::{DEFAULT_SLOTS, EMPTY, MaglevPermutation, populate_maglev_table};

use crate::report::Row;

/// Builds a Maglev table of 65,537 slots for `backends` backends `repetitions` times. Returns a row
/// with the percentiles of the build time.
pub(super) fn measure_maglev_table_build(backends: u32, repetitions: usize) -> Row {
    let names: Vec<String> = (0..backends)
        .map(|index| format!("backend-{index:05}"))
        .collect();
    let mut table = vec![EMPTY; DEFAULT_SLOTS as usize];
    let mut build = || {
        let start = Instant::now();
        let cursors = names.iter();
        let cursors =
            cursors.map(|name| MaglevPermutation::new(name.as_bytes(), 1, 1, DEFAULT_SLOTS));
        populate_maglev_table(&mut table, &mut cursors.collect::<Vec<_>>());
        black_box(&table);
        start.elapsed().as_secs_f64() * 1e3
    };
    // Discard the first build, which also pays for page faults.
    build();
    let measured: Vec<f64> = (0..repetitions).map(|_| build()).collect();
    let title = "Building a Maglev table of 65,537 slots";
    Row::new(title, format!("{backends} backends")).with_time_percentiles_ms("", &measured)
}
