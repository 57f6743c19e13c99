//! Computes per-second rates from two readings of the traffic counters.

use lb_api::TrafficCounters;

/// Traffic rates of a service or a backend, per second.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct TrafficRates {
    /// New flows per second.
    pub new_flows_per_second: f64,
    /// Packets per second from clients.
    pub packets_in_per_second: f64,
    /// Bits per second from clients.
    pub bits_in_per_second: f64,
    /// Packets per second to clients.
    pub packets_out_per_second: f64,
    /// Bits per second to clients.
    pub bits_out_per_second: f64,
}

impl TrafficRates {
    /// Computes the rates from two counter readings taken `seconds` apart. Returns `None` if a
    /// counter decreased, which means that it was reset.
    pub(crate) fn from_counter_readings(
        before: &TrafficCounters,
        now: &TrafficCounters,
        seconds: f64,
    ) -> Option<Self> {
        Some(Self {
            new_flows_per_second: rate_per_second(before.new_flows, now.new_flows, seconds)?,
            packets_in_per_second: rate_per_second(before.packets_in, now.packets_in, seconds)?,
            bits_in_per_second: 8.0 * rate_per_second(before.bytes_in, now.bytes_in, seconds)?,
            packets_out_per_second: rate_per_second(before.packets_out, now.packets_out, seconds)?,
            bits_out_per_second: 8.0 * rate_per_second(before.bytes_out, now.bytes_out, seconds)?,
        })
    }

    /// Returns the sum of the given rates.
    pub(crate) fn sum(rates: impl Iterator<Item = Self>) -> Self {
        rates.fold(Self::default(), |sum, rates| Self {
            new_flows_per_second: sum.new_flows_per_second + rates.new_flows_per_second,
            packets_in_per_second: sum.packets_in_per_second + rates.packets_in_per_second,
            bits_in_per_second: sum.bits_in_per_second + rates.bits_in_per_second,
            packets_out_per_second: sum.packets_out_per_second + rates.packets_out_per_second,
            bits_out_per_second: sum.bits_out_per_second + rates.bits_out_per_second,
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
            new_flows: n,
        };
        let rates = TrafficRates::from_counter_readings(&counters(1), &counters(5), 2.0)
            .expect("the counters increased");
        let expected = TrafficRates {
            new_flows_per_second: 2.0,
            packets_in_per_second: 20.0,
            bits_in_per_second: 16_000.0,
            packets_out_per_second: 40.0,
            bits_out_per_second: 80_000.0,
        };
        assert_eq!(rates, expected);
        assert_eq!(
            TrafficRates::sum([rates, rates].into_iter()).new_flows_per_second,
            4.0
        );
    }

    #[test]
    fn rate_is_none_after_a_counter_reset_or_without_elapsed_time() {
        let before = TrafficCounters {
            new_flows: 5,
            packets_in: 7,
            ..TrafficCounters::default()
        };
        let now = TrafficCounters {
            new_flows: 1,
            packets_in: 9,
            ..TrafficCounters::default()
        };
        assert_eq!(
            TrafficRates::from_counter_readings(&before, &now, 1.0),
            None
        );
        assert_eq!(rate_per_second(5, 5, 0.0), None);
        assert_eq!(rate_per_second(5, 5, 1.0), Some(0.0));
    }
}
