//! What Services came to the last time that the objects were looked at.
//!
//! A Service depends on its own objects and on whether there are pools, so what it came to
//! is good for as long as those are the same ones: the very same, by their place in memory.

use std::{collections::BTreeMap, sync::Arc};

use lb_model::ServiceName;

use super::{
    Key, Objects,
    input::{Found, Input},
};
use crate::{
    Findings, Loaded,
    gateway::plan::{Backend, Plan},
};

/// What each Service came to, and what all of them did.
#[derive(Debug, Default)]
pub struct Known {
    pub(super) entries: BTreeMap<Key, Entry>,
    /// The last translation, which was valid: of what it was, and what that came to.
    pub(super) last: Option<(Objects, Loaded)>,
    /// The decisions about Gateways and routes.
    pub(crate) gateways: Arc<Plan>,
    /// The listeners that are served, with the findings about their endpoints.
    pub(super) listeners: Vec<(ServiceName, Vec<Backend>, Findings)>,
}

/// What one came to, and of what.
#[derive(Debug)]
pub(super) struct Entry {
    pub(super) input: Input,
    pub(super) found: Found,
    /// What is to be said about it.
    pub(super) findings: Findings,
}

impl Known {
    /// What `input` comes to: as it is known from `before`, or else by `work`.
    pub(super) fn renew(
        &mut self,
        before: &mut Self,
        key: Key,
        input: Input,
        work: impl FnOnce(&Key, &Input, &mut Findings) -> Found,
    ) -> &mut Entry {
        let entry = before.entries.remove(&key).filter(|it| it.input == input);
        let entry = entry.unwrap_or_else(|| {
            let mut findings = Findings::default();
            let found = work(&key, &input, &mut findings);
            Entry {
                input,
                found,
                findings,
            }
        });
        self.entries.entry(key).insert_entry(entry).into_mut()
    }
}
