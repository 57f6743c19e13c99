//! Decides which DHCP client leases the address of each Service.
//!
//! A client's name determines its MAC address, for which the server may have a reservation. So a Service
//! stays with the client that has leased its address, even if a new Service with its settings would get another.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr},
};

use lb_common::Family;
use lb_model::{AddressRequest, DesiredState, LoadBalancerName, Pool};

use super::{
    AddressAssignment, AllocationLedger, choose::AddressSelector, dhcp::format_lease_key, unmet,
};

/// The configuration of a DHCP client that leases the address of a Service, or of several Services
/// that share one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DhcpClientConfig {
    /// The interface on which the DHCP server is reached.
    pub interface: String,
    /// The pool that the leased address must belong to.
    pub pool: Pool,
    /// The address to request from the DHCP server: the Service's current or requested address.
    pub requested_ip: Option<Ipv4Addr>,
}

/// Returns the DHCP clients that are needed to lease the Services' addresses, by client name.
pub fn required_dhcp_clients(assignment: &AddressAssignment) -> BTreeMap<String, DhcpClientConfig> {
    let desired = &assignment.desired_state_with_addresses;
    let list_held = |name: &LoadBalancerName, _: &AddressRequest| {
        assignment.addresses.get(name).cloned().unwrap_or_default()
    };
    let (names, mut clients) = (select_clients(desired, list_held), BTreeMap::new());
    for (name, request) in desired
        .address_requests
        .iter()
        .take_while(|_| !names.is_empty())
    {
        let held = list_held(name, request);
        let first_held = held.first().copied();
        // A Service that moves to another pool needs both leases until it has the new one.
        let wanted = match unmet::is_request_met(desired, request, &held) {
            true => first_held,
            false => request.requested_addresses.iter().min().copied(),
        };
        let kept = first_held.filter(IpAddr::is_ipv4).map(Some);
        for known_ip in [wanted].into_iter().chain(kept) {
            if let Some((pool, config)) = configure_client(desired, request, known_ip)
                && let Some(client) = names.get(&format_lease_key(pool, name))
            {
                clients.insert(client.clone(), config);
            }
        }
    }
    clients
}

/// Returns the pool and the client that would lease an address for a Service that has or wants `known_ip`.
fn configure_client<'a>(
    desired: &'a DesiredState,
    request: &AddressRequest,
    known_ip: Option<IpAddr>,
) -> Option<(&'a String, DhcpClientConfig)> {
    let requested_ip = match known_ip {
        Some(IpAddr::V4(ip)) => Some(ip),
        Some(_) if !request.families.contains(&Family::V4) => return None,
        _ => None,
    };
    let (pool_name, pool) = match known_ip {
        Some(ip) => desired.pools.iter().find(|(_, pool)| pool.contains(ip))?,
        None => desired
            .pools
            .get_key_value(AddressSelector::new(desired).dhcp_pool_for(request)?)?,
    };
    let config = DhcpClientConfig {
        interface: pool.dhcp_interface.clone()?,
        pool: pool.clone(),
        requested_ip,
    };
    Some((pool_name, config))
}

/// Returns `desired` with each client's lease under the [`format_lease_key`] of every Service that uses it.
pub(super) fn index_leases_by_service<'a>(
    desired: &'a DesiredState,
    ledger: &AllocationLedger,
) -> Cow<'a, DesiredState> {
    let (by_client, mut indexed) = (
        &desired.dynamic_addresses.dhcp_leases,
        Cow::Borrowed(desired),
    );
    if !by_client.is_empty() {
        let clients = select_clients(desired, |name, request| {
            ledger.list_held_addresses(name, request)
        });
        let leases = clients
            .into_iter()
            .filter_map(|(key, client)| Some((key, by_client.get(&client)?.clone())));
        indexed.to_mut().dynamic_addresses.dhcp_leases = leases.collect();
    }
    indexed
}

/// Returns the name of the client that each Service would use in each DHCP pool, by [`format_lease_key`].
fn select_clients(
    desired: &DesiredState,
    list_held: impl Fn(&LoadBalancerName, &AddressRequest) -> BTreeSet<IpAddr>,
) -> BTreeMap<String, String> {
    let (leases, mut clients) = (&desired.dynamic_addresses.dhcp_leases, BTreeMap::new());
    let granted = leases
        .iter()
        .filter_map(|(client, lease)| Some((IpAddr::V4(*lease.as_ref().ok()?), client)));
    for (pool_name, pool) in desired
        .pools
        .iter()
        .filter(|(_, pool)| pool.dhcp_interface.is_some())
    {
        let client_by_address =
            BTreeMap::from_iter(granted.clone().filter(|(ip, _)| pool.contains(*ip)));
        let mut without_lease = BTreeMap::<String, Vec<String>>::new();
        let mut client_by_usual_name = BTreeMap::new();
        for (name, request) in desired.address_requests.iter() {
            let key = format_lease_key(pool_name, name);
            // Services with the same sharing key use the same client.
            let usual_name = (request.ip_sharing_key.as_ref())
                .map_or(key.clone(), |shared| format!("{pool_name}:{shared}"));
            // The server may have given the address of a lost lease to another Service.
            let has_lost_lease = leases.get(&usual_name).is_some_and(Result::is_err);
            match list_held(name, request)
                .iter()
                .find_map(|ip| client_by_address.get(ip))
            {
                Some(&client) if *client == key || !has_lost_lease => {
                    clients.insert(key, client.clone());
                    client_by_usual_name
                        .entry(usual_name)
                        .or_insert(client.clone());
                }
                _ => without_lease.entry(usual_name).or_default().push(key),
            }
        }
        let taken = BTreeSet::from_iter(clients.values().cloned());
        for (usual_name, keys) in without_lease {
            let client = client_by_usual_name.remove(&usual_name).or_else(|| {
                // The client of a lease that has expired asks for it again.
                let known = [&usual_name]
                    .into_iter()
                    .chain(&keys)
                    .filter(|name| leases.contains_key(*name));
                let numbered = (2..=taken.len() + 2).map(|number| format!("{usual_name}+{number}"));
                let mut names = known.chain([&usual_name]).cloned().chain(numbered);
                names.find(|name| !taken.contains(name))
            });
            clients.extend(
                keys.into_iter()
                    .filter_map(|key| Some((key, client.clone()?))),
            );
        }
    }
    clients
}
