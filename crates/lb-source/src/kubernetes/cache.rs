//! Caches the translation of each Service.
//!
//! A Service's translation depends only on its own objects and on whether pools exist. A cache
//! entry is therefore valid as long as those inputs are unchanged. Objects are compared by pointer.

use std::{collections::BTreeMap, sync::Arc};

use lb_model::ServiceName;

use super::{
    KubernetesObjects, ObjectKey,
    external_ips::ExternalIpOwners,
    input::{CachedServiceTranslation, ServiceTranslationInputs, TranslatedService},
};
use crate::{
    Diagnostics, LoadedSource,
    gateway::plan::{Backend, GatewayEvaluation},
};

/// The results of the last translation of Kubernetes objects into the desired state, kept so that
/// unchanged Services are not translated again.
#[derive(Debug, Default)]
pub struct TranslationCache {
    pub(super) translations_by_service: BTreeMap<ObjectKey, CachedServiceTranslation>,
    /// The output of the last translation, if it was successful.
    pub(super) last_output: Option<LoadedSource>,
    /// The Kubernetes objects from which the last successful translation was made. `None` if the caller
    /// passed only the changed EndpointSlices.
    pub(super) last_input: Option<Arc<KubernetesObjects>>,
    /// The Gateways and routes that were accepted or rejected when all objects were last
    /// translated.
    pub(crate) gateway_evaluation: Arc<GatewayEvaluation>,
    /// The served Gateway listeners, each with its backends and the diagnostics about their
    /// endpoints.
    pub(super) gateway_listeners: Vec<(ServiceName, Vec<Backend>, Diagnostics)>,
    /// For each accepted Gateway, the backends of all its listeners, and whether the Gateway was refused
    /// for exceeding a size limit, such as the number of endpoints.
    pub(super) backends_and_over_limit_flag_per_gateway: Vec<(Vec<Backend>, bool)>,
    /// For each frontend (IP, port and protocol) on an external IP, the Service that got its traffic in
    /// the last successful translation. That Service keeps the frontend if another one lists the same
    /// external IP.
    pub(super) external_ip_owners: ExternalIpOwners,
}

impl TranslationCache {
    /// Caches and returns the translation of the Service `key`. Reuses the entry from `old_cache` if the
    /// inputs are unchanged, and otherwise calls `translate`.
    pub(super) fn reuse_or_translate(
        &mut self,
        old_cache: &mut Self,
        key: ObjectKey,
        input: ServiceTranslationInputs,
        translate: impl FnOnce(
            &ObjectKey,
            &ServiceTranslationInputs,
            &mut Diagnostics,
        ) -> TranslatedService,
    ) -> &mut CachedServiceTranslation {
        let entry = old_cache
            .translations_by_service
            .remove(&key)
            .filter(|old| old.input == input);
        let entry = entry.unwrap_or_else(|| {
            let mut diagnostics = Diagnostics::default();
            let translated = translate(&key, &input, &mut diagnostics);
            CachedServiceTranslation {
                input,
                translated,
                diagnostics,
            }
        });
        self.translations_by_service
            .entry(key)
            .insert_entry(entry)
            .into_mut()
    }
}
