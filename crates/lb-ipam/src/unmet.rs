//! Lets a Service keep its addresses while it requests others that it cannot have.
//!
//! Only a whole allocation run shows whether a request can be met, because two Services may swap their
//! addresses. So the run is repeated, and each Service that it has left stranded then asks for what it had.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use lb_model::{AddressRequest, DesiredState, LoadBalancerName};

use super::{
    AllocationLedger,
    choose::AddressSelector,
    dhcp,
    in_use::{AddressesInUse, reason_services_cannot_share_ip},
};

/// The addresses of each Service.
pub(super) type AddressesByService = BTreeMap<LoadBalancerName, BTreeSet<IpAddr>>;

/// Returns whether `addresses` are those that the Service requests, and are from the pool that it requests.
pub(super) fn is_request_met(
    desired: &DesiredState,
    request: &AddressRequest,
    addresses: &BTreeSet<IpAddr>,
) -> bool {
    let has_pool = |name| {
        desired
            .pools
            .get(name)
            .is_some_and(|pool| addresses.iter().all(|ip| pool.contains(*ip)))
    };
    request
        .requested_addresses
        .iter()
        .all(|ip| addresses.contains(ip))
        && request.requested_pool.as_ref().is_none_or(has_pool)
}

/// Returns `desired`, with each impossible request replaced by one for the addresses that its Service has.
/// `try_allocation` runs an allocation without effects.
pub(super) fn replace_impossible_requests<'a>(
    desired: &'a DesiredState,
    ledger: &AllocationLedger,
    try_allocation: impl Fn(&DesiredState) -> AddressesByService,
) -> Cow<'a, DesiredState> {
    let (requests, mut possible) = (&desired.address_requests, Cow::Borrowed(desired));
    let mut moving = list_addresses_to_leave(desired, ledger);
    while !moving.is_empty() {
        let outcome = try_allocation(&possible);
        let is_stranded = |name: &LoadBalancerName| {
            outcome
                .get(name)
                .is_none_or(|addresses| !is_request_met(desired, &requests[name], addresses))
        };
        let mut stranded = Vec::from_iter(moving.extract_if(.., |name, _| is_stranded(name)));
        if stranded.is_empty() {
            break;
        }
        let mut requesters_by_address = BTreeMap::<_, Vec<_>>::new();
        for name in moving.keys() {
            for ip in &requests[name].requested_addresses {
                requesters_by_address
                    .entry(*ip)
                    .or_default()
                    .push(name.clone());
            }
        }
        while let Some((name, kept)) = stranded.pop() {
            // A chain of Services that each want the next one's address would otherwise cost a run for each.
            let requesters = kept
                .iter()
                .filter_map(|ip| requesters_by_address.get(ip))
                .flatten();
            let blocked = requesters.filter(|other| {
                reason_services_cannot_share_ip(&requests[&name], &requests[*other]).is_some()
            });
            stranded.extend(blocked.filter_map(|other| moving.remove_entry(other)));
            let request = build_request_for_addresses(&requests[&name], &kept);
            possible.to_mut().address_requests.insert(name, request);
        }
    }
    possible
}

/// Returns the Services that request other addresses than they have, each with those that the pools still allow it.
fn list_addresses_to_leave(
    desired: &DesiredState,
    ledger: &AllocationLedger,
) -> AddressesByService {
    let (selector, none_in_use) = (AddressSelector::new(desired), AddressesInUse::new(desired));
    let moving = desired
        .address_requests
        .iter()
        .filter_map(|(name, request)| {
            let held = ledger.list_held_addresses(name, request);
            if is_request_met(desired, request, &held)
                || dhcp::must_release_lease_first(desired, request, &held)
            {
                return None;
            }
            let request = build_request_for_addresses(request, &held);
            let (allowed, _) = selector
                .retain_valid_addresses(name, &request, &held, &none_in_use)
                .ok()?;
            Some((name.clone(), allowed))
        });
    moving.collect()
}

fn build_request_for_addresses(
    request: &AddressRequest,
    addresses: &BTreeSet<IpAddr>,
) -> AddressRequest {
    AddressRequest {
        requested_addresses: addresses.iter().copied().collect(),
        requested_pool: None,
        ..request.clone()
    }
}
