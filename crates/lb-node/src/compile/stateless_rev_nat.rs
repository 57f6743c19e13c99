//! Selects the stateless reverse-NAT target of each local backend: the one frontend that its
//! replies are translated back to without a flow entry.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

use imbl::OrdMap;
use lb_common::{Addr, ForwardingMode, Frontend, Port, Protocol, StatelessRevNat};
use lb_model::NodeFacts;

use super::{
    frontend_key,
    image::{LiveMapState, MapImage, reorder_to_fill_btree_nodes},
    variants::{ResolvedEndpoint, ServiceFamilyPolicyKey, ServiceVariant},
};

/// Whether a flow to a backend can work without a flow entry in both directions. A local backend's
/// UDP datagram cannot be recognized as a reply without one, and `nat` mode must remember the SNAT
/// port.
pub(super) fn supports_stateless_flows(mode: ForwardingMode, protocol: Protocol) -> bool {
    match mode {
        ForwardingMode::Local => protocol == Protocol::Tcp,
        ForwardingMode::Dsr => true,
        ForwardingMode::Nat => false,
    }
}

/// The inputs for selecting, for each local backend, the frontend that its replies are translated
/// back to when they have no flow entry.
pub(super) struct RevNatInputs<'a> {
    pub(super) service_variants: &'a BTreeMap<ServiceFamilyPolicyKey, ServiceVariant<'a>>,
    pub(super) service_variant_by_frontend:
        &'a BTreeMap<lb_model::Frontend, ServiceFamilyPolicyKey>,
    pub(super) service_indices: &'a BTreeMap<ServiceFamilyPolicyKey, u32>,
    pub(super) node_facts: &'a NodeFacts,
    pub(super) live_state: &'a LiveMapState,
}

/// Returns the contents of the `STATELESS_REV_NAT` map: for each local backend that packets can
/// reach, the target frontend that its replies are translated back to when they have no flow entry.
///
/// A backend keeps its target as long as that frontend exists, even after the backend has left the
/// frontend's service, because existing flows rely on it. A new target is the first frontend of a
/// service that can work without flow entries. Load balancer addresses come first, then external
/// IPs, then node ports. A routed cluster IP is never chosen, so its flows have entries.
pub(super) fn build_rev_nat_map_entries(
    inputs: &RevNatInputs<'_>,
) -> OrdMap<Frontend, StatelessRevNat> {
    let variants = inputs.service_variants.iter();
    let variants: Vec<_> = variants
        .map(|(variant_key, variant)| {
            (
                variant,
                inputs.candidate_reply_frontend(variant_key, variant),
            )
        })
        .collect();
    let mut local_backends = Vec::with_capacity(
        variants
            .iter()
            .map(|(variant, _)| local_endpoints(variant).count())
            .sum(),
    );
    for (position, (variant, _)) in variants.iter().enumerate() {
        let protocol = variant.protocol;
        local_backends.extend(local_endpoints(variant).map(|endpoint| {
            let addr = endpoint.addr;
            (
                frontend_key(&lb_model::Frontend::new(addr, protocol)),
                position,
                endpoint.backend_id,
            )
        }));
    }
    // Group the items by backend. Within a group they stay in the order of the variants.
    local_backends.sort_unstable_by_key(|&(backend_key, position, _)| (backend_key, position));
    // Insert one at a time, because a bulk build would briefly need twice the memory.
    let mut entries: OrdMap<Frontend, StatelessRevNat> = OrdMap::new();
    for group in
        reorder_to_fill_btree_nodes(local_backends.chunk_by(|left, right| left.0 == right.0))
    {
        let Some(&(backend_key, _, id)) = group.first() else {
            continue;
        };
        let live_entry = inputs.live_state.stateless_rev_nat.get(&backend_key);
        let existing_target =
            live_entry.and_then(|entry| inputs.existing_reply_frontend(&backend_key, *entry));
        let first_candidate = || {
            group
                .iter()
                .find_map(|&(_, position, _)| variants[position].1)
        };
        let target = existing_target.or_else(|| {
            let (frontend, index) = first_candidate()?;
            let target_key = frontend_key(&frontend);
            Some((target_key.addr, target_key.port, index))
        });
        let without_target = StatelessRevNat::without_frontend(id);
        let entry = target.map_or(without_target, |(addr, port, index)| {
            without_target.with_frontend(addr, port, index)
        });
        entries.insert(backend_key, entry);
    }
    if inputs.live_state.keeps_removed_backend_flows {
        let removed = inputs
            .live_state
            .stateless_rev_nat
            .iter()
            .filter(|(addr, entry)| {
                let backend = inputs.live_state.backends.get(entry.backend.index());
                let is_still_local = backend.is_some_and(|backend| {
                    backend.has_id(entry.backend) && backend.mode() == ForwardingMode::Local
                });
                is_still_local && !entries.contains_key(*addr)
            });
        let removed: Vec<_> = removed.map(|(&addr, &entry)| (addr, entry)).collect();
        entries.extend(removed);
    }
    entries
}

/// Returns a service's endpoints on this node, or none if only the node's own sockets can reach
/// this variant of the service.
fn local_endpoints<'a>(
    variant: &'a ServiceVariant<'_>,
) -> impl Iterator<Item = &'a ResolvedEndpoint<'a>> {
    let endpoints = variant
        .endpoints
        .iter()
        .filter(|_| !variant.external_frontends.is_empty());
    endpoints.filter(|endpoint| endpoint.is_local())
}

impl RevNatInputs<'_> {
    /// Returns the frontend of this service, with its service index, that replies of its local
    /// endpoints could be translated back to without a flow entry.
    fn candidate_reply_frontend(
        &self,
        variant_key: &ServiceFamilyPolicyKey,
        variant: &ServiceVariant<'_>,
    ) -> Option<(lb_model::Frontend, u32)> {
        if variant.protocol != Protocol::Tcp || !variant.can_be_stateless(self.node_facts) {
            return None;
        }
        let rank = |frontend: &&lb_model::Frontend| {
            let is_load_balancer = variant.service.frontends.contains(frontend);
            let is_external_ip = variant.service.external_ip_frontends.contains(frontend);
            (!is_load_balancer, !is_external_ip, **frontend)
        };
        let first = variant.frontends_with_external_policy().min_by_key(rank)?;
        Some((*first, *self.service_indices.get(variant_key)?))
    }

    /// Returns the frontend that a backend's existing reverse-NAT `entry` translates replies to,
    /// with the index of the service that now owns it. Returns `None` if that frontend no longer
    /// exists.
    fn existing_reply_frontend(
        &self,
        backend_key: &Frontend,
        entry: StatelessRevNat,
    ) -> Option<(Addr, Port, u32)> {
        if entry.has_no_frontend() {
            return None;
        }
        let frontend = lb_model::Frontend::new(
            SocketAddr::new(entry.addr.to_ip(), entry.port.get()),
            Protocol::from_number(backend_key.protocol)?,
        );
        let owner = self.service_variant_by_frontend.get(&frontend)?;
        Some((entry.addr, entry.port, *self.service_indices.get(owner)?))
    }
}

/// Sets the stateless reverse-NAT flag on every backend whose replies can be translated back to a
/// frontend without a flow entry.
pub(super) fn flag_backends_with_stateless_rev_nat(image: &mut MapImage) {
    for entry in image
        .stateless_rev_nat
        .values()
        .filter(|entry| !entry.has_no_frontend())
    {
        let backend = image.backends.get_mut(&entry.backend.index());
        if let Some(backend) = backend.filter(|backend| backend.id == entry.backend) {
            backend.stateless_rev_nat_enabled = 1;
        }
    }
}

/// Flags each frontend of `variants` whose flows need flow entries because one of its local
/// backends has a different frontend as its reverse-NAT target.
pub(super) fn flag_frontends_needing_flow_entries(
    image: &mut MapImage,
    variants: &BTreeMap<ServiceFamilyPolicyKey, ServiceVariant<'_>>,
) {
    if image
        .stateless_rev_nat
        .values()
        .all(StatelessRevNat::has_no_frontend)
    {
        return;
    }
    for variant in variants.values() {
        let targets: BTreeSet<(Addr, Port)> = local_endpoints(variant)
            .filter_map(|endpoint| {
                let (addr, protocol) = (endpoint.addr, variant.protocol);
                let backend_key = frontend_key(&lb_model::Frontend::new(addr, protocol));
                let entry = image
                    .stateless_rev_nat
                    .get(&backend_key)
                    .filter(|entry| !entry.has_no_frontend())?;
                Some((entry.addr, entry.port))
            })
            .collect();
        for frontend in variant.external_frontends.iter().map(frontend_key) {
            let has_other_target = targets
                .iter()
                .any(|target| *target != (frontend.addr, frontend.port));
            if let Some(entry) = image.frontends.get_mut(&frontend) {
                *entry = entry.with_needs_flow_entries(has_other_target);
            }
        }
    }
}

#[cfg(test)]
mod tests;
