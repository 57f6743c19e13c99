//! Keeps the host's routes for questions in place, and asks the kernel whether they work.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::IpAddr,
};

use ipnet::IpNet;
use lb_common::firewall::QUESTION_TOS;
use lb_linux::net::{NetworkSnapshot, QuestionRoutes, is_question_delivered};

/// The number of addresses of each family that a check covers. Rules rarely tell the virtual IPs apart.
const MAX_CHECKED_VIPS: usize = 32;

#[derive(Default)]
pub(super) struct QuestionRouting {
    wanted: QuestionRoutes,
    /// Whether the last attempt has given the host the wanted routes.
    is_synced: bool,
    error: Option<io::Error>,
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

    /// Gives the host exactly the `wanted` routes.
    pub(super) fn sync(&mut self, wanted: QuestionRoutes) {
        if !self.is_synced || wanted != self.wanted {
            self.wanted = wanted;
            self.record_result(self.wanted.sync_routes_and_rules());
        }
    }

    /// Records that the routes have gone with the end point.
    pub(super) fn forget_routes(&mut self) {
        (self.wanted, self.is_synced, self.error) = (QuestionRoutes::default(), false, None);
        self.misrouted.clear();
    }

    /// Gives the rules their places again, after one of the host's has changed.
    pub(super) fn follow_rules(&mut self) {
        if self.is_synced && !self.wanted.vips.is_empty() {
            self.record_result(self.wanted.sync_rules());
        }
    }

    /// Makes the next [`Self::sync`] restore the routes if somebody may have deleted one. A lookup cannot show a hidden
    /// route, but a host with those has a table `local` of its own, which is cheap to list.
    pub(super) fn look_for_damage(&mut self) {
        self.check_routes();
        self.is_synced &= self.suspects.is_empty() && !self.wanted.needs_hidden_routes;
    }

    /// Returns why the host can never have the routes. After any other error the frontends keep asking, so that a race
    /// with another program lets no banned client in.
    pub(super) fn find_obstacle(&self) -> Option<String> {
        let error = self.error.as_ref()?;
        (error.kind() == io::ErrorKind::Unsupported)
            .then(|| format!("a virtual IP can get no route to INPUT: {error}"))
    }

    /// Returns the command that shows where the questions for `vip` go, if they miss INPUT.
    pub(super) fn find_misrouting(&self, vip: IpAddr) -> Option<&str> {
        self.misrouted.get(&vip).map(String::as_str)
    }

    fn record_result(&mut self, result: io::Result<()>) {
        let error = result.err();
        let [previous, current] =
            [&self.error, &error].map(|error| error.as_ref().map(ToString::to_string));
        if let Some(current) = current.filter(|current| previous.as_ref() != Some(current)) {
            tracing::warn!("routing the questions to the host's firewall: {current}");
        }
        (self.is_synced, self.error) = (error.is_none(), error);
    }

    fn check_routes(&mut self) {
        // IPv4 addresses sort first.
        let vips = &self.wanted.vips;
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
            .filter_map(|&vip| Some((vip, self.check_route(vip)?)));
        let mut misrouted = BTreeMap::from_iter(misrouted);
        let previous = std::mem::replace(&mut self.suspects, misrouted.keys().copied().collect());
        misrouted.retain(|vip, _| previous.contains(vip));
        self.misrouted = misrouted;
    }

    /// Returns the command that repeats the lookup, if the question of a neighbour on the address's LAN misses INPUT.
    /// For an address outside the host's subnets, a packet of the host itself stands in.
    fn check_route(&self, vip: IpAddr) -> Option<String> {
        let lan = self.lans.iter().find(|(subnet, ..)| subnet.contains(&vip));
        let client = lan.and_then(|(subnet, index, name)| {
            let is_neighbour = |ip: &IpAddr| {
                *ip != subnet.network()
                    && !self.host_addresses.contains(ip)
                    && !self.wanted.vips.contains(ip)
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
