//! The names by which a user finds a chain or a rule of nftables.

use std::fmt;

use super::packet::FilterStage;

/// The name of Naru's own table in the family `inet`, and the start of that of the API server's agent.
pub(super) const QUESTION_TABLE: &str = "naru_questions";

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

    pub(super) const fn name(self) -> &'static str {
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

impl ChainName {
    /// Returns whether kube-proxy or kube-router has written the chain.
    pub(super) fn is_of_service_proxy(&self) -> bool {
        self.table == "kube-proxy" || is_name_of_service_proxy(&self.name)
    }
}

pub(super) fn is_name_of_service_proxy(chain: &str) -> bool {
    chain.starts_with("KUBE-")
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
    /// The part of the packet's path that has the chain.
    pub stage: FilterStage,
    /// Whether the rule singles the packet out by its source address, as a ban does.
    pub is_ban: bool,
    /// The rule's handle, and its number in the chain. `None` for the chain's policy.
    pub(super) handle_and_number: Option<(u64, usize)>,
    /// The chains of the same hook and table that the packet has entered, in their order.
    pub(super) entered_chains: Vec<String>,
}

impl fmt::Display for DroppingRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.handle_and_number {
            Some((handle, _)) => write!(f, "the rule with handle {handle} in")?,
            None => f.write_str("the policy of")?,
        }
        write!(f, " chain `{}`", self.chain)
    }
}
