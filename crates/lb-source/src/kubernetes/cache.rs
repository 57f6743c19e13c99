//! Caches the translation of each Service.
//!
//! A Service's translation depends only on its own objects and on whether pools exist. A cache
//! entry is therefore valid as long as those inputs are unchanged. Objects are compared by pointer.

use std::{collections::BTreeMap, sync::Arc};

use lb_model::ServiceName;

use super::{
    ObjectKey, Objects,
    input::{ServiceInputs, TranslatedService},
};
use crate::{
    Diagnostics, LoadedSource,
    gateway::plan::{Backend, GatewayPlan},
};

/// The results of the previous translation, for each Service and as a whole.
#[derive(Debug, Default)]
pub struct TranslationCache {
    pub(super) entries: BTreeMap<ObjectKey, CacheEntry>,
    /// The input and output of the last successful translation.
    pub(super) last_translation: Option<(Objects, LoadedSource)>,
    /// The evaluation of all Gateways and routes from the last full translation.
    pub(crate) gateway_plan: Arc<GatewayPlan>,
    /// The served Gateway listeners, each with its backends and the diagnostics about their
    /// endpoints.
    pub(super) listeners: Vec<(ServiceName, Vec<Backend>, Diagnostics)>,
}

/// The cached translation of one Service, with the inputs that produced it.
#[derive(Debug)]
pub(super) struct CacheEntry {
    pub(super) input: ServiceInputs,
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
        input: ServiceInputs,
        translate: impl FnOnce(&ObjectKey, &ServiceInputs, &mut Diagnostics) -> TranslatedService,
    ) -> &mut CacheEntry {
        let entry = old_cache
            .entries
            .remove(&key)
            .filter(|old| old.input == input);
        let entry = entry.unwrap_or_else(|| {
            let mut diagnostics = Diagnostics::default();
            let translated = translate(&key, &input, &mut diagnostics);
            CacheEntry {
                input,
                translated,
                diagnostics,
            }
        });
        self.entries.entry(key).insert_entry(entry).into_mut()
    }
}
