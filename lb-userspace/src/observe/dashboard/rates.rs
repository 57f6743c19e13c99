//! Computes per-second rates from two readings of the traffic counters.

use crate::control::TrafficCounters;

/// Traffic rates of a service or a backend, per second.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Rates {
    /// New flows per second.
    pub(crate) flows: f64,
    /// Packets per second from clients.
    pub(crate) packets_in: f64,
    /// Bits per second from clients.
    pub(crate) bits_in: f64,
    /// Packets per second to clients.
    pub(crate) packets_out: f64,
    /// Bits per second to clients.
    pub(crate) bits_out: f64,
}

impl Rates {
    /// Computes the rates from two counter readings taken `seconds` apart. Returns `None` if a
    /// counter decreased, which means that it was reset.
    pub(crate) fn between(
        before: &TrafficCounters,
        now: &TrafficCounters,
        seconds: f64,
    ) -> Option<Self> {
        Some(Self {
            flows: rate_per_second(before.flows, now.flows, seconds)?,
            packets_in: rate_per_second(before.packets_in, now.packets_in, seconds)?,
            bits_in: 8.0 * rate_per_second(before.bytes_in, now.bytes_in, seconds)?,
            packets_out: rate_per_second(before.packets_out, now.packets_out, seconds)?,
            bits_out: 8.0 * rate_per_second(before.bytes_out, now.bytes_out, seconds)?,
        })
    }

    /// Returns the sum of the given rates.
    pub(crate) fn sum(rates: impl Iterator<Item = Self>) -> Self {
        rates.fold(Self::default(), |sum, rates| Self {
            flows: sum.flows + rates.flows,
            packets_in: sum.packets_in + rates.packets_in,
            bits_in: sum.bits_in + rates.bits_in,
            packets_out: sum.packets_out + rates.packets_out,
            bits_out: sum.bits_out + rates.bits_out,
        })
    }
}

/// Returns a counter's increase per second, or `None` if the counter decreased or no time has
/// passed.
pub(crate) fn rate_per_second(before: u64, now: u64, seconds: f64) -> Option<f64> {
    let increase = now.checked_sub(before)?;
    (seconds > 0.0).then(|| increase as f64 / seconds)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_are_counter_increases_divided_by_the_elapsed_time() {
        let counters = |n: u64| TrafficCounters {
            packets_in: 10 * n,
            bytes_in: 1000 * n,
            packets_out: 20 * n,
            bytes_out: 5000 * n,
            flows: n,
        };
        let rates =
            Rates::between(&counters(1), &counters(5), 2.0).expect("the counters increased");
        let expected = Rates {
            flows: 2.0,
            packets_in: 20.0,
            bits_in: 16_000.0,
            packets_out: 40.0,
            bits_out: 80_000.0,
        };
        assert_eq!(rates, expected);
        assert_eq!(Rates::sum([rates, rates].into_iter()).flows, 4.0);
    }

    #[test]
    fn rate_is_none_after_a_counter_reset_or_without_elapsed_time() {
        let before = TrafficCounters {
            flows: 5,
            packets_in: 7,
            ..TrafficCounters::default()
        };
        let now = TrafficCounters {
            flows: 1,
            packets_in: 9,
            ..TrafficCounters::default()
        };
        assert_eq!(Rates::between(&before, &now, 1.0), None);
        assert_eq!(rate_per_second(5, 5, 0.0), None);
        assert_eq!(rate_per_second(5, 5, 1.0), Some(0.0));
    }
}
