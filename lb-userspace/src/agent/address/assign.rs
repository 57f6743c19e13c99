//! The addresses of services of type LoadBalancer.

use std::{collections::BTreeMap, path::Path};

use lb_model::{Balancer, BalancerName, Desired, ServiceName};

use crate::{
    agent::{peer::members::Cluster, persist::Memory, source::Wanted},
    control::{Pools, Service},
    ipam::{self, Assignment, Authority, Lessee, Refusal},
};

/// What was assigned last, and whether it is written down.
#[derive(Debug, Default)]
pub(crate) struct Addresses {
    /// None before the first valid source.
    pub(crate) assignment: Option<Assignment>,
    /// The DHCP clients that it needs.
    pub(crate) lessees: BTreeMap<String, Lessee>,
    /// What it was made of, where this node, alone, or the source itself gave the addresses.
    of: Option<Desired>,
    /// Why the file does not hold it, if so. It is tried again while there is a reason.
    unsaved: Option<String>,
    /// Another node was to give addresses out when that was looked at last.
    pub(crate) waits: bool,
}

impl Addresses {
    /// What services have as addresses, before anything that only this node knows.
    pub(crate) fn assigned(&self) -> Option<&Desired> {
        self.assignment.as_ref().map(|it| &it.desired)
    }

    /// Gives addresses to those that are wanted, and writes down in `memory` who has which before
    /// anything of it is in force.
    pub(crate) fn assign(
        &mut self,
        wanted: &Wanted,
        cluster: &Cluster,
        memory: &mut Memory,
        state_dir: &Path,
    ) {
        let Some(desired) = &wanted.desired else {
            return;
        };
        let known = cluster.merged_ledger(&memory.addresses);
        let authority = cluster.authority(&cluster.view, wanted);
        let settled = matches!(authority, Authority::This | Authority::Source);
        if let Some(assignment) = &mut self.assignment
            && let Some(before) = &mut self.of
            && settled
            && assignment.ledger == known
            && assignment.follow(before, desired)
        {
            assignment.desired.serve_alike();
            before.clone_from(desired);
            return;
        }
        self.waits = matches!(authority, Authority::Other(_));
        let mut assignment = ipam::assign(desired, &known, authority);
        self.of = settled.then(|| desired.clone());
        for change in &assignment.changes {
            tracing::info!("{change}");
        }
        assignment.desired.serve_alike();
        let before = self.assignment.take().unwrap_or_default();
        for (interface, now) in &desired.learned.prefixes {
            if before
                .desired
                .learned
                .prefixes
                .get(interface)
                .map_or(&[][..], Vec::as_slice)
                != now
            {
                tracing::info!("the IPv6 prefixes of {interface} are {now:?}");
            }
        }
        for (name, why) in &assignment.refused {
            match why {
                _ if before.refused.get(name) == Some(why) => {}
                // It takes a moment.
                Refusal::NotGiven | Refusal::Leasing => {
                    tracing::info!("{name} has no address: {why}");
                }
                _ => tracing::warn!("{name} has no address: {why}"),
            }
        }
        for (name, why) in &assignment.lacking {
            if !before.lacking.contains_key(name) {
                tracing::warn!("{name}: {why}");
            }
        }
        for it in assignment.displaced.difference(&before.displaced) {
            tracing::warn!("{it}");
        }
        if assignment.ledger != memory.addresses {
            memory.addresses = assignment.ledger.clone();
            self.save(memory, state_dir);
        }
        self.lessees = ipam::lessees(&assignment);
        self.assignment = Some(assignment);
    }

    /// Tries again to write down who has which address, where that failed.
    pub(crate) fn retry(&mut self, memory: &Memory, state_dir: &Path) {
        if self.unsaved.is_some() {
            self.save(memory, state_dir);
        }
    }

    /// Writes `memory` down; a failure is shown and tried again.
    pub(crate) fn save(&mut self, memory: &Memory, state_dir: &Path) {
        let saved = memory.save(state_dir);
        let failure = saved.err().map(|error| {
            format!(
                "the assigned addresses cannot be saved, so the next agent may assign others: \
                     {error}"
            )
        });
        if let Some(failure) = &failure
            && self.unsaved.as_ref() != Some(failure)
        {
            tracing::error!("{failure}; trying again");
        }
        self.unsaved = failure;
    }

    /// Who has no address, and what else is not as somebody wants it.
    pub(crate) fn warnings(&self) -> impl Iterator<Item = String> {
        let assignment = self.assignment.iter();
        let assigned = assignment.flat_map(|it| {
            let refused = it.refused.iter();
            let refused = refused.map(|(name, why)| format!("{name} has no address: {why}"));
            let lacking = it
                .lacking
                .iter()
                .map(|(name, why)| format!("{name}: {why}"));
            let displaced = it.displaced.iter().map(ToString::to_string);
            refused.chain(lacking).chain(displaced)
        });
        assigned.chain(self.unsaved.clone())
    }

    /// The pools for the CLI.
    pub(crate) fn pools(&self) -> anyhow::Result<Pools> {
        let assignment = self.assignment.as_ref();
        assignment.map(Pools::from).ok_or_else(|| {
            anyhow::anyhow!(
                "no valid configuration is in force, so there are no pools to show; see `naru \
                 status`"
            )
        })
    }

    /// Says of services which of them lack an address, and adds those that nothing serves
    /// for the lack of one.
    pub(crate) fn tell_lacking(&self, wanted: Option<&Desired>, services: &mut Vec<Service>) {
        let (Some(wanted), Some(assignment)) = (wanted, &self.assignment) else {
            return;
        };
        let ports = |name: &BalancerName| {
            let balancer: Option<&Balancer> = wanted.balancers.get(name);
            balancer.into_iter().flat_map(|it| it.ports.keys())
        };
        let refused = assignment.refused.iter();
        let refused: BTreeMap<&ServiceName, String> = refused
            .flat_map(|(name, why)| ports(name).map(move |port| (port, why.to_string())))
            .collect();
        for (name, why) in refused {
            let mut listed = false;
            for row in services.iter_mut().filter(|row| row.name == name.0) {
                row.without_address = Some(why.clone());
                listed = true;
            }
            if let Some(service) = wanted.services.get(name).filter(|_| !listed) {
                services.push(Service::idle(name, service, why));
            }
        }
    }
}
