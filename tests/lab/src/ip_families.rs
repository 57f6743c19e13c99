//! Which families of IP a cluster uses, and the lab's addresses in each.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::{IpNet, Ipv4Net, Ipv6Net};

/// The families of IP that nodes, pods and Services have.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum IpFamilies {
    /// IPv4 alone
    #[default]
    Ipv4,
    /// Both; IPv4 comes first
    DualStack,
    /// IPv6 alone; the machines themselves have IPv4 as well
    Ipv6,
}

impl IpFamilies {
    /// What a command line calls them.
    pub fn name(self) -> &'static str {
        match self {
            Self::Ipv4 => "ipv4",
            Self::DualStack => "dual-stack",
            Self::Ipv6 => "ipv6",
        }
    }

    /// What stands for an address in these families, the first one first.
    pub fn addresses(self, address: Ipv4Addr) -> Vec<IpAddr> {
        self.pick(address.into(), twin(address).into())
    }

    /// The same for a network.
    pub fn nets(self, net: Ipv4Net) -> Vec<IpNet> {
        self.pick(net.into(), twin_net(net).into())
    }

    /// The first address of these.
    pub fn primary(self, address: Ipv4Addr) -> IpAddr {
        match self {
            Self::Ipv4 | Self::DualStack => address.into(),
            Self::Ipv6 => twin(address).into(),
        }
    }

    /// Whether machines have IPv6 addresses.
    pub(crate) fn have_ipv6(self) -> bool {
        self != Self::Ipv4
    }

    fn pick<T>(self, v4: T, v6: T) -> Vec<T> {
        match self {
            Self::Ipv4 => vec![v4],
            Self::DualStack => vec![v4, v6],
            Self::Ipv6 => vec![v6],
        }
    }
}

/// The IPv6 address of whoever has this one: the same 32 bits at the end of `fd00::`.
pub(crate) fn twin(address: Ipv4Addr) -> Ipv6Addr {
    Ipv6Addr::from(0xfd00 << 112 | u128::from(u32::from(address)))
}

/// The same for a network.
pub(crate) fn twin_net(net: Ipv4Net) -> Ipv6Net {
    Ipv6Net::new_assert(twin(net.network()), 96 + net.prefix_len())
}

/// A list as programs take it on their command line.
pub(crate) fn listed<T: ToString>(all: &[T]) -> String {
    let all: Vec<_> = all.iter().map(T::to_string).collect();
    all.join(",")
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use clap::ValueEnum;

    use super::*;

    #[test]
    fn each_address_has_one_of_ipv6() {
        let net = Ipv4Net::new_assert([10, 244, 1, 0].into(), 24);
        let nets = listed(&IpFamilies::DualStack.nets(net));
        assert_eq!(nets, "10.244.1.0/24,fd00::af4:100/120");
        let address = Ipv4Addr::new(10, 244, 1, 2);
        assert!(twin_net(net).contains(&twin(address)));
        for it in IpFamilies::value_variants() {
            let value = it.to_possible_value().unwrap();
            assert_eq!(value.get_name(), it.name());
        }
        let primary = IpFamilies::Ipv6.primary(address);
        assert_eq!([primary].to_vec(), IpFamilies::Ipv6.addresses(address));
    }
}
