//! Shrinks a failed scenario to one that has few values and still fails in the same way.

use std::time::{Duration, Instant};

use naru_lab::scenario::{Choice, DIMENSIONS, Scenario, Value, Values};

use crate::finding::Finding;

/// No further attempt starts after this time.
const TIME_LIMIT: Duration = Duration::from_secs(300);

/// Leaves out values for as long as `still_fails` holds for the rest: first all that `finding` does
/// not name, then each dimension, then single values.
pub fn shrink(
    mut scenario: Scenario,
    finding: &Finding,
    mut still_fails: impl FnMut(Scenario) -> bool,
) -> Scenario {
    let is_named = |value: &Value| [finding.client, finding.traffic].contains(&Some(*value));
    let is_traffic =
        |value: &Value| ["protocol", "client", "traffic"].contains(&value.dimension().name);
    let mut groups: Vec<Vec<Value>> = vec![Value::all().filter(is_traffic).collect()];
    // The event goes first, because the attempts without it are the quickest. The second round leaves out
    // the values that only those of the first have needed.
    groups.extend(
        [DIMENSIONS; 2]
            .iter()
            .flatten()
            .rev()
            .map(|dimension| dimension.values().collect()),
    );
    let is_one_of_several = |value: &Value| value.dimension().choice != Choice::One;
    groups.extend(
        Value::all()
            .filter(is_one_of_several)
            .map(|value| vec![value]),
    );
    let (start, mut tried) = (Instant::now(), vec![scenario]);
    for group in groups {
        let values = scenario.values().iter();
        let rest: Values = values
            .filter(|value| !group.contains(value) || is_named(value))
            .collect();
        let smaller = rest
            .complete()
            .map(|smaller| smaller.with_seed(scenario.seed));
        let Some(smaller) = smaller.filter(|smaller| !tried.contains(smaller)) else {
            continue;
        };
        tried.push(smaller);
        if start.elapsed() < TIME_LIMIT && still_fails(smaller) {
            scenario = smaller;
        }
    }
    scenario
}
