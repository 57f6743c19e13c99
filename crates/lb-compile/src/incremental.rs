//! Incremental compilation, for services that are added, changed or removed.
//!
//! The changed services are compiled against the full live map state, together with those that share an
//! address or a session affinity with them. The result replaces their entries in the previous image. A full compile would leave
//! the other entries unchanged, because live objects keep their identifiers.

mod change;
mod merge;

use lb_model::{DesiredState, NodeFacts};

use self::{change::ServiceChange, merge::WiderRecompileNeeded};
use super::{
    CompileCache, Result, compile_full, compile_with_cache,
    image::{LiveMapState, MapImage},
};

/// Returns the same image as [`compile_with_cache`], but recompiles only the services that have changed
/// since `previous` was compiled into `image`. Falls back to a full compile if others may be affected.
///
/// `image` must have been applied, so that `live_state` includes all its entries.
///
/// # Errors
///
/// Fails in the same cases as [`compile_with_cache`].
pub fn compile_incremental(
    previous: ((&DesiredState, &NodeFacts), &MapImage),
    current: (&DesiredState, &NodeFacts),
    live_state: &LiveMapState,
    cache: &mut CompileCache,
) -> Result<MapImage> {
    match try_compile_incremental(previous, current, live_state, cache) {
        Some(image) => Ok(image),
        None => compile_with_cache(current.0, current.1, live_state, cache),
    }
}

fn try_compile_incremental(
    (previous, image): ((&DesiredState, &NodeFacts), &MapImage),
    current: (&DesiredState, &NodeFacts),
    live_state: &LiveMapState,
    cache: &mut CompileCache,
) -> Option<MapImage> {
    if !image.map_entry_shortages.is_empty() || live_state.limits.are_reduced() {
        return None;
    }
    cache.service_index.update(&current.0.services);
    let mut change =
        ServiceChange::between_states(previous, current, &cache.service_index, live_state)?;
    match recompile_change(&change, image, current.1, live_state, cache) {
        Err(WiderRecompileNeeded::WholeServices) => {
            change.widen_to_whole_services(&cache.service_index)?;
            recompile_change(&change, image, current.1, live_state, cache).ok()
        }
        result => result.ok(),
    }
}

/// Returns `image` with the entries that `change` names computed anew.
fn recompile_change(
    change: &ServiceChange<'_>,
    image: &MapImage,
    node_facts: &NodeFacts,
    live_state: &LiveMapState,
    cache: &mut CompileCache,
) -> Result<MapImage, WiderRecompileNeeded> {
    cache
        .maglev_tables
        .begin_incremental_compile(&image.lookup_table_by_service);
    let affected = change.select_services_to_recompile(image, &cache.service_index);
    // The full compile reports any error.
    let (partial, variants) =
        compile_full(&affected, node_facts, live_state, &mut cache.maglev_tables)
            .map_err(|_| WiderRecompileNeeded::AllServices)?;
    // When no endpoint is ready any more, other endpoints start to take new flows, which changes their
    // backend entries too.
    let changed = variants
        .values()
        .filter(|variant| change.services.contains(variant.name));
    for endpoint in changed.flat_map(|variant| &variant.endpoints) {
        let index = endpoint.backend_id.index();
        if let Some(backend) = partial.backends.get(&index)
            && !change.includes_backend(backend)
            && image.backends.get(&index) != Some(backend)
        {
            return Err(WiderRecompileNeeded::WholeServices);
        }
    }
    merge::merge_partial_image(change, (image, &partial), live_state)
}

#[cfg(test)]
mod tests;
