//! Rates: what counters did between two answers.

use crate::control::Traffic;

/// What went by, each in a second.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Rates {
    /// Flows begun.
    pub(crate) flows: f64,
    /// Packets from clients.
    pub(crate) packets_in: f64,
    /// Bits from clients.
    pub(crate) bits_in: f64,
    /// Packets to clients.
    pub(crate) packets_out: f64,
    /// Bits to clients.
    pub(crate) bits_out: f64,
}

impl Rates {
    /// Of counters that were read so many seconds apart. None where one went down: it began
    /// anew in between.
    pub(crate) fn between(before: &Traffic, now: &Traffic, seconds: f64) -> Option<Self> {
        Some(Self {
            flows: rate(before.flows, now.flows, seconds)?,
            packets_in: rate(before.packets_in, now.packets_in, seconds)?,
            bits_in: 8.0 * rate(before.bytes_in, now.bytes_in, seconds)?,
            packets_out: rate(before.packets_out, now.packets_out, seconds)?,
            bits_out: 8.0 * rate(before.bytes_out, now.bytes_out, seconds)?,
        })
    }

    /// Of all together.
    pub(crate) fn sum(all: impl Iterator<Item = Self>) -> Self {
        all.fold(Self::default(), |sum, it| Self {
            flows: sum.flows + it.flows,
            packets_in: sum.packets_in + it.packets_in,
            bits_in: sum.bits_in + it.bits_in,
            packets_out: sum.packets_out + it.packets_out,
            bits_out: sum.bits_out + it.bits_out,
        })
    }
}

/// What a counter grew by in a second. None where it went down, or no time went by.
pub(crate) fn rate(before: u64, now: u64, seconds: f64) -> Option<f64> {
    let grown = now.checked_sub(before)?;
    (seconds > 0.0).then(|| grown as f64 / seconds)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_go_by_the_time_that_passed() {
        let at = |n: u64| Traffic {
            packets_in: 10 * n,
            bytes_in: 1000 * n,
            packets_out: 20 * n,
            bytes_out: 5000 * n,
            flows: n,
        };
        let rates = Rates::between(&at(1), &at(5), 2.0).expect("grown");
        let wanted = Rates {
            flows: 2.0,
            packets_in: 20.0,
            bits_in: 16_000.0,
            packets_out: 40.0,
            bits_out: 80_000.0,
        };
        assert_eq!(rates, wanted);
        assert_eq!(Rates::sum([rates, rates].into_iter()).flows, 4.0);
    }

    #[test]
    fn what_began_anew_has_no_rate() {
        let before = Traffic {
            flows: 5,
            packets_in: 7,
            ..Traffic::default()
        };
        let now = Traffic {
            flows: 1,
            packets_in: 9,
            ..Traffic::default()
        };
        assert_eq!(Rates::between(&before, &now, 1.0), None);
        assert_eq!(rate(5, 5, 0.0), None);
        assert_eq!(rate(5, 5, 1.0), Some(0.0));
    }
}
