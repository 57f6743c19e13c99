//! What is in force of a directory: one object that is not valid costs no other one.

use std::collections::BTreeSet;

use crate::{
    Findings, Note, Origin, Outcome, Problem, Rejected,
    cluster::store::Kept,
    kubernetes::{self, Known, Objects, Terms},
};

/// What the objects were, for those that are not valid now.
#[derive(Debug, Default)]
pub(super) struct Force {
    /// Those that counted the last time.
    last: Objects,
    /// What each object counts as, while some do not as they are.
    kept: Option<Box<Kept>>,
}

impl Force {
    /// What `objects` come to, those that are valid: the others count as they did before. So do those
    /// that are missing while the text of their file is `unfinished`, or cannot be read.
    ///
    /// # Errors
    /// Where nothing can be read, and nothing could be before.
    pub(super) fn outcome(
        &mut self,
        mut objects: Objects,
        mut findings: Findings,
        unfinished: &BTreeSet<&str>,
        known: &mut Known,
    ) -> Outcome {
        let problems = std::mem::take(&mut findings.problems);
        if !(problems.is_empty() && unfinished.is_empty()) {
            let nameless = problems.iter().filter(|it| it.object.is_empty());
            let unreadable: BTreeSet<&str> = nameless.filter_map(|it| file(&it.origin)).collect();
            let stays = |origin: &Origin, label: &str| {
                let of = |files: &BTreeSet<&str>| file(origin).is_some_and(|it| files.contains(it));
                of(unfinished) || of(&unreadable) || problems.iter().any(|it| it.object == label)
            };
            objects.keep(&self.last, &stays);
        }
        if !problems.is_empty() && !Objects::default().lack_some(&objects) {
            return Err(Rejected { problems });
        }
        findings.notes.extend(problems.into_iter().map(refused));
        let loaded = match kubernetes::translate(objects.clone(), &Terms::default(), known) {
            Ok(loaded) => {
                self.last = objects;
                self.kept = None;
                loaded
            }
            Err(_) => {
                let kept = self.kept.get_or_insert_with(|| {
                    let mut kept = Kept::new(Terms::default());
                    kept.read(&self.last);
                    kept.settle();
                    Box::new(kept)
                });
                findings.notes.extend(kept.read(&objects));
                let loaded = kept.outcome(known)?;
                self.last = kept.in_force();
                loaded
            }
        };
        findings.notes.extend(loaded.notes);
        findings.outcome(loaded.desired)
    }
}

fn file(origin: &Origin) -> Option<&str> {
    match origin {
        Origin::File { file, .. } => Some(file),
        Origin::Cluster | Origin::CommandLine => None,
    }
}

fn refused(problem: Problem) -> Note {
    let (what, remedy) = (problem.what, problem.remedy);
    Note {
        origin: problem.origin,
        object: problem.object,
        what: format!("{what}; {remedy}; Naru keeps using the last valid version"),
        refused: true,
    }
}
