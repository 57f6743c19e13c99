//! From a scene that fails to a small one that still does.

use std::time::{Duration, Instant};

use crate::{
    loaded_program::{Subject, takes},
    run::{self, Difference, Refused},
    scenario::{Service, Step},
};

/// No longer than this; what is found by then is small enough.
const PATIENCE: Duration = Duration::from_secs(60);

/// A failing scene that is being made smaller.
pub(crate) struct Shrinker<'a> {
    subject: &'a mut Subject,
    refused: &'a mut Refused,
    steps: Vec<Step>,
    difference: Difference,
    deadline: Instant,
}

/// The smallest scene found that still fails, and how. None where it does not fail
/// again: then it depended on the clock.
pub(crate) fn shrink(
    subject: &mut Subject,
    refused: &mut Refused,
    steps: Vec<Step>,
) -> Option<(Vec<Step>, Difference)> {
    let difference = run::scene(subject, refused, &steps).err()?;
    let mut shrinker = Shrinker {
        subject,
        refused,
        steps,
        difference,
        deadline: Instant::now() + PATIENCE,
    };
    shrinker.cut();
    shrinker.remove_steps();
    shrinker.simplify_services();
    shrinker.simplify_packets();
    shrinker.remove_steps();
    Some((shrinker.steps, shrinker.difference))
}

impl Shrinker<'_> {
    /// Takes these steps where they fail too.
    fn try_steps(&mut self, steps: Vec<Step>) -> bool {
        if steps == self.steps || Instant::now() > self.deadline {
            return false;
        }
        match run::scene(self.subject, self.refused, &steps) {
            Ok(()) => false,
            Err(difference) => {
                self.steps = steps;
                self.difference = difference;
                self.cut();
                true
            }
        }
    }

    /// Leaves out what comes after the difference.
    fn cut(&mut self) {
        self.steps.truncate(self.difference.step + 1);
    }

    /// Leaves out ever smaller runs of steps (delta debugging).
    fn remove_steps(&mut self) {
        let mut size = self.steps.len().div_ceil(2);
        loop {
            let mut at = 0;
            while at < self.steps.len() {
                let mut fewer = self.steps.clone();
                fewer.drain(at..(at + size).min(self.steps.len()));
                if !self.try_steps(fewer) {
                    at += size;
                }
            }
            if size == 1 {
                return;
            }
            size = size.div_ceil(2);
        }
    }

    /// Leaves out services, frontends and backends.
    fn simplify_services(&mut self) {
        for at in 0..self.steps.len() {
            while let Some(Step::Services(services)) = self.steps.get(at) {
                let mut fewer = smaller(services).into_iter();
                let fails = fewer.any(|services| {
                    let mut steps = self.steps.clone();
                    steps[at] = Step::Services(services);
                    self.try_steps(steps)
                });
                if !fails {
                    break;
                }
            }
        }
    }

    /// Takes tags off, cuts ends, and writes zeros where that changes nothing.
    fn simplify_packets(&mut self) {
        for at in (0..self.steps.len()).rev() {
            while self.change(at, |frame| {
                if matches!(frame[12..14], [0x81, 0] | [0x88, 0xa8]) && frame.len() > 18 {
                    frame.drain(12..16);
                }
            }) {}
            for cut in [512, 256, 128, 64, 32, 16, 8, 4, 2, 1] {
                while self.change(at, |frame| {
                    if frame.len() > 14 + cut {
                        frame.truncate(frame.len() - cut);
                    }
                }) {}
            }
            let Some(Step::Packet { frame, .. }) = self.steps.get(at) else {
                continue;
            };
            let len = frame.len();
            for block in [64, 16, 4] {
                for start in (34..len).step_by(block) {
                    self.change(at, |frame| {
                        let end = (start + block).min(frame.len());
                        if let Some(bytes) = frame.get_mut(start..end) {
                            bytes.fill(0);
                        }
                    });
                }
            }
        }
    }

    fn change(&mut self, at: usize, change: impl Fn(&mut Vec<u8>)) -> bool {
        let mut steps = self.steps.clone();
        match steps.get_mut(at) {
            Some(Step::Packet { hook, frame, .. }) => {
                change(frame);
                takes(*hook, frame) && self.try_steps(steps)
            }
            _ => false,
        }
    }
}

/// These services without one of them, of their frontends or of their backends.
fn smaller(services: &[Service]) -> Vec<Vec<Service>> {
    let mut all = Vec::new();
    let mut without = |remove: &dyn Fn(&mut Vec<Service>)| {
        let mut services = services.to_vec();
        remove(&mut services);
        all.push(services);
    };
    for (n, service) in services.iter().enumerate() {
        without(&|all| drop(all.remove(n)));
        // Without any it is no service.
        let frontends = service.frontends.len();
        for at in (0..frontends).filter(|_| frontends > 1) {
            without(&|all| {
                all[n].frontends.remove(at);
            });
        }
        for at in 0..service.backends.len() {
            without(&|all| {
                all[n].backends.remove(at);
            });
        }
    }
    all
}
