//! The names by which a user finds a chain or a rule of nftables.

use std::{fmt, net::SocketAddr};

/// The families of tables that can drop IP packets, with the kernel's `NFPROTO_*` numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum TableFamily {
    Inet = 1,
    Ip = 2,
    Netdev = 5,
    Ip6 = 10,
}

impl TableFamily {
    pub(super) fn from_number(number: u8) -> Option<Self> {
        [Self::Inet, Self::Ip, Self::Netdev, Self::Ip6]
            .into_iter()
            .find(|family| *family as u8 == number)
    }

    /// Returns whether tables of this family see the packets of an IP version.
    pub(crate) fn sees_ip_version(self, is_ipv6: bool) -> bool {
        self != if is_ipv6 { Self::Ip } else { Self::Ip6 }
    }

    const fn name(self) -> &'static str {
        match self {
            Self::Inet => "inet",
            Self::Ip => "ip",
            Self::Netdev => "netdev",
            Self::Ip6 => "ip6",
        }
    }
}

/// A chain, written as `nft list chain` takes it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ChainName {
    pub(crate) family: TableFamily,
    pub(crate) table: String,
    pub(crate) name: String,
}

impl fmt::Display for ChainName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {}", self.family.name(), self.table, self.name)
    }
}

/// A rule of nftables that drops packets, or the policy of a chain.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct DroppingRule {
    /// The chain that has the rule.
    pub chain: ChainName,
    /// `None` for the chain's policy.
    pub(crate) handle: Option<u64>,
}

impl DroppingRule {
    /// Returns the command that accepts the TCP packets to `backend`, or from it if they are `replies`,
    /// before this rule sees them. Returns `None` if a shell would not take the names as they are.
    pub fn suggest_accept_command(&self, backend: SocketAddr, replies: bool) -> Option<String> {
        let ChainName {
            family,
            table,
            name: chain,
        } = &self.chain;
        let family = family.name();
        let is_plain = |name: &str| {
            name.chars()
                .all(|letter| letter.is_ascii_alphanumeric() || "_-.".contains(letter))
        };
        let (ip, port, side) = (
            backend.ip(),
            backend.port(),
            if replies { 's' } else { 'd' },
        );
        let (header, program) = if ip.is_ipv6() {
            ("ip6", "ip6tables")
        } else {
            ("ip", "iptables")
        };
        // iptables may refuse to list a table of its own once nft has added a rule to it.
        let is_of_iptables = family != "inet"
            && ["filter", "mangle", "raw"].contains(&table.as_str())
            && chain.contains(char::is_uppercase);
        (is_plain(table) && is_plain(chain)).then(|| match is_of_iptables {
            true => format!("{program} -t {table} -I {chain} -{side} {ip} -p tcp --{side}port {port} -j ACCEPT"),
            false => format!("nft insert rule {family} {table} {chain} {header} {side}addr {ip} tcp {side}port {port} accept"),
        })
    }
}

impl fmt::Display for DroppingRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.handle {
            Some(handle) => write!(f, "the rule with handle {handle} in")?,
            None => f.write_str("the policy of")?,
        }
        write!(f, " chain `{}`", self.chain)
    }
}
