//! What keeps clients from being served: the first that `naru status` shows.

use std::net::IpAddr;

use lb_model::{Service, ServiceName};

use crate::{
    agent::state::State,
    control::{Trouble, TroubleKind},
};

/// So many backends of a service are named at most, with what is wrong.
const NAMED: usize = 3;

impl State {
    /// All that the status warns of.
    pub(crate) fn warnings(&self) -> Vec<String> {
        let failures = self.warnings.failures.iter();
        let failures = failures.chain(self.in_force.lacking.values());
        let failures = failures.chain(&self.peers.failure);
        let failures = failures.chain(&self.warnings.found).cloned();
        let more = self.addresses.warnings().chain(self.drained_and_gone());
        let conflicts = self.conflicts().map(|(_, it)| it);
        let nobodys = self.ownership.unannounced.iter();
        let conflicts = conflicts.chain(nobodys.map(|(_, why)| why.to_owned()));
        let doubts = self.trips.doubts().map(|(_, why)| why.to_owned());
        let more = more.chain(self.ownership.contests()).chain(conflicts);
        let more = more.chain(doubts).chain(self.leases.warnings());
        let outages = self.routers.outages().map(|it| it.text);
        failures.chain(more).chain(outages).collect()
    }

    /// Who is drained and not there: what was forgotten would surprise later.
    fn drained_and_gone(&self) -> impl Iterator<Item = String> {
        let gone = self.memory.drained.iter();
        let gone = gone.filter(|target| !target.is_known(&self.in_force.desired));
        gone.map(|target| {
            format!(
                "{target} is drained, but there is no such backend now; if it returns, it takes no \
                 new flows; `naru drain {target} --undo` removes the entry"
            )
        })
    }

    /// The services and addresses that clients do not reach.
    pub(crate) fn troubles(&self) -> Vec<Trouble> {
        let services = self.in_force.desired.services.iter();
        let unserved = services.filter(|(_, it)| it.protocol().is_some() && !it.is_served());
        let unserved = unserved.map(|(name, service)| Trouble {
            kind: TroubleKind::NoBackend,
            subject: name.to_string(),
            text: self.why_unserved(name, service),
        });
        let nobodys = self.ownership.unannounced.iter();
        let nobodys = nobodys.map(|(ip, why)| {
            let here = self.trips.why_dead(ip);
            let here = here.map_or_else(String::new, |why| format!(". On this node, {why}"));
            (
                ip,
                format!("{why}; `naru owner {ip}` shows each node{here}"),
            )
        });
        let doubts = self.trips.doubts();
        let doubts = doubts.filter(|(ip, _)| self.ownership.claims.contains_key(ip));
        let doubts = doubts.map(|(ip, why)| (ip, why.to_owned()));
        let unanswered = nobodys.chain(self.conflicts()).chain(doubts);
        let unanswered = unanswered.filter(|(ip, _)| self.has_backends(*ip));
        let unanswered = unanswered.map(|(ip, text)| Trouble {
            kind: TroubleKind::Unanswered,
            subject: ip.to_string(),
            text,
        });
        let outages = self.routers.outages().filter(|it| it.is_total);
        let outages = outages.map(|it| Trouble {
            kind: TroubleKind::SessionDown,
            subject: it.router,
            text: it.text,
        });
        unserved.chain(unanswered).chain(outages).collect()
    }

    /// Whether an address has a service with a backend. Without any it is not announced, and the
    /// services say why.
    fn has_backends(&self, ip: IpAddr) -> bool {
        let mut services = self.in_force.desired.services.values();
        services.any(|it| it.is_served() && it.frontends.iter().any(|at| at.addr.ip() == ip))
    }

    fn why_unserved(&self, name: &ServiceName, service: &Service) -> String {
        let refused =
            format!("{name} has no backend that takes connections, so clients cannot connect");
        if service.endpoints.is_empty() {
            return format!(
                "{refused}: it has no endpoints; start its pods, or correct the \
                 Service's name in its EndpointSlice"
            );
        }
        let each = service.endpoints.iter().take(NAMED).map(|(&at, endpoint)| {
            let mut drained = self.memory.drained.iter();
            if let Some(target) = drained.find(|it| it.names(name, at, endpoint)) {
                return format!("{at} is drained (`naru drain {target} --undo`)");
            }
            let vitals = self.health.ledger.get(&(name.clone(), at));
            let error = vitals.and_then(|it| it.error.as_ref());
            match (self.condition(name, at, endpoint), error) {
                ("unhealthy", Some(error)) => format!("{at} is unhealthy ({error})"),
                ("lost", _) => format!("{at} is on a node that does not answer"),
                ("ready", _) => format!("{at} has weight 0"),
                (condition, _) => format!("{at} is {condition}"),
            }
        });
        let each: Vec<String> = each.collect();
        let more = match service.endpoints.len().saturating_sub(NAMED) {
            0 => String::new(),
            more => format!(", and {more} more"),
        };
        format!(
            "{refused}: {}{more}; bring one back, or add another",
            each.join(", ")
        )
    }
}
