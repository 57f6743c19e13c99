//! Map types for internal clients: the node's pods and its own processes.
//!
//! A pod's packets are translated on the host side of its veth pair. The node's own processes have no
//! such pair, so the agent creates one, the *node veth*. To steer a process's packets there, the BPF
//! socket programs replace the frontend's address with a substitute address, its *alias*. Aliases are
//! routed to the loopback interface, whose traffic every firewall admits. A BPF program on that
//! interface redirects the packets to the node veth.
//!
//! The frontend's own address is not sure to lead to a TC program: a node port is a local address,
//! nobody answers the node's ARP request for its own VIP, and kube-proxy's leftover rules catch
//! cluster IPs. An alias stands for an address and not for a backend, so a socket needs no state.

use crate::{Addr, Family, bits::BitField, hash};

/// The kind of client that has opened a flow: another machine, a pod, or a process of the node. It
/// follows from the interface on which the flow's first packet arrived.
#[repr(u32)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FlowOrigin {
    /// The client is another machine, whose packets arrive on an interface that leads to the network.
    External = 0,
    /// The client is a pod on this node, whose packets arrive on its veth.
    Pod = 1,
    /// The client is one of the node's own processes, whose packets are diverted through a veth pair
    /// that the agent creates (the node veth).
    Node = 2,
}

impl FlowOrigin {
    const SERVICE: BitField = BitField::from_low_bits(30);
    const ORIGIN: BitField = Self::SERVICE.next_field(2);

    /// Returns the origin with this discriminant.
    #[inline(always)]
    pub const fn from_number(number: u32) -> Self {
        match number {
            0 => Self::External,
            1 => Self::Pod,
            _ => Self::Node,
        }
    }

    /// Returns the service index with this origin (external, pod or node) in its top two bits. The flow
    /// tables store both in that one field.
    #[inline(always)]
    pub const fn pack_with_service_index(self, service: u32) -> u32 {
        Self::ORIGIN.with_value(service as u64, self as u64) as u32
    }

    /// Splits a service index from the flow tables into the flow's origin and the plain index.
    #[inline(always)]
    pub const fn unpack_origin_and_service_index(tagged: u32) -> (Self, u32) {
        (
            Self::from_number(Self::ORIGIN.get(tagged as u64) as u32),
            Self::SERVICE.get(tagged as u64) as u32,
        )
    }
}

/// The number of host bits in the IPv4 and IPv6 prefixes of the aliases, the substitute addresses
/// through which the node's own sockets reach frontends.
pub const ALIAS_HOST_BITS: u8 = 16;
/// The number of candidate addresses that are tried when a frontend address needs an alias (a
/// substitute address for the node's own sockets). The first free one is used.
pub const ALIAS_CANDIDATES: u32 = 4;
const ALIAS_HOST_MASK: u32 = (1 << ALIAS_HOST_BITS) - 1;

/// Returns the first address of the prefix from which frontends get their aliases (substitute
/// addresses): 247.78.0.0/16, which is reserved (RFC 1112), or 100::6e61:0/112, which is for discarding
/// (RFC 6666). Neither appears on a wire.
#[inline(always)]
pub const fn frontend_alias_prefix(family: Family) -> Addr {
    match family {
        Family::V4 => Addr::from_v4_word(u32::from_ne_bytes([247, 78, 0, 0])),
        Family::V6 => Addr::from_words([0x0100_0000_u32.to_be(), 0, 0, 0x6e61_0000_u32.to_be()]),
    }
}

#[inline(always)]
const fn address_in_frontend_alias_prefix(family: Family, host: u32) -> Addr {
    let [a, b, c, d] = frontend_alias_prefix(family).words();
    Addr::from_words([a, b, c, d | (host & ALIAS_HOST_MASK).to_be()])
}

/// Returns whether `addr` is in the prefix that is reserved for aliases, the substitute addresses
/// through which the node's own sockets reach frontends.
#[inline(always)]
pub const fn is_frontend_alias_addr(addr: &Addr) -> bool {
    let [a, b, c, d] = addr.words();
    let network = Addr::from_words([a, b, c, d & (!ALIAS_HOST_MASK).to_be()]);
    network.nonzero_if_different(&frontend_alias_prefix(addr.family())) == 0
}

/// Returns candidate number `attempt` for the alias (substitute address) of the frontend address
/// `addr`. It is derived from a hash of `addr`, and its host part is always odd.
#[inline(always)]
pub const fn candidate_frontend_alias_addr(addr: &Addr, attempt: u32) -> Addr {
    let host = (hash::addr_hash(addr) >> 48) as u32 + 2 * attempt;
    address_in_frontend_alias_prefix(addr.family(), host | 1)
}

/// Returns the SNAT address for flows that the node's own processes open, if the replies would
/// otherwise bypass all of Naru's BPF programs (for example, replies from a pod that Cilium manages).
/// The address is routed to the veth pair on which Naru translates the node's own packets, so the
/// replies get reverse NAT there.
#[inline(always)]
pub const fn snat_addr_for_host_process_flows(family: Family) -> Addr {
    address_in_frontend_alias_prefix(family, 2)
}

/// Returns the SNAT address for flows to a backend on a loopback address. Such a server can only reply to an
/// address that is routed to the loopback interface, as the aliases are.
#[inline(always)]
pub const fn snat_addr_for_loopback_backends(family: Family) -> Addr {
    address_in_frontend_alias_prefix(family, 4)
}

/// The index of the loopback interface, in every network namespace.
pub const LOOPBACK_IFINDEX: u32 = 1;
/// The capacity of the `NODE_ADDRESSES` map, which holds the node's own IP addresses.
pub const MAX_NODE_ADDRESSES: usize = 4096;

/// The MAC address of both ends of the veth pair on which the node's own packets are translated. It is
/// locally administered.
pub const NODE_VETH_MAC: [u8; 6] = [0x0a, b'n', b'a', b'r', b'u', 0];

/// The interface indices of the veth pair on which the packets of the node's own processes are
/// translated: the value of the `NODE_VETH` map, one word. Both are 0 while there is none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HostTrafficVethPair {
    /// The ifindex of the end that faces the host's stack. The node's packets are diverted into it, and
    /// the replies arrive on it.
    pub host_stack_end_ifindex: u32,
    /// The ifindex of the end whose TC programs translate the packets, like the host side of a pod's
    /// veth.
    pub nat_end_ifindex: u32,
}

impl HostTrafficVethPair {
    /// Decodes the map value.
    #[inline(always)]
    pub const fn from_word(word: u64) -> Self {
        Self {
            host_stack_end_ifindex: word as u32,
            nat_end_ifindex: (word >> 32) as u32,
        }
    }

    /// Encodes the map value.
    pub const fn to_word(self) -> u64 {
        self.host_stack_end_ifindex as u64 | (self.nat_end_ifindex as u64) << 32
    }
}

/// The host side of a pod's veth: the value of the `POD_VETHS` map (key: interface index).
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PodVeth {
    /// The index of the bridge that the veth is a port of, or 0.
    pub bridge_ifindex: u32,
    /// 1 if packets of this pod may bypass the host stack, see [`crate::offload`].
    pub may_bypass_stack: u32,
}

/// Tells which pods have the TC programs on their veth: those that existed at a given time, and
/// optionally newer ones. The agent writes it as a [`crate::Setting`]. Socket programs serve
/// the other pods, such as those that start while the agent is down.
#[repr(transparent)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PodsWithTcPrograms(pub u64);

impl PodsWithTcPrograms {
    /// The value which says that no pod is known to have the TC programs on its veth.
    pub const NONE: Self = Self(0);
    const COVERS_NEW_PODS: u64 = 1;
    /// The time after the agent's last write of `PodsWithTcPrograms` during which new pods are assumed
    /// to get the TC programs. The agent writes that setting every second, so an older timestamp means
    /// that the agent may have stopped.
    const MAX_AGE_NS: u64 = 2_000_000_000;

    /// Creates the value which says that every pod that existed at `monotonic_ns` has the TC programs
    /// on its veth. `attaches_at_once` says that the agent attaches the programs as soon as a pod
    /// appears, so that newer pods are assumed to have them too.
    pub const fn new(monotonic_ns: u64, attaches_at_once: bool) -> Self {
        Self(monotonic_ns & !Self::COVERS_NEW_PODS | attaches_at_once as u64)
    }

    /// Returns a copy that no longer assumes that new pods get the TC programs on their veth. Only the
    /// pods that existed at the value's timestamp then count as having them.
    #[must_use]
    pub const fn excluding_future_pods(self) -> Self {
        Self::new(self.0, false)
    }

    /// Returns whether a pod that was first seen at `first_seen_ns` counts as having the TC programs on
    /// its veth at `now_ns`.
    #[inline(always)]
    pub const fn pod_has_tc_programs(self, first_seen_ns: u64, now_ns: u64) -> bool {
        first_seen_ns < self.0
            || self.0 & Self::COVERS_NEW_PODS != 0 && now_ns < self.0 + Self::MAX_AGE_NS
    }
}

#[cfg(test)]
mod tests {
    use core::net::IpAddr;

    use super::*;

    fn parse_addr(text: &str) -> Addr {
        text.parse::<IpAddr>().unwrap().into()
    }

    #[test]
    fn aliases_stay_in_the_prefix_of_their_family_and_avoid_the_hairpin_source() {
        assert_eq!(frontend_alias_prefix(Family::V4), parse_addr("247.78.0.0"));
        assert_eq!(frontend_alias_prefix(Family::V6), parse_addr("100::6e61:0"));
        for host in 0..=u16::MAX {
            let [high, low] = host.to_be_bytes();
            for text in [format!("10.96.{high}.{low}"), format!("fd00::{host:x}")] {
                let addr = parse_addr(&text);
                let alias = candidate_frontend_alias_addr(&addr, ALIAS_CANDIDATES - 1);
                assert!(
                    is_frontend_alias_addr(&alias) && !is_frontend_alias_addr(&addr),
                    "{text}"
                );
                assert_eq!(alias.family(), addr.family());
                assert_ne!(alias, snat_addr_for_host_process_flows(addr.family()));
            }
        }
    }

    #[test]
    fn a_new_pod_is_covered_only_while_the_agent_keeps_reporting() {
        const SECOND: u64 = 1_000_000_000;
        let report = PodsWithTcPrograms::new(10 * SECOND, true);
        assert!(report.pod_has_tc_programs(9 * SECOND, 100 * SECOND));
        assert!(report.pod_has_tc_programs(11 * SECOND, 11 * SECOND));
        assert!(!report.pod_has_tc_programs(11 * SECOND, 13 * SECOND));
        let at_exit = report.excluding_future_pods();
        assert!(!at_exit.pod_has_tc_programs(11 * SECOND, 11 * SECOND));
        assert!(!PodsWithTcPrograms::NONE.pod_has_tc_programs(SECOND, SECOND));
    }
}
