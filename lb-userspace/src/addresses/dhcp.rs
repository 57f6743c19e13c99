//! DHCP leases for Service addresses. One node manages each lease: the node that announces the
//! address, or else the first node by name. Only that node renews or releases the lease, and the
//! others learn the result by gossip.
//!
//! While no node announces the address, the answer to a renewal could not arrive, so the lease is
//! confirmed by broadcast, as after a reboot. A Service that requests an address first releases a
//! lease that no Service uses.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr},
    time::{Duration, Instant, UNIX_EPOCH},
};

use lb_findings::{Finding, FindingId};
use lb_ipam::{DhcpClientConfig, DhcpLease};
use lb_linux::dhcp::{DhcpClient, DhcpError, ExchangeOutcome, LeaseGoal, LeaseGrant, LeaseTimers};
use lb_model::{DesiredState, GrantedLease, derive_client_mac};
use tokio::task::JoinSet;

use crate::{host::links::HostInterfaces, peers::members::GossipState};

/// Maximum number of concurrent DHCP exchanges. Each one uses a socket.
const MAX_CONCURRENT_EXCHANGES: usize = 16;
/// Minimum and maximum delay in seconds before another attempt to acquire a lease. The delay
/// doubles with each failure (RFC 2131, section 4.1).
const RETRY_DELAY_RANGE_SECS: (u64, u64) = (2, 32);
/// Seconds to wait after a DHCPDECLINE before requesting a new address (RFC 2131, section 3.1).
const DECLINE_DELAY_SECS: u64 = 10;
/// Seconds for which the lease record of a deleted Service is retained.
const RECORD_RETENTION_SECS: u64 = 3600;

/// The name of a DHCP client, and the result of its exchange with the server.
pub(crate) type DhcpExchangeResult = (String, ExchangeOutcome);

/// The DHCP leases of all Services, and the exchanges that this node runs to acquire and renew
/// them.
#[derive(Default)]
pub(crate) struct DhcpLeases {
    /// The lease records by client name, replicated to all nodes by gossip.
    pub(crate) records_by_client: BTreeMap<String, DhcpLease>,
    /// The leases that this node is responsible for renewing, by client name.
    leases_renewed_by_this_node: BTreeMap<String, LeaseRenewalState>,
    running_exchanges: JoinSet<DhcpExchangeResult>,
}

struct LeaseRenewalState {
    interface: String,
    /// The time of the next exchange with the DHCP server. `None` while an exchange is running.
    next_exchange_at: Option<Instant>,
    last_exchange_started_at: Instant,
    timers: LeaseTimers,
    /// The delay in seconds after the next failure to acquire a lease.
    acquisition_backoff_secs: u64,
    /// The Service's requested address at the last attempt to acquire a lease.
    last_requested_ip: Option<Ipv4Addr>,
    /// The failure of the last renewal attempt.
    renewal_error: Option<Finding>,
    /// Set if the server has offered another address during the last renewal.
    ignored_offer: Option<Finding>,
}

fn unix_time_secs() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}

fn instant_after_secs(seconds: u64) -> Instant {
    Instant::now() + Duration::from_secs(seconds)
}

impl LeaseRenewalState {
    /// Creates the state of a lease that this node has just become responsible for.
    fn for_inherited_lease(record: &DhcpLease) -> Self {
        let lease_secs = record
            .last_granted_lease
            .map_or(0, |grant| grant.lease_secs);
        let remaining = Duration::from_secs(record.remaining_seconds(unix_time_secs()));
        let timers = LeaseTimers::for_inherited_lease(lease_secs, remaining, Instant::now());
        Self {
            interface: String::new(),
            next_exchange_at: Some(timers.renew_at),
            last_exchange_started_at: timers.renew_at,
            timers,
            acquisition_backoff_secs: RETRY_DELAY_RANGE_SECS.0,
            last_requested_ip: None,
            renewal_error: None,
            ignored_offer: None,
        }
    }
}

impl DhcpLeases {
    /// Creates the state from the lease records that the previous agent saved.
    pub(crate) fn new(records: BTreeMap<String, DhcpLease>) -> Self {
        Self {
            records_by_client: records,
            ..Self::default()
        }
    }

    /// Adopts the gossiped lease records that are newer than the local ones, and drops old records
    /// that no Service needs.
    pub(crate) fn merge_gossiped_records(
        &mut self,
        gossip: &GossipState,
        needed_clients: &BTreeMap<String, DhcpClientConfig>,
    ) {
        for (client, remote) in gossip
            .other_members()
            .flat_map(|(_, member)| &member.state.dhcp_leases)
        {
            self.adopt_record_if_newer(client, remote);
        }
        let now = unix_time_secs();
        self.records_by_client.retain(|client, record| {
            let valid =
                record.granted_lease_unless_ended().is_some() && record.remaining_seconds(now) > 0;
            valid
                || needed_clients.contains_key(client)
                || now.abs_diff(record.written_at_unix_secs) < RECORD_RETENTION_SECS
        });
    }

    fn adopt_record_if_newer(&mut self, client: &str, remote: &DhcpLease) {
        if self.records_by_client.get(client) >= Some(remote) {
            return;
        }
        self.records_by_client
            .insert(client.to_owned(), remote.clone());
        let Some(lease) = self.leases_renewed_by_this_node.get_mut(client) else {
            return;
        };
        let latest_exchange_at = match remote.granted_lease_unless_ended() {
            // Another node has extended the lease, so this node's deadlines no longer apply.
            Some(_) => {
                lease.timers = LeaseRenewalState::for_inherited_lease(remote).timers;
                lease.timers.rebind_at
            }
            None => instant_after_secs(RETRY_DELAY_RANGE_SECS.0),
        };
        lease.next_exchange_at = lease
            .next_exchange_at
            .map(|due| due.min(latest_exchange_at));
    }

    /// Maintains the leases that this node manages: starts the acquisitions and renewals that are
    /// due, and releases or declines addresses that are no longer needed or usable.
    pub(crate) fn acquire_renew_and_release_leases(
        &mut self,
        needed_clients: &BTreeMap<String, DhcpClientConfig>,
        desired_with_network_facts: &DesiredState,
        gossip: &GossipState,
        links: &HostInterfaces,
        is_served: impl Fn(IpAddr) -> bool,
        is_announced_here: impl Fn(IpAddr) -> bool,
    ) {
        let open_client = |client: &str, interface: &str| {
            let link = links.by_index.values().find(|link| link.name == interface);
            let missing = || std::io::Error::other("no node has this interface");
            DhcpClient::open_on_link(client, link.ok_or_else(missing)?)
        };
        let mut previously_managed = std::mem::take(&mut self.leases_renewed_by_this_node);
        for (client, lease) in
            previously_managed.extract_if(.., |client, _| !needed_clients.contains_key(client))
        {
            self.release_or_decline(&client, open_client(&client, &lease.interface), None);
        }
        for (client, request) in needed_clients {
            let record = self
                .records_by_client
                .get(client)
                .cloned()
                .unwrap_or_default();
            let leased_address = record
                .granted_lease_unless_ended()
                .map(|grant| grant.address);
            if !is_lease_managed_by_this_node(gossip, &request.interface, leased_address) {
                continue;
            }
            let mut lease = previously_managed
                .remove(client)
                .unwrap_or_else(|| LeaseRenewalState::for_inherited_lease(&record));
            lease.interface.clone_from(&request.interface);
            if let Some(ip) = leased_address
                .map(IpAddr::from)
                .filter(|_| lease.next_exchange_at.is_some())
            {
                let conflict_reason = desired_with_network_facts.unallocatable_addresses.get(&ip);
                // The server gets one chance to grant each address that the Service requests.
                let is_other_ip_requested = request.requested_ip.is_some()
                    && request.requested_ip != leased_address
                    && request.requested_ip != lease.last_requested_ip
                    && !is_served(ip);
                if conflict_reason.is_some() || !request.pool.contains(ip) || is_other_ip_requested
                {
                    self.release_or_decline(
                        client,
                        open_client(client, &lease.interface),
                        conflict_reason,
                    );
                    let delay_secs = conflict_reason.map_or(0, |_| DECLINE_DELAY_SECS);
                    lease.next_exchange_at = Some(instant_after_secs(delay_secs));
                }
            }
            self.leases_renewed_by_this_node
                .insert(client.clone(), lease);
        }
        let now = Instant::now();
        self.end_expired_leases(now);
        let free_slots = MAX_CONCURRENT_EXCHANGES.saturating_sub(self.running_exchanges.len());
        for client in self
            .list_clients_due_for_exchange(now)
            .into_iter()
            .take(free_slots)
        {
            let lease = self.leases_renewed_by_this_node.get_mut(&client);
            let Some((lease, request)) = lease.zip(needed_clients.get(&client)) else {
                continue;
            };
            (lease.next_exchange_at, lease.last_exchange_started_at) = (None, now);
            let record = self.records_by_client.get(&client);
            let goal = match record.and_then(DhcpLease::granted_lease_unless_ended) {
                Some(grant) => LeaseGoal::Extend {
                    lease: grant,
                    timers: lease.timers,
                    is_announced_here: is_announced_here(grant.address.into()),
                },
                None => {
                    lease.last_requested_ip = request.requested_ip;
                    let last_grant = record.and_then(|record| record.last_granted_lease);
                    let preferred = request
                        .requested_ip
                        .or(last_grant.map(|grant| grant.address));
                    let unusable = &desired_with_network_facts.unallocatable_addresses;
                    LeaseGoal::Acquire(preferred.filter(|ip| !unusable.contains_key(&(*ip).into())))
                }
            };
            let (opened, pool) = (open_client(&client, &lease.interface), request.pool.clone());
            let exchange = async move {
                let is_in_pool = |ip: Ipv4Addr| pool.contains(ip.into());
                opened?.run_exchange(goal, is_in_pool).await
            };
            self.running_exchanges
                .spawn(async { (client, exchange.await) });
        }
    }

    fn has_granted_lease(&self, client: &str) -> bool {
        let record = self.records_by_client.get(client);
        record
            .and_then(DhcpLease::granted_lease_unless_ended)
            .is_some()
    }

    /// Marks as ended the DHCP leases that expired before their renewal could start (RFC 2131, section
    /// 4.4.5). If a renewal is under way, its result ends the lease instead.
    fn end_expired_leases(&mut self, now: Instant) {
        let leases = self.leases_renewed_by_this_node.iter();
        let expired = leases.filter(|(client, lease)| {
            lease.next_exchange_at.is_some()
                && lease.timers.expires_at <= now
                && self.has_granted_lease(client)
        });
        let expired: Vec<String> = expired.map(|(client, _)| client.clone()).collect();
        for client in expired {
            self.record_exchange_result((client, Err(DhcpError::Timeout)));
        }
    }

    /// Lists the DHCP clients that are due to contact their server. Clients that hold a lease come
    /// first, because those that get no answer could otherwise occupy all concurrent exchanges. Among
    /// equals, the client that has waited longest comes first.
    fn list_clients_due_for_exchange(&self, now: Instant) -> Vec<String> {
        let leases = self.leases_renewed_by_this_node.iter();
        let due_clients = leases.filter_map(|(client, lease)| {
            let due = lease.next_exchange_at.filter(|due| *due <= now)?;
            Some((!self.has_granted_lease(client), due, client))
        });
        let ordered: BTreeSet<_> = due_clients.collect();
        ordered
            .into_iter()
            .map(|(.., client)| client.clone())
            .collect()
    }

    /// Waits for the next DHCP exchange to finish. Never completes if none is running. Cancel safe.
    pub(crate) async fn next_exchange_result(&mut self) -> DhcpExchangeResult {
        loop {
            match self.running_exchanges.join_next().await {
                Some(Ok(outcome)) => return outcome,
                Some(Err(error)) => tracing::error!("asking a DHCP server: {error}"),
                None => std::future::pending().await,
            }
        }
    }

    /// Records the result of a DHCP exchange, and schedules the renewal or the next attempt.
    pub(crate) fn record_exchange_result(&mut self, (client, outcome): DhcpExchangeResult) {
        let Some(lease) = self.leases_renewed_by_this_node.get_mut(&client) else {
            return;
        };
        let record = self
            .records_by_client
            .get(&client)
            .cloned()
            .unwrap_or_default();
        lease.renewal_error = None;
        let error = match outcome {
            Ok(LeaseGrant {
                lease: grant,
                timers,
                ignored_offer,
            }) => {
                let earliest = instant_after_secs(RETRY_DELAY_RANGE_SECS.0);
                (lease.next_exchange_at, lease.timers) =
                    (Some(timers.renew_at.max(earliest)), timers);
                lease.acquisition_backoff_secs = RETRY_DELAY_RANGE_SECS.0;
                let GrantedLease {
                    address,
                    server,
                    lease_secs,
                    ..
                } = grant;
                let mac = derive_client_mac(&client);
                tracing::info!(
                    "DHCP client {client} ({mac}) has {address} from {server} for {lease_secs} s"
                );
                lease.ignored_offer = ignored_offer.map(|offered| {
                    let cause = format!(
                        "{server} offers {offered} to DHCP client {client}, which keeps {address} and its \
                         connections"
                    );
                    Finding::new(FindingId::ReservationUnused, &client, cause)
                });
                return self.update_lease_record(&client, Some(grant), None);
            }
            Err(error) => error,
        };
        let reason = format!("on {}: {error}", lease.interface);
        let now = Instant::now();
        let retry_at = lease.timers.retry_at(now, lease.last_exchange_started_at);
        let retry_at = retry_at.filter(|_| !matches!(error, DhcpError::Refused(_)));
        if let Some(GrantedLease { address, .. }) = record.granted_lease_unless_ended()
            && retry_at.is_some()
        {
            lease.next_exchange_at = retry_at;
            let remaining_secs = lease.timers.expires_at.duration_since(now).as_secs();
            let cause = format!("the lease of {address} ({client}) cannot be extended {reason}");
            let finding = Finding::from_error(FindingId::LeaseNotRenewed, &client, cause);
            lease.renewal_error =
                Some(finding.with_evidence(format!("{remaining_secs} s were left")));
            return;
        }
        lease.next_exchange_at = Some(instant_after_secs(lease.acquisition_backoff_secs));
        // A local error has sent nothing, so it is no reason to back off.
        if !matches!(error, DhcpError::Link(_)) {
            lease.acquisition_backoff_secs =
                (2 * lease.acquisition_backoff_secs).min(RETRY_DELAY_RANGE_SECS.1);
        }
        if record.end_reason.as_ref() != Some(&reason) {
            self.update_lease_record(&client, record.last_granted_lease, Some(reason));
        }
    }

    /// Returns the findings about the leases that this node renews, and about each of the
    /// `needed_clients` that has lost its lease.
    pub(crate) fn list_findings<'a>(
        &'a self,
        needed_clients: &'a BTreeMap<String, DhcpClientConfig>,
    ) -> impl Iterator<Item = Finding> {
        let lost = needed_clients.keys().filter_map(|client| {
            let record = self.records_by_client.get(client)?;
            let (ip, reason) = (
                record.last_granted_lease?.address,
                record.end_reason.as_ref()?,
            );
            let message = format!("DHCP client {client} has lost {ip}, and has no lease {reason}");
            Some(Finding::from_error(FindingId::LeaseLost, ip, message))
        });
        let leases = self.leases_renewed_by_this_node.values();
        let renewals = leases.flat_map(|lease| [&lease.renewal_error, &lease.ignored_offer]);
        renewals.flatten().cloned().chain(lost)
    }

    /// Ends a lease with DHCPRELEASE, or with DHCPDECLINE if `conflict_reason` shows that the
    /// address is unusable.
    fn release_or_decline(
        &mut self,
        client: &str,
        opened: Result<DhcpClient, DhcpError>,
        conflict_reason: Option<&String>,
    ) {
        let Some(grant) = self
            .records_by_client
            .get(client)
            .and_then(DhcpLease::granted_lease_unless_ended)
        else {
            return;
        };
        let ip = grant.address;
        if let Err(error) = opened.and_then(|dhcp_client| {
            dhcp_client.release_or_decline(&grant, conflict_reason.is_some())
        }) {
            tracing::warn!(
                "{ip} cannot be released, so its DHCP lease will expire instead: {error}"
            );
        }
        let reason =
            conflict_reason.map_or(String::new(), |conflict| format!(", because {conflict}"));
        let reason = format!("since {ip} was released{reason}; Naru asks for a new one");
        self.update_lease_record(client, Some(grant), Some(reason));
    }

    fn update_lease_record(
        &mut self,
        client: &str,
        grant: Option<GrantedLease>,
        end_reason: Option<String>,
    ) {
        let (record, since) = (
            self.records_by_client.entry(client.to_owned()).or_default(),
            unix_time_secs(),
        );
        // A grant's generation is at least the Unix time, so it supersedes records that this node
        // has forgotten. Ending a lease only increments the generation, so an isolated node cannot
        // end a lease that others have since renewed.
        let min_generation = if end_reason.is_none() { since } else { 0 };
        *record = DhcpLease {
            record_version: record.record_version.saturating_add(1).max(min_generation),
            end_reason,
            written_at_unix_secs: since,
            last_granted_lease: grant,
        };
    }
}

/// Returns whether this node is the one that renews and releases a DHCP lease. Nodes that have
/// `interface` with a carrier are preferred, then the node that announces `address`, then the first
/// node by name.
fn is_lease_managed_by_this_node(
    gossip: &GossipState,
    interface: &str,
    address: Option<Ipv4Addr>,
) -> bool {
    let announces =
        |claims: &BTreeSet<IpAddr>| address.is_some_and(|address| claims.contains(&address.into()));
    gossip.is_this_node_ranked_first_by(|member_state| {
        (
            !member_state.interface_ipv6_prefixes.contains_key(interface),
            member_state.interfaces_without_carrier.contains(interface),
            !announces(&member_state.vip_election_state.announced_vips),
        )
    })
}

#[cfg(test)]
mod tests;
