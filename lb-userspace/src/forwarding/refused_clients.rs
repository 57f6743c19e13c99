//! Remembers which services have lately refused a client for lack of a backend.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use lb_compile::image::MapImage;
use lb_model::{DesiredState, ServiceName};

/// The time for which a refused client counts, so that a person can still ask why.
const MEMORY_TIME: Duration = Duration::from_secs(300);

#[derive(Default)]
pub(crate) struct RefusedClients {
    latest_by_service: BTreeMap<ServiceName, Instant>,
}

impl RefusedClients {
    /// Records a refusal by the services with these `indices`, and forgets those that have a backend again.
    pub(super) fn record_refusals(
        &mut self,
        indices: Vec<u32>,
        image: &MapImage,
        applied: &DesiredState,
    ) {
        let names = indices
            .iter()
            .filter_map(|index| image.service_names.get(index));
        self.latest_by_service
            .extend(names.map(|name| (name.clone(), Instant::now())));
        self.latest_by_service.retain(|name, time| {
            let service = applied.services.get(name);
            time.elapsed() < MEMORY_TIME
                && service.is_some_and(|service| !service.has_usable_endpoint())
        });
    }

    pub(super) fn has_recent(&self, service: &ServiceName) -> bool {
        self.latest_by_service.contains_key(service)
    }
}
