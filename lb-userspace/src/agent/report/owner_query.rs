//! Who announces which address, for the CLI.

use std::{collections::BTreeMap, net::IpAddr};

use crate::{
    agent::state::State,
    control::{MemberStatus, Members, Owner},
    election::{self, Nobody, Standing},
};

impl State {
    /// The election for one address among these nodes, or among those that are there.
    pub(crate) fn owner(&self, ip: IpAddr, nodes: Option<&[String]>) -> Owner {
        let there = self.ownership.members(&self.cluster);
        let members: BTreeMap<String, Standing> = match nodes {
            None => there,
            Some(nodes) => {
                let standing = |name: &String| there.get(name).cloned().unwrap_or_default();
                nodes.iter().map(|it| (it.clone(), standing(it))).collect()
            }
        };
        let announceable = self.announceable();
        let ballot = self.ballot(&announceable);
        let subject = ballot.subjects().remove(&ip);
        let field = ballot.field(&members);
        let mut owner = match &subject {
            Some(subject) => {
                let mut outcome = election::elect(subject, &field);
                let mut told = ballot.assigned.iter().flat_map(|it| it.routes_of(ip));
                if outcome.winner == Err(Nobody::NotAdvertised) && told.next().is_some() {
                    outcome.winner = Err(Nobody::Routed);
                }
                Owner::new(ip, Some(subject), &outcome)
            }
            None => Owner::new(
                ip,
                None,
                &election::elect(&election::Subject::bare(ip), &field),
            ),
        };
        if nodes.is_none() {
            owner.is_seen();
            if let Some((_, why)) = self.conflicts().find(|(address, _)| *address == ip) {
                owner.explain(&self.options.node, why);
            }
            owner.add_missing(field.nodes.keys(), subject.as_ref().map_or(ip, |it| it.key));
        }
        let reason = self.ownership.proofs.reason(ip);
        let reason = reason.or_else(|| self.trips.why_dead(ip));
        let reason = reason
            .unwrap_or("all its backends are drained, unhealthy or gone; see `naru backends`");
        owner.explain_withheld(&self.options.node, reason);
        owner
    }

    /// Who is there, for the status; none for a node that is alone on purpose.
    pub(crate) fn gossip_status(&self) -> Option<Members> {
        let membership = self.cluster.membership.as_ref()?;
        let view = &self.cluster.view;
        let counters = membership.counters();
        let standings = self.ownership.members(&self.cluster);
        Some(Members {
            running: membership.is_running(),
            settled: view.settled,
            members: view
                .members
                .iter()
                .map(|(name, it)| {
                    // Of itself a node knows more than it tells others.
                    let standing = standings.get(name).unwrap_or(&it.words.standing);
                    (name.clone(), MemberStatus::new(it.address, standing))
                })
                .collect(),
            lost: view.lost.iter().cloned().collect(),
            received: counters.received(),
            sent: counters.sent(),
            rejected: counters.rejected(),
            oversized: counters.oversized(),
        })
    }
}
