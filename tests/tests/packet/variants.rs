//! Runs a test in one [`Variant`], and compares its output frames with those of the same test in the
//! variants that have finished before it.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    mem,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU32, Ordering},
    },
};

use lb_common::Hook;

use crate::common::{program::describe_frame_difference, variant::Variant};

/// The output frames of a test in order, by the number of the node and the input frame.
pub(crate) type OutputFrames = BTreeMap<(u32, Vec<u8>), Vec<Vec<u8>>>;

/// The output frames of each test that has passed, by its name and for each of its variants.
pub(crate) static FINISHED_RUNS: Mutex<BTreeMap<&str, Vec<(Variant, OutputFrames)>>> =
    Mutex::new(BTreeMap::new());

thread_local! {
    static CURRENT_RUN: RefCell<Option<Arc<TestRun>>> = const { RefCell::new(None) };
}

/// One test in one variant.
pub(crate) struct TestRun {
    pub(crate) variant: Variant,
    node_count: AtomicU32,
    outputs: Mutex<OutputFrames>,
}

impl TestRun {
    /// Returns the run of the calling thread.
    pub(crate) fn current() -> Arc<Self> {
        CURRENT_RUN
            .with_borrow(Clone::clone)
            .expect("this thread runs no test")
    }

    /// Makes this the run of the calling thread.
    pub(crate) fn enter(self: Arc<Self>) {
        CURRENT_RUN.set(Some(self));
    }

    /// Returns the number of a new node. It is the same in all variants.
    pub(crate) fn next_node_number(&self) -> u32 {
        self.node_count.fetch_add(1, Ordering::Relaxed)
    }

    /// Records an output frame for the comparison with the other variants.
    pub(crate) fn record_output(&self, node_number: u32, input: &[u8], output: &[u8]) {
        let mut outputs = self.outputs.lock().unwrap();
        let frames = outputs.entry((node_number, input.to_vec())).or_default();
        frames.push(output.to_vec());
    }
}

/// Returns the hook that sees an incoming frame first in the current variant.
pub(crate) fn first_hook() -> Hook {
    TestRun::current().variant.first_hook
}

/// Returns whether the current variant has the fast path.
pub(crate) fn has_fast_path() -> bool {
    TestRun::current().variant.has_fast_path
}

/// Runs the test `name` in `variant`, and asserts that its output frames equal those of the other
/// variants.
pub(crate) fn run_in_variant(name: &'static str, variant: Variant, test: fn()) {
    let run = Arc::new(TestRun {
        variant,
        node_count: AtomicU32::new(0),
        outputs: Mutex::default(),
    });
    run.clone().enter();
    test();
    let outputs = mem::take(&mut *run.outputs.lock().unwrap());
    let mut finished = FINISHED_RUNS.lock().unwrap_or_else(PoisonError::into_inner);
    let other_runs = finished.entry(name).or_default();
    for (other_variant, other_outputs) in &*other_runs {
        assert_same_outputs(*other_variant, other_outputs, &outputs);
    }
    other_runs.push((variant, outputs));
}

/// Compares the outputs for the frames that both runs have sent. A test that repeats a step until a
/// resize has ended sends more frames in one run than in another.
fn assert_same_outputs(other_variant: Variant, expected: &OutputFrames, actual: &OutputFrames) {
    for (key, actual_frames) in actual {
        let expected_frames = expected.get(key).into_iter().flatten();
        for (expected, actual) in expected_frames.zip(actual_frames) {
            assert!(
                actual == expected,
                "the output differs from that of {other_variant} for the input {:02x?}\n{}",
                key.1,
                describe_frame_difference(expected, actual)
            );
        }
    }
}
