//! Ethernet MAC addresses.

use std::fmt;

/// A 48-bit MAC address, in transmission order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Mac(pub [u8; 6]);

impl Mac {
    /// The broadcast address, `ff:ff:ff:ff:ff:ff`.
    pub const BROADCAST: Self = Self([0xff; 6]);
    /// The all-zero address, which ARP uses for an unknown MAC address.
    pub const ZERO: Self = Self([0; 6]);

    /// Parses the form that [`fmt::Display`] writes.
    pub fn parse(text: &str) -> Option<Self> {
        let octets = text.split(':').map(|hex| u8::from_str_radix(hex, 16).ok());
        let octets: Vec<u8> = octets.collect::<Option<_>>()?;
        octets.try_into().ok().map(Self)
    }

    /// Whether this is a valid unicast address: it is not zero, and the group bit is clear.
    pub fn is_unicast(self) -> bool {
        self != Self::ZERO && self.0[0] & 1 == 0
    }
}

impl fmt::Display for Mac {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [a, b, c, d, e, g] = self.0;
        write!(f, "{a:02x}:{b:02x}:{c:02x}:{d:02x}:{e:02x}:{g:02x}")
    }
}

impl serde::Serialize for Mac {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn displays_as_colon_separated_lowercase_hex() {
        assert_eq!(
            Mac([0x02, 0, 0x5e, 0x10, 0, 0xff]).to_string(),
            "02:00:5e:10:00:ff"
        );
    }

    #[test]
    fn multicast_broadcast_and_zero_addresses_are_not_unicast() {
        assert!(Mac([2, 0, 0, 0, 0, 1]).is_unicast());
        assert!(!Mac::BROADCAST.is_unicast());
        assert!(!Mac([0x33, 0x33, 0, 0, 0, 1]).is_unicast());
        assert!(!Mac::ZERO.is_unicast());
    }
}
