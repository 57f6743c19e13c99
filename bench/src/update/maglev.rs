//! How long a Maglev table takes to build.

use std::hint::black_box;
use std::time::Instant;

use lb_common::maglev::{Cursor, DEFAULT_SLOTS, EMPTY, populate};

use crate::report::Row;

/// A table of 65,537 slots for so many backends, built so often.
pub(super) fn run(backends: u32, times: usize) -> Row {
    let names: Vec<String> = (0..backends).map(|it| format!("backend-{it:05}")).collect();
    let mut table = vec![EMPTY; DEFAULT_SLOTS as usize];
    let mut build = || {
        let began = Instant::now();
        let cursors = names.iter();
        let cursors = cursors.map(|name| Cursor::new(name.as_bytes(), 1, 1, DEFAULT_SLOTS));
        populate(&mut table, &mut cursors.collect::<Vec<_>>());
        black_box(&table);
        began.elapsed().as_secs_f64() * 1e3
    };
    // The first one also pays for pages that are touched for the first time.
    build();
    let measured: Vec<f64> = (0..times).map(|_| build()).collect();
    let title = "Building a Maglev table of 65,537 slots";
    Row::new(title, format!("{backends} backends")).times("", &measured)
}
