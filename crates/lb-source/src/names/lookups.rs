//! Runs lookups on threads of their own, which hold up neither the caller nor the end of the process.

use std::{
    collections::{BTreeSet, VecDeque},
    net::IpAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    thread,
};

use super::{OwnHost, answers::Lookup, resolver::Resolver};
use crate::LoadedSource;

/// The most lookups that run at a time, so that as many slow names delay no other.
const MAX_THREADS: usize = 32;

/// A queue of names. Its threads end when it is empty.
pub(super) struct LookupQueue(Arc<Shared>);

struct Shared {
    host: OwnHost,
    report: Box<dyn Fn((String, Lookup)) + Send + Sync>,
    pending: Mutex<Pending>,
}

#[derive(Default)]
struct Pending {
    names: VecDeque<String>,
    /// The addresses that the file's `nodes` give to this host.
    own_addresses: Arc<BTreeSet<IpAddr>>,
    thread_count: usize,
}

impl LookupQueue {
    /// Creates a queue that passes the result for each name to `report`.
    pub(super) fn new(
        host: OwnHost,
        report: impl Fn((String, Lookup)) + Send + Sync + 'static,
    ) -> Self {
        Self(Arc::new(Shared {
            host,
            report: Box::new(report),
            pending: Mutex::default(),
        }))
    }

    /// Adds `names` of `source` to the end of the queue.
    pub(super) fn look_up(&self, names: impl IntoIterator<Item = String>, source: &LoadedSource) {
        let mut pending = self.0.lock_pending();
        pending.names.extend(names);
        pending.own_addresses =
            Arc::new(self.0.host.find_addresses_in_nodes(&source.desired.nodes));
        for _ in 0..pending.names.len().min(MAX_THREADS - pending.thread_count) {
            let (shared, thread) = (Arc::clone(&self.0), thread::Builder::new());
            match thread
                .name("resolver".to_owned())
                .spawn(move || shared.work_off_names())
            {
                Ok(_) => pending.thread_count += 1,
                Err(_) if pending.thread_count > 0 => break,
                Err(error) => {
                    let failures = pending
                        .names
                        .drain(..)
                        .map(|name| (name, Err(error.to_string())));
                    return failures.for_each(&self.0.report);
                }
            }
        }
    }
}

impl Drop for LookupQueue {
    fn drop(&mut self) {
        self.0.lock_pending().names.clear();
    }
}

impl Shared {
    fn lock_pending(&self) -> MutexGuard<'_, Pending> {
        self.pending.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn work_off_names(&self) {
        let mut resolver = Resolver::default();
        loop {
            let mut pending = self.lock_pending();
            let Some(name) = pending.names.pop_front() else {
                pending.thread_count -= 1;
                return;
            };
            let own_addresses = Arc::clone(&pending.own_addresses);
            drop(pending);
            let found =
                self.host
                    .correct_lookup(&name, resolver.resolve_name(&name), &own_addresses);
            (self.report)((name, found));
        }
    }
}
