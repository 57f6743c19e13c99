//! Substitutes last valid versions for invalid manifest objects, so that one invalid object does
//! not affect the others.

use std::collections::BTreeSet;

use crate::{
    Diagnostics, LoadResult, Origin, Problem, RejectedSource, Warning,
    cluster::store::ObjectStore,
    kubernetes::{self, Objects, TranslateOptions, TranslationCache},
};

/// The last valid versions of a directory's objects, used as fallbacks for invalid ones.
#[derive(Debug, Default)]
pub(super) struct LastValid {
    /// The objects used in the last successful translation.
    objects: Objects,
    /// The store that selects a fallback for each invalid object. `None` while all objects are
    /// valid.
    fallback_store: Option<Box<ObjectStore>>,
}

impl LastValid {
    /// Translates `objects`, using the last valid version of each invalid object. Also retains
    /// missing objects whose file is unreadable or listed in `unfinished`.
    ///
    /// # Errors
    ///
    /// Fails if there are problems and no object is usable, either now or from an earlier load.
    pub(super) fn translate(
        &mut self,
        mut objects: Objects,
        mut diagnostics: Diagnostics,
        unfinished: &BTreeSet<&str>,
        cache: &mut TranslationCache,
    ) -> LoadResult {
        let problems = std::mem::take(&mut diagnostics.problems);
        if !(problems.is_empty() && unfinished.is_empty()) {
            let file_problems = problems.iter().filter(|problem| problem.object.is_empty());
            let unreadable: BTreeSet<&str> = file_problems
                .filter_map(|problem| origin_file_name(&problem.origin))
                .collect();
            let should_restore = |origin: &Origin, label: &str| {
                let is_in = |files: &BTreeSet<&str>| {
                    origin_file_name(origin).is_some_and(|name| files.contains(name))
                };
                is_in(unfinished)
                    || is_in(&unreadable)
                    || problems.iter().any(|problem| problem.object == label)
            };
            objects.restore_missing(&self.objects, &should_restore);
        }
        if !problems.is_empty() && !Objects::default().is_missing_any_of(&objects) {
            return Err(RejectedSource { problems });
        }
        diagnostics
            .warnings
            .extend(problems.into_iter().map(to_rejection_warning));
        let loaded =
            match kubernetes::translate(objects.clone(), &TranslateOptions::default(), cache) {
                Ok(loaded) => {
                    self.objects = objects;
                    self.fallback_store = None;
                    loaded
                }
                Err(_) => {
                    let store = self.fallback_store.get_or_insert_with(|| {
                        let mut store = ObjectStore::new(TranslateOptions::default());
                        store.replace_all(&self.objects);
                        store.mark_all_valid();
                        Box::new(store)
                    });
                    diagnostics.warnings.extend(store.replace_all(&objects));
                    let loaded = store.translate(cache)?;
                    self.objects = store.effective_objects();
                    loaded
                }
            };
        diagnostics.warnings.extend(loaded.warnings);
        diagnostics.into_result(loaded.desired)
    }
}

fn origin_file_name(origin: &Origin) -> Option<&str> {
    match origin {
        Origin::File { file, .. } => Some(file),
        Origin::Cluster | Origin::CommandLine => None,
    }
}

fn to_rejection_warning(problem: Problem) -> Warning {
    let (message, remedy) = (problem.message, problem.remedy);
    Warning {
        origin: problem.origin,
        object: problem.object,
        message: format!("{message}; {remedy}; Naru keeps using the last valid version"),
        object_rejected: true,
    }
}
