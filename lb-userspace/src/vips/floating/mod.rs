//! Floating addresses, which the elected host has on an interface.
//!
//! They share the election, the conflict detection and the gratuitous announcements with the VIPs
//! of services. The host's stack answers ARP and NDP for them, and receives their packets.
//!
//! The BPF program does not answer for them: an address must work for as long as the host has it,
//! and an IPv6 gateway must advertise itself as a router.
//!
//! When a check of the owner has failed `fall` times, the owner removes the address, and only then
//! does the next host add it. If the owner's agent is killed, the next host waits until nobody
//! answers ARP or NDP for the address. If the owner dies while a further host is up without a
//! working agent, the next host first probes the LAN. A host removes the address while its link is
//! down.

mod checks;
mod installer;
mod placement;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

use lb_datapath::ArpResponderDeadline;
use lb_findings::{Finding, FindingId};
use lb_group::{
    candidacy::{AddressFacts, Candidacies, GroupFacts, Placement, PlacementFault},
    floating::{Peers, Standings},
};
use lb_health::{CheckResult, HealthChecker};
use lb_linux::net::{FloatingAddress, NetworkSnapshot};
use lb_model::{DesiredState, FloatingAddressConfig, FloatingAddressGroup, InterfacesByVip};
use tokio::sync::mpsc;

use self::checks::FloatingAddressHealthChecks;
pub(crate) use self::installer::AddressInstaller;
use crate::{host::links::HostInterfaces, options::Options, peers::members::GossipState};

/// The configured floating addresses, their checks, and those of them that this host has.
pub(crate) struct FloatingAddresses {
    groups: Vec<FloatingAddressGroup>,
    pub(crate) checks: FloatingAddressHealthChecks,
    pub(crate) installer: AddressInstaller,
    /// The host's links and own addresses as of the last reconcile.
    network_snapshot: Arc<NetworkSnapshot>,
    /// The addresses that the kernel has rejected, each with the reason. This node stays ineligible
    /// for them until its network or the configuration changes, so that they do not move back and forth.
    kernel_rejection_reasons: BTreeMap<IpAddr, String>,
    /// The floating addresses with a health-checked service that has had no healthy backend since this
    /// node started or last lost all its peers. This node leaves them to their current owner.
    ips_awaiting_healthy_backend: BTreeSet<IpAddr>,
    pub(crate) standings: Standings,
}

impl FloatingAddresses {
    /// Starts the checks of `groups`. Also returns the receiver of their results.
    pub(crate) fn start(
        groups: &[FloatingAddressGroup],
        installer: AddressInstaller,
        lease: ArpResponderDeadline,
    ) -> (Self, mpsc::Receiver<CheckResult>) {
        let (checker, results) = HealthChecker::new();
        installer.set_announcement_deadline(lease);
        let mut floating = Self {
            groups: Vec::new(),
            checks: FloatingAddressHealthChecks::new(checker),
            installer,
            network_snapshot: Arc::default(),
            kernel_rejection_reasons: BTreeMap::new(),
            ips_awaiting_healthy_backend: groups
                .iter()
                .flat_map(FloatingAddressGroup::ips)
                .collect(),
            standings: Standings::default(),
        };
        floating.set_groups(groups);
        (floating, results)
    }

    /// Replaces the configured groups, and starts and stops checks to match.
    pub(crate) fn set_groups(&mut self, groups: &[FloatingAddressGroup]) {
        if self.groups != groups {
            self.groups = groups.to_vec();
            self.checks.sync_checks(groups);
            self.checks
                .assume_healthy_for_held_addresses(&self.list_held_ips());
            self.kernel_rejection_reasons.clear();
            let configured: BTreeSet<IpAddr> = self.configured_ips().collect();
            self.standings.retain_addresses(&configured);
        }
    }

    /// Stores the host's current links and addresses.
    pub(crate) fn set_network_snapshot(&mut self, snapshot: &Arc<NetworkSnapshot>) {
        if !self.kernel_rejection_reasons.is_empty() && self.network_snapshot != *snapshot {
            self.kernel_rejection_reasons.clear();
        }
        if !Arc::ptr_eq(&self.network_snapshot, snapshot) {
            self.installer.forget_removed_addresses();
        }
        self.network_snapshot = Arc::clone(snapshot);
    }

    /// Iterates over the configured addresses.
    pub(crate) fn configured_ips(&self) -> impl Iterator<Item = IpAddr> {
        self.groups.iter().flat_map(FloatingAddressGroup::ips)
    }

    /// Returns the floating addresses that are on this host's interfaces.
    pub(super) fn list_held_ips(&self) -> BTreeSet<IpAddr> {
        self.installer
            .count_installs_by_address()
            .into_keys()
            .collect()
    }

    /// Updates, once a second, how long each floating address has seen traffic or has waited for its
    /// previous owner. `has_received_packets` says whether a packet has arrived from the LAN since the last
    /// call. Returns whether the ownership of the addresses must be decided again.
    pub(crate) fn record_tick(&mut self, has_received_packets: bool) -> bool {
        self.installer.take_address_lost_flag() | self.standings.record_tick(has_received_packets)
    }

    /// Updates the set of addresses with a service that has had no healthy backend since this node
    /// started or last lost all its peers. `applied` has the results of the health checks.
    pub(crate) fn update_addresses_awaiting_backends(
        &mut self,
        applied: &DesiredState,
        is_isolated: bool,
    ) {
        if is_isolated {
            let configured = self.groups.iter().flat_map(FloatingAddressGroup::ips);
            self.ips_awaiting_healthy_backend.extend(configured);
        }
        self.ips_awaiting_healthy_backend.retain(|ip| {
            applied.services.values().any(|service| {
                let mut frontends = service.frontends.iter();
                service.health_check.is_some()
                    && !service.has_usable_endpoint()
                    && frontends.any(|frontend| frontend.addr.ip() == *ip)
            })
        });
    }

    /// Returns whether the floating address `configured` is on an interface without Naru having added
    /// it. A link-local address counts only on its configured interface.
    fn is_added_by_other_program(&self, configured: &FloatingAddressConfig) -> bool {
        let mut copies = self.network_snapshot.addresses.iter();
        copies.any(|copy| {
            let link = self.network_snapshot.links.get(&copy.interface);
            copy.addr == configured.address.addr()
                && (!configured.is_link_local()
                    || link.map(|link| &link.name) == configured.interface.as_ref())
        })
    }

    /// Returns this node's priority and eligibility for each floating address, from its links, its
    /// health checks and the other nodes' gossip.
    pub(crate) fn evaluate_candidacies(
        &mut self,
        options: &Options,
        links: &HostInterfaces,
        gossip: &GossipState,
    ) -> Candidacies {
        let (held, peers) = (
            self.list_held_ips(),
            describe_peers(&options.node_name, gossip),
        );
        self.checks.assume_healthy_for_held_addresses(&held);
        let groups = self.groups.iter().map(|group| {
            // The owner stays eligible, or a `--notify` program that adds a copy would make it flap.
            let foreign = group.addresses.iter().find(|configured| {
                self.is_added_by_other_program(configured)
                    && !held.contains(&configured.address.addr())
            });
            let addresses = group.addresses.iter().map(|configured| {
                let ip = configured.address.addr();
                let placement = match self.kernel_rejection_reasons.get(&ip) {
                    Some(rejection) => Err(PlacementFault::NoInterface(rejection.clone())),
                    None => placement::select_interface_for_address(
                        configured,
                        &self.network_snapshot,
                        links,
                        options,
                    ),
                };
                AddressFacts {
                    ip,
                    placement,
                    is_held: held.contains(&ip),
                    awaits_healthy_backend: self.ips_awaiting_healthy_backend.contains(&ip),
                }
            });
            let is_vacant = group.ips().all(|ip| peers.find_claimant(ip).is_none());
            GroupFacts {
                addresses: addresses.collect(),
                priority: group.priority_of(&options.node_name),
                foreign_copy: foreign
                    .map(|foreign| report_address_added_by_other_program(foreign).to_string()),
                health: self.checks.evaluate_group_health(group, is_vacant),
                is_held_if_all_hosts_fail: group.hold_addresses_if_all_hosts_unhealthy,
            }
        });
        Candidacies::evaluate(groups.collect(), &mut self.standings, peers)
    }

    /// Adds the floating addresses that this node has won in elections (`claims`) to their interfaces,
    /// and removes all others. Returns the addresses that the kernel has rejected, each with the reason.
    pub(crate) fn install_owned_addresses(
        &mut self,
        claims: &InterfacesByVip,
        candidacies: &Candidacies,
        peers: Peers<'_>,
    ) -> BTreeMap<IpAddr, String> {
        if !peers.are_being_discovered {
            self.installer.end_startup();
        }
        let held = self.installer.list_addresses().into_iter();
        let held = held.map(|FloatingAddress { address, ifindex }| Placement { address, ifindex });
        let selected = candidacies
            .select_addresses_to_hold(claims, held, peers)
            .into_iter();
        let desired = selected
            .map(|Placement { address, ifindex }| FloatingAddress { address, ifindex })
            .collect();
        let failures = self.installer.set_addresses(&desired);
        self.standings.record_held_addresses(&self.list_held_ips());
        let mut rejections = BTreeMap::new();
        for (ip, error) in failures {
            let reason = format!(
                "the kernel rejects {ip}: {error}; check `ip address`, and that IPv6 is enabled on \
                 the interface for an IPv6 address"
            );
            tracing::error!("{reason}");
            rejections.insert(ip, reason);
        }
        self.kernel_rejection_reasons.extend(rejections.clone());
        rejections
    }

    /// Returns the IPv6 addresses that this host has on an interface on which it forwards packets.
    pub(crate) fn list_ipv6_router_addresses(&self) -> impl Iterator<Item = IpAddr> {
        let held = self.installer.list_addresses().into_iter();
        let is_forwarding = |held: &FloatingAddress| {
            self.network_snapshot
                .links
                .get(&held.ifindex)
                .is_some_and(|link| {
                    let path = format!("/proc/sys/net/ipv6/conf/{}/forwarding", link.name);
                    std::fs::read_to_string(path).is_ok_and(|value| value.trim() != "0")
                })
        };
        held.filter(move |held| held.address.addr().is_ipv6() && is_forwarding(held))
            .map(|held| held.address.addr())
    }

    /// Returns the findings about failing checks, about floating addresses that another program has put
    /// on an interface, and about a `priority` list with a typing error.
    pub(crate) fn list_findings(&self, this_node: &str, gossip: &GossipState) -> Vec<Finding> {
        let failing = self.groups.iter().filter_map(|group| {
            let held = group
                .ips()
                .find(|ip| self.installer.is_address_installed(*ip))?;
            self.checks.report_failing_check_on_owner(group, held)
        });
        let addresses = self.groups.iter().flat_map(|group| &group.addresses);
        let foreign = addresses.filter(|configured| self.is_added_by_other_program(configured));
        let view = &gossip.membership_view;
        let nodes = view.members.keys().chain(view.absent_member_states.keys());
        let nodes: Vec<&str> = nodes.map(String::as_str).collect();
        let unmatched = self.groups.iter().filter_map(|group| {
            let name = group.find_possible_misspelling_of_this_node(this_node, &nodes)?;
            let ip = group.ips().next()?;
            let cause = format!(
                "the `priority` of {ip} names {name}, which is no known node, and not this node, which \
                 therefore has priority 0"
            );
            let remedy = format!("add {this_node} there, or set --node-name");
            Some(Finding::new(FindingId::PriorityOmitsNode, ip, cause).with_remedy(remedy))
        });
        foreign
            .map(report_address_added_by_other_program)
            .chain(unmatched)
            .chain(failing)
            .chain(self.checks.report_unrunnable_checks())
            .collect()
    }
}

pub(super) fn describe_peers<'a>(this_node: &'a str, gossip: &'a GossipState) -> Peers<'a> {
    Peers {
        this_node,
        view: &gossip.membership_view,
        are_being_discovered: !gossip.is_converged(),
    }
}

fn report_address_added_by_other_program(configured: &FloatingAddressConfig) -> Finding {
    let ip = configured.address.addr();
    let cause = format!(
        "another program has put the floating address {ip} on an interface, so Naru cannot move it"
    );
    Finding::new(FindingId::FloatingAddressForeign, ip, cause)
}
