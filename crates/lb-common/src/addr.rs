//! IP addresses, ports and 5-tuples in network byte order.

use core::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// The 32-bit word `::ffff` of an IPv4-mapped IPv6 address, in memory order.
const V4_MAPPED_WORD: u32 = 0x0000_ffff_u32.to_be();

/// An IPv4 or IPv6 address in network byte order, 16 bytes.
///
/// IPv4 addresses are stored as IPv4-mapped IPv6 addresses (`::ffff:a.b.c.d`, RFC 4291 section
/// 2.5.5.2), so both families share one key layout and one code path.
#[repr(C)]
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Addr([u32; 4]);

/// The address family (IP version) of an [`Addr`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Family {
    /// IPv4, RFC 791.
    V4,
    /// IPv6, RFC 8200.
    V6,
}

impl Family {
    /// Returns the family of an IP address.
    pub const fn of(ip: IpAddr) -> Self {
        match ip {
            IpAddr::V4(_) => Self::V4,
            IpAddr::V6(_) => Self::V6,
        }
    }

    /// Returns the name that Kubernetes uses for the family: `IPv4` or `IPv6`.
    pub const fn name(self) -> &'static str {
        match self {
            Self::V4 => "IPv4",
            Self::V6 => "IPv6",
        }
    }
}

impl core::fmt::Display for Family {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.write_str(self.name())
    }
}

impl Addr {
    /// The all-zero address. In map values it means that no address is set.
    pub const UNSPECIFIED: Self = Self([0; 4]);

    /// Creates an address from the four address bytes of an IPv4 header, loaded as one `u32`
    /// without byte swapping.
    #[inline(always)]
    pub const fn from_v4_word(word: u32) -> Self {
        Self([0, 0, V4_MAPPED_WORD, word])
    }

    /// Creates an address from the sixteen address bytes of an IPv6 header, loaded as four `u32`s
    /// without byte swapping.
    #[inline(always)]
    pub const fn from_words(words: [u32; 4]) -> Self {
        Self(words)
    }

    /// Returns the address as four `u32`s in network byte order.
    #[inline(always)]
    pub const fn words(&self) -> [u32; 4] {
        self.0
    }

    /// Returns the last four bytes in network byte order. For an IPv4 address this is the value of
    /// the IPv4 header field.
    #[inline(always)]
    pub const fn v4_word(&self) -> u32 {
        self.0[3]
    }

    /// Returns `V4` for an IPv4-mapped address and `V6` for any other.
    #[inline(always)]
    pub const fn family(&self) -> Family {
        // With a branch for each word, the verifier would check all later code once for each way of being IPv6.
        if self.0[0] | self.0[1] | (self.0[2] ^ V4_MAPPED_WORD) == 0 {
            Family::V4
        } else {
            Family::V6
        }
    }

    /// Copies the address with four 32-bit loads and stores. For a plain struct copy, the compiler
    /// calls its byte-by-byte copy routine unless it can prove that source and destination do not
    /// overlap.
    #[inline(always)]
    #[must_use]
    pub const fn copy_by_words(&self) -> Self {
        let [a, b, c, d] = self.0;
        Self([a, b, c, d])
    }

    /// Compares two addresses without branching. Returns 0 if they are equal and non-zero
    /// otherwise. Branches are costly because the BPF verifier explores both sides of each.
    #[inline(always)]
    pub const fn nonzero_if_different(&self, other: &Self) -> u32 {
        let ([a, b, c, d], [e, f, g, h]) = (self.words(), other.words());
        (a ^ e) | (b ^ f) | (c ^ g) | (d ^ h)
    }

    /// Returns the loopback address of `family`: 127.0.0.1 or ::1.
    #[inline(always)]
    pub const fn loopback(family: Family) -> Self {
        match family {
            Family::V4 => Self::from_v4_word(u32::from_ne_bytes([127, 0, 0, 1])),
            Family::V6 => Self([0, 0, 0, u32::from_ne_bytes([0, 0, 0, 1])]),
        }
    }

    /// Returns whether the address is all zeros, which means "not set".
    #[inline(always)]
    pub const fn is_unspecified(&self) -> bool {
        self.0[0] | self.0[1] | self.0[2] | self.0[3] == 0
    }

    /// Converts to an `IpAddr`. An IPv4-mapped address becomes `IpAddr::V4`.
    pub fn to_ip(&self) -> IpAddr {
        let [a, b, c, d] = self.0.map(u32::from_be);
        let v6 = Ipv6Addr::from(
            (u128::from(a) << 96) | (u128::from(b) << 64) | (u128::from(c) << 32) | u128::from(d),
        );
        v6.to_ipv4_mapped().map_or(IpAddr::V6(v6), IpAddr::V4)
    }
}

impl From<Ipv4Addr> for Addr {
    fn from(ip: Ipv4Addr) -> Self {
        Self::from_v4_word(u32::from_ne_bytes(ip.octets()))
    }
}

impl From<Ipv6Addr> for Addr {
    fn from(ip: Ipv6Addr) -> Self {
        let octets = ip.octets();
        let word =
            |i: usize| u32::from_ne_bytes([octets[i], octets[i + 1], octets[i + 2], octets[i + 3]]);
        Self([word(0), word(4), word(8), word(12)])
    }
}

impl From<IpAddr> for Addr {
    fn from(ip: IpAddr) -> Self {
        match ip {
            IpAddr::V4(ip) => ip.into(),
            IpAddr::V6(ip) => ip.into(),
        }
    }
}

impl core::fmt::Debug for Addr {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        core::fmt::Display::fmt(&self.to_ip(), f)
    }
}

impl core::fmt::Display for Addr {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        core::fmt::Display::fmt(&self.to_ip(), f)
    }
}

/// A transport port in network byte order, 2 bytes.
#[repr(transparent)]
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Port(u16);

impl Port {
    /// Creates a port from a number in host byte order.
    #[inline(always)]
    pub const fn new(port: u16) -> Self {
        Self(port.to_be())
    }

    /// Creates a port from a header field, loaded as a `u16` without byte swapping.
    #[inline(always)]
    pub const fn from_network_order(word: u16) -> Self {
        Self(word)
    }

    /// Returns the port in network byte order, ready to be stored in a header.
    #[inline(always)]
    pub const fn network_order(self) -> u16 {
        self.0
    }

    /// Returns the port number in host byte order.
    #[inline(always)]
    pub const fn get(self) -> u16 {
        u16::from_be(self.0)
    }
}

impl PartialOrd for Port {
    fn partial_cmp(&self, other: &Self) -> Option<core::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Port {
    fn cmp(&self, other: &Self) -> core::cmp::Ordering {
        self.get().cmp(&other.get())
    }
}

impl core::fmt::Debug for Port {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        core::fmt::Display::fmt(&self.get(), f)
    }
}

impl core::fmt::Display for Port {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        core::fmt::Display::fmt(&self.get(), f)
    }
}

/// A transport protocol that Naru load-balances. The discriminant is the IANA protocol number.
#[repr(u8)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Protocol {
    /// TCP, RFC 9293.
    Tcp = 6,
    /// UDP, RFC 768.
    Udp = 17,
    /// SCTP, RFC 9260. Naru never rewrites SCTP ports, because the CRC32c checksum covers them.
    Sctp = 132,
}

impl Protocol {
    /// Returns the protocol with this IANA number, or `None` if Naru does not load-balance it.
    #[inline(always)]
    pub const fn from_number(number: u8) -> Option<Self> {
        match number {
            6 => Some(Self::Tcp),
            17 => Some(Self::Udp),
            132 => Some(Self::Sctp),
            _ => None,
        }
    }

    /// Returns the lower-case name shown by `naru services`: `tcp`, `udp` or `sctp`.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
            Self::Sctp => "sctp",
        }
    }
}

impl core::fmt::Display for Protocol {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.write_str(self.name())
    }
}

/// The 5-tuple of a packet, 40 bytes. It is the key of the flow tables.
///
/// Source and destination are always those of the packet at the point where the BPF program sees
/// it. A request has the client as source and the VIP as destination; a reply has the backend as
/// source.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Tuple {
    /// Source address.
    pub src: Addr,
    /// Destination address.
    pub dst: Addr,
    /// Source port.
    pub src_port: Port,
    /// Destination port.
    pub dst_port: Port,
    /// IANA protocol number, see [`Protocol`].
    pub protocol: u8,
    pad: u8,
    pad2: u16,
}

impl Tuple {
    /// Creates a tuple with zeroed padding, as required for a map key.
    #[inline(always)]
    pub const fn new(src: Addr, src_port: Port, dst: Addr, dst_port: Port, protocol: u8) -> Self {
        Self {
            src,
            dst,
            src_port,
            dst_port,
            protocol,
            pad: 0,
            pad2: 0,
        }
    }

    /// Decodes a tuple from its in-memory representation, read as five 64-bit words.
    pub fn from_words(words: [u64; 5]) -> Self {
        let u32_at = |n: usize| {
            let [a, b, c, d, e, f, g, h] = words[n / 2].to_ne_bytes();
            u32::from_ne_bytes(if n.is_multiple_of(2) {
                [a, b, c, d]
            } else {
                [e, f, g, h]
            })
        };
        let addr =
            |n: usize| Addr::from_words([u32_at(n), u32_at(n + 1), u32_at(n + 2), u32_at(n + 3)]);
        let [a, b, c, d] = u32_at(8).to_ne_bytes();
        let port = |a, b| Port::from_network_order(u16::from_ne_bytes([a, b]));
        let [protocol, ..] = u32_at(9).to_ne_bytes();
        Self::new(addr(0), port(a, b), addr(4), port(c, d), protocol)
    }

    /// Encodes the tuple as its in-memory representation. The inverse of [`Self::from_words`].
    pub fn to_words(&self) -> [u64; 5] {
        let join = |first: u32, second: u32| {
            let ([a, b, c, d], [e, f, g, h]) = (first.to_ne_bytes(), second.to_ne_bytes());
            u64::from_ne_bytes([a, b, c, d, e, f, g, h])
        };
        let (src, dst) = (self.src.words(), self.dst.words());
        let [a, b] = self.src_port.network_order().to_ne_bytes();
        let [c, d] = self.dst_port.network_order().to_ne_bytes();
        [
            join(src[0], src[1]),
            join(src[2], src[3]),
            join(dst[0], dst[1]),
            join(dst[2], dst[3]),
            u64::from_ne_bytes([a, b, c, d, self.protocol, 0, 0, 0]),
        ]
    }

    /// Returns whether two tuples are equal, without branching. Branches are costly because the BPF
    /// verifier explores both sides of each.
    #[inline(always)]
    pub fn eq_branchless(&self, other: &Self) -> bool {
        let endpoints = (&other.src, other.src_port, &other.dst, other.dst_port);
        self.equals_addrs_ports_and_protocol(endpoints, other.protocol)
    }

    /// Returns whether `other` is this tuple with source and destination swapped, without
    /// branching.
    #[inline(always)]
    pub fn is_reverse_of(&self, other: &Self) -> bool {
        let endpoints = (&other.dst, other.dst_port, &other.src, other.src_port);
        self.equals_addrs_ports_and_protocol(endpoints, other.protocol)
    }

    #[inline(always)]
    fn equals_addrs_ports_and_protocol(
        &self,
        endpoints: (&Addr, Port, &Addr, Port),
        protocol: u8,
    ) -> bool {
        let (src, src_port, dst, dst_port) = endpoints;
        let ports = |src: Port, dst: Port| {
            u32::from(src.network_order()) | u32::from(dst.network_order()) << 16
        };
        let differs = self.src.nonzero_if_different(src)
            | self.dst.nonzero_if_different(dst)
            | (ports(self.src_port, self.dst_port) ^ ports(src_port, dst_port))
            | u32::from(self.protocol ^ protocol);
        differs == 0
    }

    /// Returns a copy that is made field by field. A plain assignment between two map values
    /// compiles to a call of `memmove`, which in BPF is a loop over single bytes.
    #[inline(always)]
    #[must_use]
    pub const fn copy_by_words(&self) -> Self {
        let (src, dst) = (self.src.copy_by_words(), self.dst.copy_by_words());
        Self::new(src, self.src_port, dst, self.dst_port, self.protocol)
    }

    /// Returns the tuple of the opposite direction, with source and destination swapped.
    #[inline(always)]
    #[must_use]
    pub const fn reversed(&self) -> Self {
        Self::new(
            self.dst,
            self.dst_port,
            self.src,
            self.src_port,
            self.protocol,
        )
    }

    /// Returns the address family of the packet.
    #[inline(always)]
    pub const fn family(&self) -> Family {
        self.dst.family()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_stored_in_network_order_and_display_in_standard_notation() {
        let v4: IpAddr = "192.168.56.11".parse().expect("literal");
        let v6: IpAddr = "2001:db8::11".parse().expect("literal");
        assert_eq!(Addr::from(v4).to_string(), "192.168.56.11");
        assert_eq!(Addr::from(v4).v4_word().to_ne_bytes(), [192, 168, 56, 11]);
        assert_eq!(Addr::from(v4).family(), Family::V4);
        assert_eq!(Addr::from(v6).to_string(), "2001:db8::11");
        assert_eq!(Addr::from(v6).family(), Family::V6);
    }

    #[test]
    fn ports_are_stored_in_network_byte_order() {
        assert_eq!(Port::new(80).network_order().to_ne_bytes(), [0, 80]);
        assert_eq!(
            Port::from_network_order(u16::from_ne_bytes([0x1f, 0x90])).get(),
            8080
        );
    }

    #[test]
    fn tuple_has_no_implicit_padding() {
        assert_eq!(size_of::<Tuple>(), 16 + 16 + 2 + 2 + 1 + 3);
    }
}
