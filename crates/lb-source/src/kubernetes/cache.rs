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
    pub(super) entries: BTreeMap<ObjectKey, CachedServiceTranslation>,
    /// The output of the last translation, if it was successful.
    pub(super) last_output: Option<LoadedSource>,
    /// The input of that translation, unless the caller gave only the changes.
    pub(super) last_input: Option<Arc<KubernetesObjects>>,
    /// The Gateways and routes that were accepted or rejected when all objects were last
    /// translated.
    pub(crate) gateway_evaluation: Arc<GatewayEvaluation>,
    /// The served Gateway listeners, each with its backends and the diagnostics about their
    /// endpoints.
    pub(super) gateway_listeners: Vec<(ServiceName, Vec<Backend>, Diagnostics)>,
    /// The backends of all listeners of each accepted Gateway, and whether it is too large.
    pub(super) gateway_backends: Vec<(Vec<Backend>, bool)>,
    /// The owners of the external IP frontends after the last successful translation.
    pub(super) external_ip_owners: ExternalIpOwners,
}

impl TranslationCache {
    /// Inserts and returns the entry for a Service. Reuses the entry from `old_cache` if the inputs
    /// are unchanged, and otherwise calls `translate`.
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
            .entries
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
        self.entries.entry(key).insert_entry(entry).into_mut()
    }
}
