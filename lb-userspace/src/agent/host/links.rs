//! The interfaces of this machine, and which of them the programs are attached to.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use ipnet::IpNet;
use lb_common::Family;
use lb_model::{Snat, Surroundings};
use lb_node::{
    datapath::{Attachment, Datapath, DatapathError},
    net::{Link, LinkKind, Snapshot},
};

use super::{
    attach_mode,
    discovery::{Discovery, Evidence, Role},
    interfaces::Interfaces,
};
use crate::agent::Options;

/// As of the last look at the network.
#[derive(Default)]
pub(crate) struct Links {
    /// All of them, by index.
    pub(crate) all: BTreeMap<u32, Link>,
    /// By interface name.
    pub(crate) attachments: BTreeMap<String, Attachment>,
    /// Those that are wanted by name and are not there.
    pub(crate) missing: Vec<String>,
    pub(crate) discovery: Discovery,
    /// The interfaces to attach to, by index.
    roles: BTreeMap<u32, Role>,
    /// The subnets of those interfaces, except those of pod overlays.
    subnets: Vec<(u32, IpNet)>,
    /// SNAT addresses for interfaces that have no address of their own: the source of their routes.
    sources: BTreeMap<(u32, Family), IpAddr>,
}

/// An interface that could not be attached to.
pub(crate) struct Failure {
    pub(crate) text: String,
    /// Whether a starting agent must exit. It must not for an interface that it has merely discovered.
    pub(crate) is_fatal: bool,
}

impl Links {
    /// The indices of those that the programs are attached to.
    pub(crate) fn attached(&self) -> BTreeSet<u32> {
        self.attachments.values().map(|it| it.ifindex).collect()
    }

    /// Returns the interfaces to attach to, whether or not that has succeeded.
    pub(crate) fn selected(&self) -> impl Iterator<Item = u32> {
        self.roles.keys().copied()
    }

    /// Whether clients can be behind a selected interface.
    pub(crate) fn faces_clients(&self, index: u32) -> bool {
        self.roles.get(&index) >= Some(&Role::Subnet)
    }

    /// Returns the attached interfaces that clients can be behind.
    pub(crate) fn client_facing(&self) -> BTreeSet<u32> {
        let mut attached = self.attached();
        attached.retain(|index| self.faces_clients(*index));
        attached
    }

    /// Returns the client-facing ones of `interfaces`, uplinks first: BGP takes its router ID from the
    /// first, and that must not change when another interface is discovered.
    pub(crate) fn uplinks_first(&self, interfaces: &BTreeSet<u32>) -> Vec<u32> {
        let mut ordered: Vec<u32> = interfaces.iter().copied().collect();
        ordered.retain(|index| self.faces_clients(*index));
        ordered.sort_by_key(|index| self.roles.get(index) != Some(&Role::Uplink));
        ordered
    }

    /// Returns the attached interfaces on which an address may be announced, by name and index.
    pub(crate) fn announcing(&self, ip: IpAddr) -> impl Iterator<Item = (&str, u32)> {
        let takes_all = |index| self.roles.get(&index) >= Some(&Role::Advertised);
        let is_covered = self.on_link(ip).any(takes_all);
        let attachments = self.attachments.values();
        attachments
            .map(|attachment| (attachment.interface.as_str(), attachment.ifindex))
            .filter(move |(_, index)| {
                takes_all(*index) || !is_covered && self.on_link(ip).any(|other| other == *index)
            })
    }

    /// Returns those of the `announcing` interfaces of which one must be up for an address to be served.
    /// If a discovered interface has the address in its subnet, the uplink is no substitute.
    pub(crate) fn essential(&self, ip: IpAddr, mut announcing: BTreeSet<u32>) -> BTreeSet<u32> {
        let is_discovered = |index: &u32| self.roles.get(index) < Some(&Role::Uplink);
        if announcing.iter().any(is_discovered) {
            let on_link: BTreeSet<u32> = self.on_link(ip).collect();
            if !on_link.is_disjoint(&announcing) {
                announcing.retain(|index| on_link.contains(index));
            }
        }
        announcing
    }

    fn on_link(&self, ip: IpAddr) -> impl Iterator<Item = u32> {
        let subnets = self.subnets.iter();
        subnets.filter_map(move |(index, subnet)| subnet.contains(&ip).then_some(*index))
    }

    /// Decides which interfaces to attach to.
    pub(crate) fn select(
        &mut self,
        wanted: &[Interfaces],
        snapshot: &Snapshot,
        evidence: &Evidence<'_>,
    ) {
        self.roles = self.discovery.select(wanted, snapshot, evidence);
        let is_overlay = |index: &u32| {
            snapshot
                .links
                .get(index)
                .is_some_and(|link| link.static_vxlan)
        };
        self.subnets = self
            .selected()
            .filter(|index| self.faces_clients(*index) || !is_overlay(index))
            .flat_map(|index| snapshot.subnets(index).map(move |subnet| (index, subnet)))
            .collect();
        self.sources.retain(|(index, _), source| {
            self.roles.contains_key(index) && snapshot.has_address(*source)
        });
        for route in evidence.backends.groups.iter().map(|group| &group.route) {
            if let Some((index, source)) = route.egress.zip(route.preferred_source) {
                self.note_source(index, source, snapshot);
            }
        }

        let named = wanted.iter().filter_map(Interfaces::name);
        let mut missing = Vec::new();
        for name in named.chain(self.discovery.missing_default()) {
            if let Err(error) = snapshot.link_named(name) {
                if !self.missing.iter().any(|known| known == name) {
                    tracing::warn!("{error}; waiting for {name} to appear");
                }
                missing.push(name.to_owned());
            }
        }
        self.missing = missing;
    }

    /// Records a possible SNAT address for an interface, if it is a global address of the host.
    pub(crate) fn note_source(&mut self, index: u32, source: IpAddr, snapshot: &Snapshot) {
        let mut addresses = snapshot.addresses.iter();
        if addresses.any(|address| address.addr == source && address.global) {
            self.sources.insert((index, Family::of(source)), source);
        }
    }

    /// Gives interfaces without an address of their own the SNAT address that the kernel would use.
    pub(crate) fn add_sources(&self, surroundings: &mut Surroundings, options: &Options) {
        for (&(index, family), &source) in &self.sources {
            if let Some(device) = surroundings.devices.get_mut(&index) {
                let snat = match family {
                    Family::V4 => &mut device.snat_v4,
                    Family::V6 => &mut device.snat_v6,
                };
                snat.get_or_insert_with(|| Snat::shared(source, options.snat.ports.clone()));
            }
        }
    }

    /// Takes over what is there now; gives what was there before.
    pub(crate) fn follow(&mut self, snapshot: &Snapshot) -> BTreeMap<u32, Link> {
        std::mem::replace(&mut self.all, snapshot.links.clone())
    }

    /// Whether a client-facing interface has its carrier again, after a time without.
    pub(crate) fn has_regained(&self, before: &BTreeMap<u32, Link>) -> bool {
        let mut attached = self.client_facing().into_iter();
        attached.any(|index| match (before.get(&index), self.all.get(&index)) {
            (Some(before), Some(now)) => {
                now.carrier && now.carrier_changes != before.carrier_changes
            }
            // It was made anew.
            (None, Some(now)) => now.carrier && !before.is_empty(),
            (_, None) => false,
        })
    }

    /// Forgets attachments that somebody took away; tells whether there were any.
    pub(crate) fn forget_detached(&mut self, datapath: &Datapath) -> bool {
        let before = self.attachments.len();
        self.attachments.retain(|name, it| {
            let there = datapath.is_attached(it);
            if !there {
                tracing::warn!("the programs on {name} were removed; attaching them again");
            }
            there
        });
        self.attachments.len() < before
    }

    /// Attaches to the selected interfaces that are not attached yet, and detaches from all others.
    pub(crate) fn attach(
        &mut self,
        options: &Options,
        datapath: &mut Datapath,
        snapshot: &Snapshot,
    ) -> Vec<Failure> {
        let mut failures = Vec::new();
        self.attachments.retain(|name, attachment| {
            let link = snapshot.links.get(&attachment.ifindex);
            let exists = link.is_some_and(|link| link.name == *name);
            if !exists {
                tracing::warn!("interface {name} is gone");
            }
            exists && self.roles.contains_key(&attachment.ifindex)
        });
        match datapath.detach_others(&self.selected().collect()) {
            Ok(detached) => {
                for link in detached
                    .iter()
                    .filter_map(|index| snapshot.links.get(index))
                {
                    tracing::info!("detached from {}: no --interface names it", link.name);
                }
            }
            Err(error) => failures.push(Failure {
                text: error.to_string(),
                is_fatal: true,
            }),
        }
        // Backends' interfaces come first: replies must be translated from the first request on.
        let mut selected: Vec<u32> = self.selected().collect();
        selected.sort_by_key(|index| self.roles.get(index).copied());
        for link in selected
            .iter()
            .filter_map(|index| snapshot.links.get(index))
        {
            if self.attachments.contains_key(&link.name) {
                continue;
            }
            let mut outcome = self.attach_one(options, datapath, link);
            if matches!(outcome, Err(DatapathError::Occupied { .. })) && !link.xdp {
                outcome = self.attach_below(options, datapath, link, snapshot);
            }
            failures.extend(outcome.err().map(|error| Failure {
                text: error.to_string(),
                is_fatal: self.roles.get(&link.index) == Some(&Role::Uplink),
            }));
        }
        failures
    }

    fn attach_one(
        &mut self,
        options: &Options,
        datapath: &mut Datapath,
        link: &Link,
    ) -> Result<(), DatapathError> {
        let role = self.roles.get(&link.index).copied();
        let mode = attach_mode::of(options.attach, link, role.unwrap_or(Role::Backends))?;
        let attachment = datapath.attach(&link.name, link.index, link.mac.map(|_| mode))?;
        self.attachments.insert(link.name.clone(), attachment);
        Ok(())
    }

    /// Attaches to an interface below a tunnel, VLAN or bridge that Naru is attached to. The kernel refuses
    /// XDP while an upper device has a program, so that one is removed for a moment. No packet is lost:
    /// generic XDP leaves all rewriting to the TC programs, which stay.
    fn attach_below(
        &mut self,
        options: &Options,
        datapath: &mut Datapath,
        link: &Link,
        snapshot: &Snapshot,
    ) -> Result<(), DatapathError> {
        let mut lifted = Vec::new();
        for upper in self
            .selected()
            .filter_map(|index| snapshot.links.get(&index))
        {
            let is_card = matches!(upper.kind, LinkKind::Other | LinkKind::Veth);
            if !is_card && datapath.detach_generic_xdp(upper.index)? {
                lifted.push(upper);
            }
        }
        let mut outcome = self.attach_one(options, datapath, link);
        for upper in lifted {
            self.attachments.remove(&upper.name);
            outcome = outcome.and(self.attach_one(options, datapath, upper));
        }
        outcome
    }
}
