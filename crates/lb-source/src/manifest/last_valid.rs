//! Substitutes last valid versions for invalid manifest objects, so that one invalid object does
//! not affect the others.

use std::{collections::BTreeSet, sync::Arc};

use lb_model::CauseAndRemedy;

use crate::{
    ConfigProblem, ConfigWarning, Diagnostics, LoadResult, RejectedSource, SourceLocation,
    cluster::store::ObjectStore,
    kubernetes::{self, KubernetesObjects, TranslateOptions, TranslationCache},
};

/// The last valid versions of a directory's objects, used as fallbacks for invalid ones.
#[derive(Debug, Default)]
pub(super) struct LastValidObjects {
    /// The objects used in the last successful translation.
    pub(super) objects: Arc<KubernetesObjects>,
    /// The object store that decides how to replace each invalid manifest object, for example with
    /// its last valid version. `None` while all objects are valid.
    fallback_object_store: Option<Box<ObjectStore>>,
}

impl LastValidObjects {
    /// Translates `objects` into the desired state, using the last valid version of each invalid object. An
    /// object that has disappeared is kept if its file is unreadable or listed in `unfinished`, the files
    /// that may be only partially written.
    ///
    /// # Errors
    ///
    /// Fails if there are problems and no object is usable, either now or from an earlier load.
    pub(super) fn translate_with_last_valid_fallback(
        &mut self,
        mut objects: KubernetesObjects,
        mut diagnostics: Diagnostics,
        unfinished: &BTreeSet<&str>,
        cache: &mut TranslationCache,
    ) -> LoadResult {
        let problems = std::mem::take(&mut diagnostics.problems);
        if !(problems.is_empty() && unfinished.is_empty()) {
            let file_problems = problems
                .iter()
                .filter(|problem| problem.object_name.is_empty());
            let unreadable: BTreeSet<&str> = file_problems
                .filter_map(|problem| origin_file_name(&problem.origin))
                .collect();
            let should_restore = |origin: &SourceLocation, label: &str| {
                let is_in = |files: &BTreeSet<&str>| {
                    origin_file_name(origin).is_some_and(|name| files.contains(name))
                };
                is_in(unfinished)
                    || is_in(&unreadable)
                    || problems.iter().any(|problem| problem.object_name == label)
            };
            objects.restore_missing_objects_from(&self.objects, &should_restore);
        }
        if !problems.is_empty() && !KubernetesObjects::default().is_missing_any_object_of(&objects)
        {
            return Err(RejectedSource { problems });
        }
        diagnostics
            .warnings
            .extend(problems.into_iter().map(to_rejection_warning));
        let objects = Arc::new(objects);
        let loaded = match kubernetes::translate(
            Arc::clone(&objects),
            &TranslateOptions::default(),
            cache,
        ) {
            Ok(loaded) => {
                self.objects = objects;
                self.fallback_object_store = None;
                loaded
            }
            Err(_) => {
                let store = self.fallback_object_store.get_or_insert_with(|| {
                    let mut store = ObjectStore::new(TranslateOptions::default());
                    store.replace_all(&self.objects);
                    store.mark_all_valid();
                    Box::new(store)
                });
                diagnostics.warnings.extend(store.replace_all(&objects));
                let loaded = store.translate(cache)?;
                self.objects = Arc::new(store.valid_objects_and_fallbacks());
                loaded
            }
        };
        diagnostics.warnings.extend(loaded.warnings);
        diagnostics.into_result(loaded.desired)
    }
}

fn origin_file_name(origin: &SourceLocation) -> Option<&str> {
    match origin {
        SourceLocation::File { file, .. } => Some(file),
        SourceLocation::Cluster | SourceLocation::CommandLine => None,
    }
}

fn to_rejection_warning(problem: ConfigProblem) -> ConfigWarning {
    let remedy = format!(
        "{}; Naru keeps using the last valid version",
        problem.remedy
    );
    ConfigWarning::new_rejection(
        problem.origin,
        problem.object_name,
        CauseAndRemedy::new(problem.message, remedy),
    )
}
