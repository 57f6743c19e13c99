//! Reads the host's rules, and decides for each frontend whether its new flows must ask them.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::IpAddr,
};

use ipnet::IpNet;
use lb_common::{Frontend, Protocol};
use lb_linux::net::nftables::{
    EPHEMERAL_PORT, FilterStage, FilterTracer, Interface, PacketKind, PossibleEffects, TracedPacket,
};

use crate::host::rule_job::RuleCheck;

/// The one obstacle that also applies to the host's own addresses.
const LATE_VERDICT: &str =
    "a rule hands packets to a queue or to SYNPROXY, whose verdict comes too late";

/// The inputs of a review.
#[derive(PartialEq)]
pub(super) struct RuleReview {
    pub(super) last_stage: FilterStage,
    pub(super) network: HostFacts,
    /// The frontends, each with whether its address is a virtual IP that the host lacks.
    pub(super) frontends: Vec<(Frontend, bool)>,
}

/// The facts about the host's interfaces that a review needs.
#[derive(Clone, Default, PartialEq)]
pub(super) struct HostFacts {
    /// The interfaces on which clients may arrive.
    pub(super) entrances: Vec<Interface>,
    /// The subnets of the interfaces that `--interface` leaves without the programs.
    pub(super) subnets_without_programs: Vec<IpNet>,
}

/// The result of a review.
#[derive(Default)]
pub(super) struct Reviewed {
    /// The effects of the rules on any incoming packet.
    pub(super) effects: PossibleEffects,
    /// The frontends that ask nothing. One without an obstacle has no rule that can stop its clients.
    pub(super) spared: BTreeMap<Frontend, Option<&'static str>>,
}

impl Reviewed {
    /// Returns the spared frontends, without those that were spared as virtual IPs but are on `host_addresses` now.
    pub(super) fn list_spared(&self, host_addresses: &BTreeSet<IpAddr>) -> BTreeSet<Frontend> {
        let spared = self.spared.iter().filter(|(frontend, obstacle)| {
            obstacle.is_none_or(|obstacle| obstacle == LATE_VERDICT)
                || !host_addresses.contains(&frontend.addr.to_ip())
        });
        spared.map(|(frontend, _)| *frontend).collect()
    }
}

impl RuleCheck for RuleReview {
    type Output = Reviewed;

    fn check_rules(&self, tracer: &mut FilterTracer) -> io::Result<Reviewed> {
        let effects = tracer.find_possible_effects(None, self.last_stage)?;
        let mut spared = BTreeMap::new();
        for &(frontend, is_virtual) in self.frontends.iter().filter(|_| effects.may_stop) {
            let (mut may_stop, mut obstacle) = (false, None);
            for ingress in &self.network.entrances {
                let packet = build_first_packet(&frontend, ingress);
                let own = tracer.find_possible_effects(packet.as_ref(), self.last_stage)?;
                let vip = is_virtual.then(|| frontend.addr.to_ip());
                may_stop |= own.may_stop;
                obstacle = obstacle.or(self.find_obstacle(own, vip));
            }
            if !may_stop || obstacle.is_some() {
                spared.insert(frontend, obstacle.filter(|_| may_stop));
            }
        }
        Ok(Reviewed { effects, spared })
    }
}

impl RuleReview {
    /// Returns the reason for which a question would keep out clients that the rules admit, or disturb the LAN.
    fn find_obstacle(&self, effects: PossibleEffects, vip: Option<IpAddr>) -> Option<&'static str> {
        if effects.may_defer {
            return Some(LATE_VERDICT);
        }
        let vip = vip.filter(|_| self.last_stage == FilterStage::Input)?;
        let mut subnets = self.network.subnets_without_programs.iter();
        if effects.may_set_tos {
            Some("a rule changes the DSCP, by which the questions for a virtual IP get to INPUT")
        } else if effects.tests_address_of_interface || effects.tests_address_type && vip.is_ipv6()
        {
            Some("a rule expects an address that is on an interface, which a virtual IP is not")
        } else if vip.is_ipv4() && subnets.any(|subnet| subnet.contains(&vip)) {
            Some(
                "an interface that --interface leaves out would then answer ARP probes for the virtual IP",
            )
        } else {
            None
        }
    }
}

/// Returns `None` for a port range, which is judged like any packet.
fn build_first_packet(frontend: &Frontend, ingress: &Interface) -> Option<TracedPacket> {
    let ip = frontend.addr.to_ip();
    Some(TracedPacket {
        ingress: Some(ingress.clone()),
        egress: None,
        sources: IpNet::new_assert(ip, 0).trunc(),
        source_port: EPHEMERAL_PORT,
        destination: (ip, frontend.port.get()).into(),
        dnat_to: None,
        protocol: Protocol::from_number(frontend.protocol).filter(|_| !frontend.is_range())?,
        kind: PacketKind::First,
    })
}
