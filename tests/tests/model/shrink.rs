//! Minimises a failing scenario to a small one that still fails.

use std::time::{Duration, Instant};

use crate::{
    common::variant::test_run_accepts,
    loaded_program::LoadedProgram,
    run::{self, Difference},
    scenario::{Service, Step},
};

/// The time limit for minimising a scenario. The smallest failing scenario found by then is
/// reported.
const SHRINK_TIMEOUT: Duration = Duration::from_secs(60);

/// The state of a minimisation: the smallest failing scenario so far and its mismatch.
pub(crate) struct Shrinker<'a> {
    program: &'a mut LoadedProgram,
    steps: Vec<Step>,
    difference: Difference,
    deadline: Instant,
}

/// Minimises a failing scenario and returns it with its mismatch. Returns `None` if the scenario
/// does not fail again, which means that the failure depended on an earlier scenario.
pub(crate) fn shrink_scenario(
    program: &mut LoadedProgram,
    steps: Vec<Step>,
) -> Option<(Vec<Step>, Difference)> {
    let difference = run::run_scenario(program, &steps).err()?;
    let mut shrinker = Shrinker {
        program,
        steps,
        difference,
        deadline: Instant::now() + SHRINK_TIMEOUT,
    };
    shrinker.truncate_after_mismatch();
    shrinker.remove_steps();
    shrinker.simplify_services();
    shrinker.simplify_packets();
    shrinker.remove_steps();
    Some((shrinker.steps, shrinker.difference))
}

impl Shrinker<'_> {
    /// Runs `steps` and adopts them as the current scenario if they also fail. Returns whether they
    /// were adopted.
    fn adopt_if_failing(&mut self, steps: Vec<Step>) -> bool {
        if steps == self.steps || Instant::now() > self.deadline {
            return false;
        }
        match run::run_scenario(self.program, &steps) {
            Ok(()) => false,
            Err(difference) => {
                self.steps = steps;
                self.difference = difference;
                self.truncate_after_mismatch();
                true
            }
        }
    }

    /// Removes the steps that follow the mismatch.
    fn truncate_after_mismatch(&mut self) {
        self.steps.truncate(self.difference.step_index + 1);
    }

    /// Tries removing consecutive steps, in chunks of decreasing size (delta debugging).
    fn remove_steps(&mut self) {
        let mut size = self.steps.len().div_ceil(2);
        loop {
            let mut index = 0;
            while index < self.steps.len() {
                let mut candidate = self.steps.clone();
                candidate.drain(index..(index + size).min(self.steps.len()));
                if !self.adopt_if_failing(candidate) {
                    index += size;
                }
            }
            if size == 1 {
                return;
            }
            size = size.div_ceil(2);
        }
    }

    /// Removes the services, frontends and backends that the failure does not need.
    fn simplify_services(&mut self) {
        for index in 0..self.steps.len() {
            while let Some(Step::SetServices(services)) = self.steps.get(index) {
                let mut candidates = smaller_variants(services).into_iter();
                let fails = candidates.any(|services| {
                    let mut steps = self.steps.clone();
                    steps[index] = Step::SetServices(services);
                    self.adopt_if_failing(steps)
                });
                if !fails {
                    break;
                }
            }
        }
    }

    /// Strips VLAN tags, truncates frames and zeroes bytes, as long as the scenario still fails.
    fn simplify_packets(&mut self) {
        for index in (0..self.steps.len()).rev() {
            while self.try_edit_frame(index, |frame| {
                if matches!(frame[12..14], [0x81, 0] | [0x88, 0xa8]) && frame.len() > 18 {
                    frame.drain(12..16);
                }
            }) {}
            for cut_len in [512, 256, 128, 64, 32, 16, 8, 4, 2, 1] {
                while self.try_edit_frame(index, |frame| {
                    if frame.len() > 14 + cut_len {
                        frame.truncate(frame.len() - cut_len);
                    }
                }) {}
            }
            let Some(Step::Packet { frame, .. }) = self.steps.get(index) else {
                continue;
            };
            let len = frame.len();
            for block in [64, 16, 4] {
                for start in (34..len).step_by(block) {
                    self.try_edit_frame(index, |frame| {
                        let end = (start + block).min(frame.len());
                        if let Some(bytes) = frame.get_mut(start..end) {
                            bytes.fill(0);
                        }
                    });
                }
            }
        }
    }

    fn try_edit_frame(&mut self, index: usize, edit: impl Fn(&mut Vec<u8>)) -> bool {
        let mut steps = self.steps.clone();
        match steps.get_mut(index) {
            Some(Step::Packet { entry, frame }) => {
                edit(frame);
                test_run_accepts(entry.hook(), frame) && self.adopt_if_failing(steps)
            }
            _ => false,
        }
    }
}

/// Returns every variant of `services` that omits exactly one service, frontend or backend.
fn smaller_variants(services: &[Service]) -> Vec<Vec<Service>> {
    let mut variants = Vec::new();
    let mut add_variant = |remove: &dyn Fn(&mut Vec<Service>)| {
        let mut services = services.to_vec();
        remove(&mut services);
        variants.push(services);
    };
    for (n, service) in services.iter().enumerate() {
        add_variant(&|variant| drop(variant.remove(n)));
        // A service needs at least one frontend.
        let frontends = service.frontends.len();
        for index in (0..frontends).filter(|_| frontends > 1) {
            add_variant(&|variant| {
                variant[n].frontends.remove(index);
            });
        }
        for index in 0..service.backends.len() {
            add_variant(&|variant| {
                variant[n].backends.remove(index);
            });
        }
    }
    variants
}
