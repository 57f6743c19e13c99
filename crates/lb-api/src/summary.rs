//! Summarizes a status for people. `naru status`, `naru top` and the status page share these words.

use std::{collections::BTreeMap, net::IpAddr};

use crate::Status;
use itertools::Itertools;
use lb_findings::{Cause, group_by_cause};
use lb_model::label_service;

impl Status {
    /// Returns the findings for people: those that no other one explains, the most severe first.
    pub fn list_causes(&self) -> Vec<Cause> {
        group_by_cause(self.list_findings().iter())
    }

    /// Returns the text of a cause, which ends with its remedy. It names the node that has found it, unless that is
    /// this one, and the first of the other objects that it affects.
    pub fn describe_cause(&self, cause: &Cause) -> String {
        let mut finding = cause.finding.clone();
        let subjects = cause.effects.iter().map(|effect| &effect.subject);
        let mut affected = subjects
            .filter(|subject| **subject != cause.finding.subject)
            .unique();
        if let Some(first) = affected.next().map(|subject| label_service(subject)) {
            finding.cause += &match affected.count() {
                0 => format!(" (affects {first})"),
                more => format!(" (affects {first} and {more} more)"),
            };
        }
        match finding.node == self.node_name {
            true => finding.to_string(),
            false => format!("on node {}, {finding}", finding.node),
        }
    }

    /// Returns the node that announces each address by ARP or NDP.
    pub fn list_owners(&self) -> BTreeMap<IpAddr, &String> {
        let own = self
            .announced_vips
            .iter()
            .filter(|claim| claim.state == "answering");
        let members = self.gossip.iter().flat_map(|gossip| &gossip.members);
        own.map(|claim| (claim.vip, &self.node_name))
            .chain(
                members.flat_map(|(node, member)| {
                    member.announced_vips.iter().map(move |ip| (*ip, node))
                }),
            )
            .chain(
                self.floating_addresses
                    .iter()
                    .filter_map(|entry| Some((entry.address, entry.owner.as_ref()?))),
            )
            .collect()
    }
}
