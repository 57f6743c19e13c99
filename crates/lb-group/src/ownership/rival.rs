//! The other hosts that answer for an address, and the rule that decides who yields.
//!
//! Gossip shows a rival that is a live member. ARP and NDP show all others: a member that is cut off
//! from gossip, a node that was never heard, MetalLB's speaker during a migration, or a foreign host.
//!
//! - If the rival is a node, the Service keeps its address, and the elected node waits. In
//!   Kubernetes, during the first two minutes after an agent starts, a Service also keeps its
//!   address while the MAC address of some node is still unknown.
//! - An owner does not defend its address against MetalLB's speaker on another node. It keeps
//!   answering, and announces the address again when that speaker stops.
//! - If two owners meet after a partition and still cannot gossip, the first in the election's hash
//!   order keeps the address.

use std::{
    net::IpAddr,
    time::{Duration, Instant},
};

use lb_findings::{Finding, FindingId};
use lb_model::{
    Mac,
    timers::{CONFIRMATION_DELAY, RELEASE_TIMEOUT},
};

use super::inputs::OwnershipContext;

/// Delays after which this node gives up an address if a node that is not a gossip member answers ARP
/// or NDP for it too. The first delay applies if this node has the higher gossip address of the two,
/// the second if it has the lower. This node yields in both cases, because the other node may follow a
/// different rule or may not have noticed the conflict.
const UNHEARD_NODE_YIELD_DELAYS: [Duration; 2] = [Duration::from_secs(2), Duration::from_secs(6)];

/// Another host that answers ARP or NDP for an address, although it does not announce that address by
/// gossip.
#[derive(Clone, Debug)]
pub(super) struct ConflictingHost {
    pub(super) mac: Mac,
    pub(super) identity: HostIdentity,
    /// Whether the host answers for the address while this node announces it too. False if this node
    /// does not announce it there, as when the conflict probe found the host first.
    pub(super) is_announced_by_both: bool,
    /// The time at which the host was identified.
    pub(super) identified_at: Instant,
    /// The time at which to probe again whether the host still has the address. `None` if the host is a
    /// node, because nodes are polled continuously.
    pub(super) reprobe_at: Option<Instant>,
}

/// The kind of host behind a MAC address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum HostIdentity {
    /// A present or former member.
    Member(String),
    /// A node that is listed in the configuration or in `--join`, but is unknown to gossip. Contains
    /// its name and IP address.
    UnheardNode(String, IpAddr),
    /// A host that may be a node.
    Unidentified,
    /// A host outside the cluster, so no Service can have the address.
    Foreign,
}

/// The evidence that another host announces an address.
#[derive(Clone, Copy)]
pub(super) enum OtherAnnouncer<'a> {
    Claimants(&'a [&'a String]),
    ConflictingHost(&'a HostIdentity),
}

/// Returns the time for which this node keeps announcing `ip` while another host does too, or `None` if
/// it never gives the address up. Two nodes in conflict never yield at the same time.
pub(super) fn delay_before_yielding_address(
    ip: IpAddr,
    rival: OtherAnnouncer<'_>,
    situation: &OwnershipContext<'_>,
) -> Option<Duration> {
    match rival {
        // Members with different configurations may each elect themselves.
        OtherAnnouncer::Claimants(names) => {
            (!situation.this_node_ranks_before(names, ip)).then_some(RELEASE_TIMEOUT)
        }
        OtherAnnouncer::ConflictingHost(_) if !situation.settings.detects_address_conflicts => None,
        // On a live member, the responder is other software, such as MetalLB.
        OtherAnnouncer::ConflictingHost(HostIdentity::Member(name)) => {
            (situation.has_member_failed(name) && !situation.this_node_ranks_before(&[name], ip))
                .then_some(CONFIRMATION_DELAY)
        }
        OtherAnnouncer::ConflictingHost(HostIdentity::UnheardNode(_, address)) => {
            let local_address = situation.inputs.host.gossip_address?;
            Some(UNHEARD_NODE_YIELD_DELAYS[usize::from(local_address < *address)])
        }
        OtherAnnouncer::ConflictingHost(HostIdentity::Unidentified | HostIdentity::Foreign) => None,
    }
}

impl ConflictingHost {
    /// Returns the name of the node that answers, if it is one.
    pub(super) const fn node_name(&self) -> Option<&String> {
        match &self.identity {
            HostIdentity::Member(name) | HostIdentity::UnheardNode(name, _) => Some(name),
            HostIdentity::Unidentified | HostIdentity::Foreign => None,
        }
    }

    /// Returns the node's name, or else a description of the host.
    pub(super) fn describe_host(&self) -> String {
        let describe_mac = || format!("the host with the hardware address {}", self.mac);
        self.node_name().cloned().unwrap_or_else(describe_mac)
    }

    /// Returns the finding that this other host answers for `ip`. It says whether the
    /// address is therefore announced twice, only on some interfaces, or not at all.
    pub(super) fn report_conflict(&self, ip: IpAddr, is_announced: bool) -> Finding {
        let status = match (self.is_announced_by_both, is_announced) {
            (true, _) => "announced twice",
            (false, true) => "not announced on every interface",
            (false, false) => "not announced",
        };
        match self.node_name() {
            Some(node) => Finding::new(
                FindingId::AddressHeldByNode,
                ip,
                format!(
                    "{ip} is {status}: node {node} answers for it, but no agent there announces it"
                ),
            ),
            None => Finding::new(
                FindingId::AddressInUse,
                ip,
                format!("{ip} is {status}: {} uses it", self.describe_host()),
            ),
        }
    }
}
