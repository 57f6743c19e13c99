//! Caches the translation of each Service.
//!
//! A Service's translation depends only on its own objects and on whether pools exist. A cache
//! entry is therefore valid as long as those inputs are unchanged. Objects are compared by pointer.

use std::{collections::BTreeMap, sync::Arc};

use lb_model::ServiceName;

use super::{
    KubernetesObjects, ObjectKey,
    input::{ServiceTranslationInputs, TranslatedService},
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
    /// The input and output of the last successful translation.
    pub(super) last_translation: Option<(KubernetesObjects, LoadedSource)>,
    /// The Gateways and routes that were accepted or rejected when all objects were last
    /// translated.
    pub(crate) gateway_evaluation: Arc<GatewayEvaluation>,
    /// The served Gateway listeners, each with its backends and the diagnostics about their
    /// endpoints.
    pub(super) gateway_listeners: Vec<(ServiceName, Vec<Backend>, Diagnostics)>,
}

/// The cached translation of one Service, with the inputs that produced it.
#[derive(Debug)]
pub(super) struct CachedServiceTranslation {
    pub(super) input: ServiceTranslationInputs,
    pub(super) translated: TranslatedService,
    /// The problems and warnings from translating the Service.
    pub(super) diagnostics: Diagnostics,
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
