//! Asks the kernel whether the host's routes take the questions to INPUT.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use ipnet::IpNet;
use lb_common::firewall::QUESTION_TOS;
use lb_linux::net::{NetworkSnapshot, is_question_delivered};

/// The number of addresses of each family that a check covers. Rules rarely tell the virtual IPs apart.
const MAX_CHECKED_VIPS: usize = 32;

#[derive(Default)]
pub(super) struct QuestionRouting {
    /// The subnets of the interfaces with a carrier, each with the interface's index and name.
    lans: Vec<(IpNet, u32, String)>,
    host_addresses: BTreeSet<IpAddr>,
    /// The virtual IPs whose questions have missed INPUT in the last check.
    suspects: BTreeSet<IpAddr>,
    /// The virtual IPs that have failed the last two checks, each with the command that shows their route. One check may precede a
    /// repair, or name an interface that has just lost its address.
    misrouted: BTreeMap<IpAddr, String>,
}

impl QuestionRouting {
    pub(super) fn follow_network(&mut self, snapshot: &NetworkSnapshot) {
        let links = snapshot
            .links
            .values()
            .filter(|link| link.carrier && !link.is_host_only());
        let lans = links.flat_map(|link| {
            (snapshot.subnets(link.index)).map(|subnet| (subnet, link.index, link.name.clone()))
        });
        self.lans = lans.collect();
        self.host_addresses = snapshot.host_addresses();
    }

    /// Returns the command that shows where the questions for `vip` go, if they miss INPUT.
    pub(super) fn find_misrouting(&self, vip: IpAddr) -> Option<&str> {
        self.misrouted.get(&vip).map(String::as_str)
    }

    /// Looks up the routes of a sample of `vips`. Returns whether any has failed, as after somebody has deleted it.
    pub(super) fn look_for_damage(&mut self, vips: &BTreeSet<IpAddr>) -> bool {
        // IPv4 addresses sort first.
        let ipv4 = vips
            .iter()
            .take_while(|vip| vip.is_ipv4())
            .take(MAX_CHECKED_VIPS);
        let ipv6 = vips
            .iter()
            .rev()
            .take_while(|vip| vip.is_ipv6())
            .take(MAX_CHECKED_VIPS);
        let misrouted = ipv4
            .chain(ipv6)
            .filter_map(|&vip| Some((vip, self.check_route(vip, vips)?)));
        let mut misrouted = BTreeMap::from_iter(misrouted);
        let previous = std::mem::replace(&mut self.suspects, misrouted.keys().copied().collect());
        misrouted.retain(|vip, _| previous.contains(vip));
        self.misrouted = misrouted;
        !self.suspects.is_empty()
    }

    /// Returns the command that repeats the lookup, if the question of a neighbour on the address's LAN misses INPUT.
    /// For an address outside the host's subnets, a packet of the host itself stands in.
    fn check_route(&self, vip: IpAddr, vips: &BTreeSet<IpAddr>) -> Option<String> {
        let lan = self.lans.iter().find(|(subnet, ..)| subnet.contains(&vip));
        let client = lan.and_then(|(subnet, index, name)| {
            let is_neighbour = |ip: &IpAddr| {
                *ip != subnet.network() && !self.host_addresses.contains(ip) && !vips.contains(ip)
            };
            Some((subnet.hosts().find(is_neighbour)?, *index, name))
        });
        let delivered = is_question_delivered(vip, client.map(|(ip, index, _)| (ip, index)));
        let delivered = delivered.inspect_err(|error| tracing::debug!("looking up {vip}: {error}"));
        (!delivered.ok()?).then(|| {
            let origin = client.map(|(ip, _, name)| format!(" from {ip} iif {name}"));
            format!(
                "ip route get {vip} tos {QUESTION_TOS:#x}{}",
                origin.unwrap_or_default()
            )
        })
    }
}
