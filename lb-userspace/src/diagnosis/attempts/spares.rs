//! Decides whether the clients of a failing backend have another one to go to. Does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use lb_common::BackendId;
use lb_compile::image::MapImage;

use super::{
    AttemptsByBackend,
    judge::{FailureKind, Judge},
};
use crate::diagnosis::host_rules::ServiceBackend;

/// Returns the failing backends whose service has retries and a backend that works. A connection is retried
/// once, and only a refusing backend is avoided, so it must not be able to meet a second silent one.
pub(super) fn find_backends_with_spares(
    by_backend: &AttemptsByBackend,
    judge: Judge<'_>,
    image: &MapImage,
) -> BTreeSet<ServiceBackend> {
    let judge = judge.assume_confirmation();
    let mut failures_by_service: BTreeMap<u32, BTreeMap<BackendId, FailureKind>> = BTreeMap::new();
    for (&(service, backend), attempts) in by_backend {
        let standing = judge.select_attempts_to_remember(attempts);
        if let Some((kind, _)) = judge.find_latest_failure(&standing) {
            let failures = failures_by_service.entry(service).or_default();
            failures.insert(backend, kind);
        }
    }
    failures_by_service.retain(|service, failures| {
        let table = image.lookup_table_by_service.get(service);
        let table = table.filter(|table| table.allows_retries());
        let slots = table.and_then(|table| {
            image
                .lookup_slots_by_table_offset
                .get(&table.first_slot_index())
        });
        let mut slots = slots.map_or(&[][..], |slots| slots).iter();
        let silent = failures
            .values()
            .filter(|kind| **kind != FailureKind::Refused);
        silent.count() <= 1 && slots.any(|slot| !failures.contains_key(&slot.current_backend()))
    });
    let sampled = by_backend.keys().copied();
    sampled
        .filter(|(service, _)| failures_by_service.contains_key(service))
        .collect()
}
