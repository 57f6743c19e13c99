//! Selects the scenarios to run: each value alone, every pair of values, a sample of those, or one for a seed.

use std::collections::BTreeSet;

use fastrand::Rng;
use naru_lab::scenario::{Choice, DIMENSIONS, Dimension, Scenario, Value, Values};

use crate::{known_failures::KNOWN_FAILURES, promises::UNSUPPORTED};

/// The number of scenarios in the sample, unless more are needed to have every value.
const SAMPLE_SIZE: usize = 24;
/// The number of candidates among which each scenario of [`cover_all_pairs`] is the best.
const CANDIDATES: usize = 4;

type Pair = (Value, Value);

/// A pair of values that some scenario must have. Its masks are those of [`list_obstacles`].
#[derive(Clone, Copy)]
struct Goal {
    pair: Pair,
    /// The obstacles that could hide a fault of the pair, and that a scenario with it can avoid.
    avoided: u64,
}

/// Returns, for each value, the scenario that has only the values which it cannot do without.
pub fn isolate_each_value() -> Vec<Scenario> {
    let scenarios = Value::all().map(|value| Values::of(&[value]).complete().unwrap());
    BTreeSet::from_iter(scenarios).into_iter().collect()
}

/// Returns scenarios that together have every pair of values that can be combined.
///
/// A known failure or an unsupported combination could hide another fault. So a scenario with one
/// counts only for the pairs that cannot avoid it, or that it does not affect.
pub fn cover_all_pairs() -> Vec<Scenario> {
    let all = list_pairs(Value::all().collect()).into_iter();
    let mut open: Vec<Goal> = all.filter_map(Goal::new).collect();
    let (mut rng, mut scenarios) = (Rng::with_seed(0), Vec::new());
    while !open.is_empty() {
        let candidates = (0..CANDIDATES).map(|_| grow_scenario(&mut rng, &open));
        let best = candidates.min_by_key(|candidate| Goal::select_unmet(&open, *candidate).len());
        let best = best.unwrap().with_seed(scenarios.len() as u64);
        open = Goal::select_unmet(&open, best);
        scenarios.push(best);
    }
    scenarios
}

/// Returns the part of [`cover_all_pairs`] that has every value, and as many pairs as it can.
pub fn select_sample() -> Vec<Scenario> {
    let mut candidates = cover_all_pairs();
    let (mut sample, mut values, mut pairs) = (Vec::new(), BTreeSet::new(), BTreeSet::new());
    while sample.len() < SAMPLE_SIZE || values.len() < Value::all().count() {
        let gain = |scenario: &Scenario| {
            let new_values = scenario
                .values()
                .iter()
                .filter(|value| !values.contains(value));
            let new_pairs = list_pairs(scenario.values()).into_iter();
            let is_clear = list_obstacles(scenario.values()) & list_hiding_obstacles(&[]) == 0;
            let new_values = new_values.count();
            (
                new_values > 0,
                is_clear,
                new_values,
                new_pairs.filter(|pair| !pairs.contains(pair)).count(),
            )
        };
        let best = (0..candidates.len()).max_by_key(|index| gain(&candidates[*index]));
        let best = candidates.swap_remove(best.unwrap());
        values.extend(best.values().iter());
        pairs.extend(list_pairs(best.values()));
        sample.push(best);
    }
    sample
}

/// Draws a scenario that has `values`. It adds no unsupported combination, and may have known
/// failures.
pub fn draw_scenario(mut values: Values, seed: u64) -> Scenario {
    let mut rng = Rng::with_seed(seed);
    let mut dimensions = DIMENSIONS;
    rng.shuffle(&mut dimensions);
    let list_unsupported = |values: Values| list_obstacles(values) >> KNOWN_FAILURES.len();
    let given = list_unsupported(values);
    let is_unsupported = |values: Values| list_unsupported(values) != given;
    for dimension in dimensions {
        let mut options: Vec<Value> = dimension.values().collect();
        rng.shuffle(&mut options);
        let count = match dimension.choice {
            Choice::One => 1,
            Choice::AtLeastOne => rng.usize(1..=max_values(dimension)),
            Choice::Any => rng.usize(0..=max_values(dimension)),
        };
        for _ in 0..count {
            let fits = |option: &&Value| {
                !values.has(**option)
                    && values
                        .with(**option)
                        .complete_avoiding(&is_unsupported)
                        .is_some()
            };
            values = options
                .iter()
                .find(fits)
                .map_or(values, |option| values.with(*option));
        }
    }
    values
        .complete_avoiding(&is_unsupported)
        .unwrap()
        .with_seed(seed)
}

/// Starts from one of the `open` goals, and adds the value that gives most of the others while there
/// is room.
fn grow_scenario(rng: &mut Rng, open: &[Goal]) -> Scenario {
    let mut partners = vec![Values::default(); Value::all().count()];
    for Goal { pair: (a, b), .. } in open {
        partners[*a as usize] = partners[*a as usize].with(*b);
        partners[*b as usize] = partners[*b as usize].with(*a);
    }
    let Goal { pair, avoided } = open[rng.usize(..open.len())];
    let complete = |values: Values| {
        values.complete_avoiding(&|candidate| list_obstacles(candidate) & avoided != 0)
    };
    let mut values = Values::of(&[pair.0, pair.1]);
    let mut options: Vec<Value> = Value::all().filter(|value| !values.has(*value)).collect();
    rng.shuffle(&mut options);
    loop {
        let gain = |index: &usize| partners[options[*index] as usize].count_common(values);
        let Some(option) = (0..options.len())
            .max_by_key(gain)
            .map(|index| options.swap_remove(index))
        else {
            let scenario = complete(values).unwrap();
            return match has_healthy_client(scenario) {
                true => scenario,
                false => complete(values.with(Value::LanClient)).unwrap(),
            };
        };
        let has_room = values.in_dimension_of(option).count() < max_values(option.dimension());
        if has_room && complete(values.with(option)).is_some() {
            values = values.with(option);
        }
    }
}

/// Returns the number of values that a scenario takes from a dimension at most, besides those that
/// others need. More clients and traffic would starve the agents of CPU time.
fn max_values(dimension: Dimension) -> usize {
    if dimension == Value::NativeXdp.dimension() {
        4
    } else {
        2
    }
}

/// Returns the obstacles that could hide a fault which needs `values`.
fn list_hiding_obstacles(values: &[Value]) -> u64 {
    let harmless = KNOWN_FAILURES.iter().enumerate();
    let harmless = harmless.filter(|(_, known)| !known.can_hide(values));
    !harmless.map(|(bit, _)| 1 << bit).sum::<u64>()
}

/// Returns whether a scenario has a client that no known failure keeps from being served.
fn has_healthy_client(scenario: Scenario) -> bool {
    let applicable = KNOWN_FAILURES
        .iter()
        .filter(|known| known.applies_to(scenario.values()));
    let victims: Vec<Value> = applicable
        .flat_map(|known| known.victims)
        .copied()
        .collect();
    scenario.clients().any(|client| !victims.contains(&client))
}

/// Returns a bit for each known failure that `values` can show, and then one for each unsupported
/// combination that they have.
fn list_obstacles(values: Values) -> u64 {
    let known = KNOWN_FAILURES.iter().map(|known| known.values);
    let combinations = known.chain(UNSUPPORTED.iter().map(|unsupported| unsupported.values));
    let applies = combinations.map(|lists| lists.iter().all(|list| values.has_any(list)));
    applies
        .enumerate()
        .map(|(bit, applies)| u64::from(applies) << bit)
        .sum()
}

fn list_pairs(values: Values) -> Vec<Pair> {
    let values: Vec<Value> = values.iter().collect();
    let firsts = values.iter().enumerate();
    firsts
        .flat_map(|(index, a)| values[index + 1..].iter().map(|b| (*a, *b)))
        .collect()
}

impl Goal {
    /// Returns the goal for a pair, or `None` if no scenario can have both values.
    fn new(pair @ (a, b): Pair) -> Option<Self> {
        let (values, hiding) = (Values::of(&[a, b]), list_hiding_obstacles(&[a, b]));
        let list_hiding = |values| list_obstacles(values) & hiding;
        let mut fewest = list_hiding(values.complete()?.values());
        while let Some(better) = values.complete_avoiding(&|candidate| {
            list_hiding(candidate).count_ones() >= fewest.count_ones()
        }) {
            fewest = list_hiding(better.values());
        }
        let avoided = hiding & !fewest;
        Some(Self { pair, avoided })
    }

    fn select_unmet(goals: &[Self], scenario: Scenario) -> Vec<Self> {
        let obstacles = list_obstacles(scenario.values());
        let is_met = |Self {
                          pair: (a, b),
                          avoided,
                      }: &Self| {
            scenario.has(*a) && scenario.has(*b) && obstacles & avoided == 0
        };
        goals.iter().filter(|goal| !is_met(goal)).copied().collect()
    }
}
