//! Floating addresses, which the elected host has on an interface.
//!
//! They share the election, the conflict detection and the gratuitous announcements with the VIPs
//! of services. The host's stack answers ARP and NDP for them, and receives their packets.

mod checks;
mod installer;
mod placement;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

use lb_model::{DesiredState, FloatingGroup};
use lb_node::{
    announce::InterfacesByVip,
    datapath::ArpResponderDeadline,
    net::{FloatingAddress, NetworkSnapshot},
};
use tokio::sync::mpsc;

use self::{checks::FloatingChecks, installer::AddressInstaller};
use super::{Options, host::links::HostInterfaces, peer::members::GossipState};
use crate::health::{CheckResult, HealthChecker};

/// This node's candidacy for a floating address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Candidacy {
    pub(crate) priority: u32,
    /// The address as this node would install it, or the reason why the node is ineligible.
    pub(crate) placement: Result<FloatingAddress, String>,
}

/// This node's candidacy for each configured floating address.
pub(crate) type Candidacies = BTreeMap<IpAddr, Candidacy>;

/// The configured floating addresses, their checks, and those of them that this host has.
pub(crate) struct FloatingAddresses {
    groups: Vec<FloatingGroup>,
    pub(super) checks: FloatingChecks,
    pub(super) installer: AddressInstaller,
    /// The host's links and own addresses as of the last reconcile.
    snapshot: Arc<NetworkSnapshot>,
    /// The addresses that the kernel has rejected, each with the reason. This node stays ineligible
    /// for them until its network or the configuration changes, so that they do not move back and forth.
    rejections: BTreeMap<IpAddr, String>,
    /// The addresses with a service whose backends all failed their checks while this node heard no
    /// other, and have not passed them since.
    awaiting_backends: BTreeSet<IpAddr>,
}

impl FloatingAddresses {
    /// Starts the checks of `groups`, and adopts their addresses that the previous agent has left.
    /// Also returns the receiver of the checks' results.
    pub(super) fn start(
        groups: &[FloatingGroup],
        lease: ArpResponderDeadline,
    ) -> anyhow::Result<(Self, mpsc::Receiver<CheckResult>)> {
        let (checker, results) = HealthChecker::new();
        let configured = groups.iter().flat_map(FloatingGroup::ips).collect();
        let mut floating = Self {
            groups: Vec::new(),
            checks: FloatingChecks::new(checker),
            installer: AddressInstaller::start_thread(&configured, lease)?,
            snapshot: Arc::default(),
            rejections: BTreeMap::new(),
            awaiting_backends: BTreeSet::new(),
        };
        floating.set_groups(groups);
        Ok((floating, results))
    }

    /// Replaces the configured groups, and starts and stops checks to match.
    pub(super) fn set_groups(&mut self, groups: &[FloatingGroup]) {
        if self.groups != groups {
            self.groups = groups.to_vec();
            self.checks.sync_checks(groups);
            self.rejections.clear();
        }
    }

    /// Stores the host's current links and addresses.
    pub(super) fn set_snapshot(&mut self, snapshot: &Arc<NetworkSnapshot>) {
        if !self.rejections.is_empty() && self.snapshot != *snapshot {
            self.rejections.clear();
        }
        self.snapshot = Arc::clone(snapshot);
    }

    /// Iterates over the configured addresses.
    pub(super) fn configured_ips(&self) -> impl Iterator<Item = IpAddr> {
        self.groups.iter().flat_map(FloatingGroup::ips)
    }

    /// Returns the addresses that this host still has although a check keeps failing, each with a
    /// message.
    pub(super) fn list_failing_addresses(&self) -> impl Iterator<Item = (IpAddr, String)> {
        self.groups.iter().filter_map(|group| {
            let held = group.ips().find(|ip| self.installer.holds(*ip))?;
            Some((held, self.checks.find_pending_failure(group)?))
        })
    }

    /// Updates the addresses that wait for their backends. `applied` has the results of the checks.
    pub(super) fn track_backends(&mut self, applied: &DesiredState, is_isolated: bool) {
        if is_isolated {
            let configured = self.groups.iter().flat_map(FloatingGroup::ips);
            self.awaiting_backends.extend(configured);
        }
        self.awaiting_backends.retain(|ip| {
            applied.services.values().any(|service| {
                let mut frontends = service.frontends.iter();
                service.health_check.is_some()
                    && !service.has_usable_endpoint()
                    && frontends.any(|frontend| frontend.addr.ip() == *ip)
            })
        });
    }

    /// Returns the reason for leaving `ip` to the node that has it. A node that returns from isolation
    /// would refuse all clients until its checks have passed `rise` times.
    fn find_reason_to_wait(&self, ip: IpAddr, gossip: &GossipState) -> Option<String> {
        self.awaiting_backends.get(&ip)?;
        let (owner, _) = gossip.other_members().find(|(_, member)| {
            let state = &member.state.vip_election_state;
            state.announced_vips.contains(&ip) && !state.leaving
        })?;
        Some(format!(
            "no backend of a service on {ip} has passed its check since this node was cut off, so \
             {owner} keeps the address; `naru backends` shows the results"
        ))
    }

    /// Decides for which addresses this node is eligible. A fault of one address makes it ineligible
    /// for the whole group.
    pub(super) fn evaluate_candidacies(
        &self,
        options: &Options,
        links: &HostInterfaces,
        gossip: &GossipState,
    ) -> Candidacies {
        let mut candidacies = Candidacies::new();
        for group in &self.groups {
            let is_held = group.ips().any(|ip| self.installer.holds(ip));
            let placements = group.addresses.iter().map(|&address| {
                let ip = address.addr();
                if let Some(rejection) = self.rejections.get(&ip) {
                    return Err(rejection.clone());
                }
                // After a claim of this host, the next owner would not probe for the other program's
                // copy. The owner stays eligible, or a `--notify` program that adds one would make it flap.
                if self.snapshot.has_address(ip) && !self.installer.holds(ip) {
                    return Err(describe_foreign_address(ip));
                }
                let interface = group.interface.as_deref();
                placement::place_address(address, interface, &self.snapshot, links, options)
            });
            let placements: Vec<_> = placements.collect();
            let fault = placements
                .iter()
                .find_map(|placement| placement.clone().err())
                .or_else(|| self.checks.find_failure(group, is_held))
                .or_else(|| {
                    group
                        .ips()
                        .find_map(|ip| self.find_reason_to_wait(ip, gossip))
                });
            let priority = group.priority_of(&options.node_name);
            for (ip, placement) in group.ips().zip(placements) {
                let placement = fault.clone().map_or(placement, Err);
                let candidacy = Candidacy {
                    priority,
                    placement,
                };
                candidacies.insert(ip, candidacy);
            }
        }
        candidacies
    }

    /// Puts the floating addresses among `claims` on their interfaces, and removes all others.
    ///
    /// Returns the addresses that the kernel has rejected, each with the reason.
    pub(super) fn install_claimed_addresses(
        &mut self,
        claims: &InterfacesByVip,
        candidacies: &Candidacies,
    ) -> BTreeMap<IpAddr, String> {
        let claimed = candidacies.iter().filter(|(ip, _)| claims.contains_key(ip));
        let claimed = claimed.filter_map(|(_, candidacy)| candidacy.placement.clone().ok());
        let failures = self.installer.set_addresses(&claimed.collect());
        let mut rejections = BTreeMap::new();
        for (ip, error) in failures {
            let reason = format!(
                "the kernel rejects {ip}: {error}; check `ip address`, and that IPv6 is enabled on \
                 the interface for an IPv6 address"
            );
            tracing::error!("{reason}");
            rejections.insert(ip, reason);
        }
        self.rejections.extend(rejections.clone());
        rejections
    }

    /// Returns the IPv6 addresses that this host has on an interface on which it forwards packets.
    pub(super) fn list_router_addresses(&self) -> impl Iterator<Item = IpAddr> {
        let held = self.installer.list_addresses().into_iter();
        let is_forwarding = |held: &FloatingAddress| {
            self.snapshot.links.get(&held.ifindex).is_some_and(|link| {
                let path = format!("/proc/sys/net/ipv6/conf/{}/forwarding", link.name);
                std::fs::read_to_string(path).is_ok_and(|value| value.trim() != "0")
            })
        };
        held.filter(move |held| held.address.addr().is_ipv6() && is_forwarding(held))
            .map(|held| held.address.addr())
    }

    /// Returns a warning for each floating address that another program has put on an interface.
    pub(super) fn foreign_address_warnings(&self) -> impl Iterator<Item = String> {
        let foreign = self
            .configured_ips()
            .filter(|ip| self.snapshot.has_address(*ip));
        foreign.map(describe_foreign_address)
    }
}

fn describe_foreign_address(ip: IpAddr) -> String {
    format!(
        "another program has put the floating address {ip} on an interface, so Naru cannot move it; \
         remove it there with `ip address del`, and stop what adds it"
    )
}
