//! Port ranges: frontends that stand for many ports of one address.
//!
//! A range has one entry in `FRONTENDS` and `SOCKET_FRONTENDS`, under its first port. If a packet's
//! own port has no entry there, `PORT_RANGES` leads from that port to the key of its range.

use crate::{Frontend, Port};

/// The ports of one range, in host byte order. Both ends are included.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PortRange {
    /// The lowest port.
    pub first: u16,
    /// The highest port.
    pub last: u16,
}

/// The ranges of one address and protocol: the value of the `PORT_RANGES` map (key:
/// [`Frontend::port_ranges_key`]). They are sorted, and the last one is repeated to fill the array.
#[repr(transparent)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PortRanges([PortRange; Self::CAPACITY]);

impl PortRanges {
    /// Maximum number of ranges of one address and protocol.
    pub const CAPACITY: usize = 64;

    /// Creates a `PORT_RANGES` value from port ranges that are sorted and do not overlap. Returns
    /// `None` if there are none, or more than [`Self::CAPACITY`].
    pub fn new(sorted: &[PortRange]) -> Option<Self> {
        let mut ranges = [*sorted.last()?; Self::CAPACITY];
        ranges.get_mut(..sorted.len())?.copy_from_slice(sorted);
        Some(Self(ranges))
    }

    /// Returns the range that contains `port`.
    ///
    /// The binary search is branch-free, because the BPF verifier would explore both sides of every
    /// branch. The BPF program passes an optimisation barrier as `opaque`, so that the compiler adds no
    /// branch.
    #[inline(always)]
    pub fn find_branchless(&self, port: Port, opaque: impl Fn(u64) -> u64) -> Option<PortRange> {
        let (port, mut index) = (port.get(), 0);
        for bit in (0..Self::CAPACITY.ilog2()).rev() {
            let candidate = self.0[opaque(index | 1 << bit) as usize % Self::CAPACITY];
            let difference = u64::from(candidate.first).wrapping_sub(u64::from(port) + 1);
            index |= opaque(difference) >> 63 << bit;
        }
        let range = self.0[opaque(index) as usize % Self::CAPACITY];
        (range.first <= port && port <= range.last).then_some(range)
    }

    /// Returns the range that contains `port`.
    pub fn find(&self, port: Port) -> Option<PortRange> {
        self.find_branchless(port, |word| word)
    }
}

impl Frontend {
    /// Returns the key of the `PORT_RANGES` map for this address and protocol.
    #[inline(always)]
    #[must_use]
    pub const fn port_ranges_key(&self) -> Self {
        Self::new(self.addr.copy_by_words(), Port::new(0), self.protocol)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_port_is_found_in_its_range_and_in_no_other() {
        let range = |first, last| PortRange { first, last };
        let full: Vec<_> = (0..64)
            .map(|n| range(1_000 * n + 1, 1_000 * n + 500))
            .collect();
        let cases = [
            &[range(1, 65_535)][..],
            &[range(10, 20), range(21, 22), range(60_000, 65_535)],
            &full,
        ];
        for sorted in cases {
            let ranges = PortRanges::new(sorted).unwrap();
            for port in 0..=u16::MAX {
                let contains = |range: &&PortRange| (range.first..=range.last).contains(&port);
                let expected = sorted.iter().find(contains).copied();
                assert_eq!(ranges.find(Port::new(port)), expected, "port {port}");
            }
        }
        assert_eq!(PortRanges::new(&[]), None);
        assert_eq!(PortRanges::new(&[range(1, 2); 65]), None);
    }
}
