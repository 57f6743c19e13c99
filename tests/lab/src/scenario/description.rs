//! A scenario as data: a set of values, its completion by the rules, and its text form.

use std::{fmt, str::FromStr, sync::LazyLock};

use clap::ValueEnum;

use super::value::{Choice, DIMENSIONS, EXCLUDES, GROUPS, NEEDS, Value};
use crate::error::{Error, Result};

/// A set of [`Value`]s.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Values(u128);

/// A complete and valid combination of values. Its text form lists those that are not implied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Scenario {
    values: Values,
    /// The seed of [`Value::OverlappingFaults`].
    pub seed: u64,
}

/// [`NEEDS`], [`EXCLUDES`] and the dimensions' choices as sets, for a search that runs often.
struct Rules {
    /// If a scenario has one of the first set, or that set is empty, it needs one of the list.
    needs: Vec<(Values, Values, Vec<Value>)>,
    /// The values that each value rules out, by its index.
    excluded: Vec<Values>,
}

static RULES: LazyLock<Rules> = LazyLock::new(|| {
    let need = |left, right: Vec<Value>| (left, Values::of(&right), right);
    let needs = NEEDS.iter();
    let needs = needs.map(|(left, right)| need(Values::of(left), right.to_vec()));
    let required = DIMENSIONS
        .iter()
        .filter(|dimension| dimension.choice != Choice::Any);
    let required = required.map(|dimension| need(Values::default(), dimension.values().collect()));
    let excludes = |a: Value, b: Value| {
        let is_listed = |(left, right): &(&[Value], &[Value])| {
            left.contains(&a) && right.contains(&b) || left.contains(&b) && right.contains(&a)
        };
        a != b && a.dimension() == b.dimension() && a.dimension().choice == Choice::One
            || EXCLUDES.iter().any(is_listed)
    };
    Rules {
        needs: needs.chain(required).collect(),
        excluded: Value::all()
            .map(|a| Value::all().filter(|b| excludes(a, *b)).collect())
            .collect(),
    }
});

// === impl Values ===

impl Values {
    /// Returns the set of `values`.
    pub fn of(values: &[Value]) -> Self {
        values.iter().copied().collect()
    }

    /// Returns whether the set has `value`.
    pub fn has(self, value: Value) -> bool {
        self.0 >> value as u32 & 1 == 1
    }

    /// Returns whether the set has one of `values`.
    pub fn has_any(self, values: &[Value]) -> bool {
        values.iter().any(|value| self.has(*value))
    }

    /// Returns the set with `value` added.
    #[must_use]
    pub fn with(self, value: Value) -> Self {
        Self(self.0 | 1 << value as u32)
    }

    /// Returns the set with `value` removed.
    #[must_use]
    pub fn without(self, value: Value) -> Self {
        Self(self.0 & !(1 << value as u32))
    }

    /// Returns the number of values that are in both sets.
    pub fn count_common(self, other: Self) -> u32 {
        (self.0 & other.0).count_ones()
    }

    /// Returns the values, dimension by dimension.
    pub fn iter(self) -> impl DoubleEndedIterator<Item = Value> + Clone {
        Value::all().filter(move |value| self.has(*value))
    }

    /// Returns the set's values in the dimension of `member`.
    pub fn in_dimension_of(self, member: Value) -> impl Iterator<Item = Value> {
        let values = member.dimension().values();
        values.filter(move |value| self.has(*value))
    }

    /// Adds the values that the rules demand, and defaults. Returns `None` if no valid scenario
    /// has these values.
    pub fn complete(self) -> Option<Scenario> {
        self.complete_avoiding(&|_| false)
    }

    /// Like [`complete`](Self::complete), but returns no scenario for which `is_unwanted` holds.
    /// That function must also hold for each superset of an unwanted set.
    pub fn complete_avoiding(self, is_unwanted: &dyn Fn(Self) -> bool) -> Option<Scenario> {
        let is_valid = self.iter().all(|value| self.admits(value));
        let values = is_valid.then(|| self.satisfy_needs(is_unwanted))??;
        Some(Scenario { values, seed: 0 })
    }

    fn satisfy_needs(self, is_unwanted: &dyn Fn(Self) -> bool) -> Option<Self> {
        if is_unwanted(self) {
            return None;
        }
        let unmet = RULES.needs.iter().find(|(left, right, _)| {
            (left.0 == 0 || self.intersects(*left)) && !self.intersects(*right)
        });
        let Some((.., options)) = unmet else {
            return Some(self);
        };
        let mut options = options.iter().filter(|option| self.admits(**option));
        options.find_map(|option| self.with(*option).satisfy_needs(is_unwanted))
    }

    fn admits(self, value: Value) -> bool {
        !self.intersects(RULES.excluded[value as usize])
    }

    fn intersects(self, other: Self) -> bool {
        self.0 & other.0 != 0
    }
}

impl FromIterator<Value> for Values {
    fn from_iter<I: IntoIterator<Item = Value>>(values: I) -> Self {
        values.into_iter().fold(Self::default(), Self::with)
    }
}

/// Parses the names of values that can be combined.
impl FromStr for Values {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let parse = |word| {
            Value::from_str(word, false).map_err(|_| {
                let known: Vec<String> = Value::all().map(|value| value.to_string()).collect();
                Error::new(word, format!("is not one of {}", known.join(", ")))
            })
        };
        let values: Self = text.split_whitespace().map(parse).collect::<Result<_>>()?;
        let conflict = || Error::new(text, "these values cannot be combined; leave one out");
        values.complete().map(|_| values).ok_or_else(conflict)
    }
}

// === impl Scenario ===

impl Scenario {
    /// Returns all values of the scenario.
    pub fn values(self) -> Values {
        self.values
    }

    /// Returns whether the scenario has `value`.
    pub fn has(self, value: Value) -> bool {
        self.values.has(value)
    }

    /// Returns whether the scenario has one of `values`.
    pub fn has_any(self, values: &[Value]) -> bool {
        self.values.has_any(values)
    }

    /// Returns the scenario with another seed.
    #[must_use]
    pub fn with_seed(self, seed: u64) -> Self {
        Self { seed, ..self }
    }

    /// Returns the scenario's event.
    pub fn event(self) -> Value {
        let mut events = self.values.in_dimension_of(Value::NoEvent);
        events.next().unwrap_or(Value::NoEvent)
    }

    /// Returns the scenario's clients.
    pub fn clients(self) -> impl Iterator<Item = Value> {
        self.values.in_dimension_of(Value::LanClient)
    }

    /// Returns the number of nodes.
    pub fn node_count(self) -> u8 {
        1 + u8::from(self.has_any(GROUPS)) + u8::from(self.has(Value::ThirdNode))
    }

    /// Returns a line for each value, with its dimension and its description.
    pub fn describe(self) -> String {
        self.values.iter().map(Value::describe).collect()
    }
}

impl fmt::Display for Scenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let is_default = |value: &Value| value.dimension().values().next() == Some(*value);
        let mut shown = self.values;
        for value in self.values.iter().filter(is_default) {
            let implied = shown.without(value).complete();
            if value != Value::File && implied.map(Self::values) == Some(self.values) {
                shown = shown.without(value);
            }
        }
        let mut words: Vec<String> = shown.iter().map(|value| value.to_string()).collect();
        if self.has(Value::OverlappingFaults) {
            words.push(format!("seed={}", self.seed));
        }
        f.write_str(&words.join(" "))
    }
}

impl FromStr for Scenario {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let (values, seed) = text.split_once("seed=").unwrap_or((text, "0"));
        let seed = seed
            .trim()
            .parse()
            .map_err(|error| Error::new(seed, error))?;
        let values: Values = values.parse()?;
        let values = values.complete().map_or(values, Self::values);
        Ok(Self { values, seed })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn each_value_is_part_of_a_scenario_whose_text_gives_the_same_scenario() {
        for value in Value::all() {
            let scenario = Values::of(&[value]).complete().unwrap();
            assert!(scenario.has(value));
            assert_eq!(scenario.to_string().parse::<Scenario>().unwrap(), scenario);
        }
    }

    #[test]
    fn text_gains_what_its_values_need_and_loses_the_defaults() {
        let text = |words: &str| {
            words
                .parse::<Scenario>()
                .map(|scenario| scenario.to_string())
        };
        assert_eq!(text("dnat ipv4 tcp").unwrap(), "file dnat");
        assert_eq!(text("udp tcp").unwrap(), "file tcp udp");
        assert_eq!(text("wildcard").unwrap(), "file wildcard");
        assert!(text("dsr flags").is_err());
        assert!(text("ipv4 ipv6").is_err());
        assert!(text("ipv5").unwrap_err().to_string().contains("ipv6"));
    }
}
