//! Gives the backends that have a host name their addresses, and follows their changes.
//!
//! The lookups repeat at a fixed interval. `/etc/hosts` and the search domains apply, and TTLs do
//! not. They run beside the reloads of the source, because the DNS server may itself be behind Naru.

mod answers;
mod lookups;
mod own_host;
mod resolver;

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use tokio::{
    sync::mpsc,
    time::{Instant, sleep, sleep_until, timeout_at},
};

use self::{
    answers::{Answers, list_names},
    lookups::LookupQueue,
};
pub use self::{
    answers::{Lookup, NamedBackend},
    own_host::OwnHost,
};
use crate::{Diagnostics, LoadResult, LoadedSource, RejectedSource, SourceUpdate, state_file};

const LOOKUP_INTERVAL: Duration = Duration::from_secs(5);
/// The time for which answers are collected, so that those of one round make one update.
const COLLECTION_TIME: Duration = Duration::from_millis(100);
/// The time for which a source with a new name waits for its first answer, which saves a second update.
const FIRST_ANSWER_TIMEOUT: Duration = Duration::from_millis(100);
/// The time for which a single load waits for all answers.
const SINGLE_LOAD_TIMEOUT: Duration = Duration::from_secs(3);
/// The file in the state directory that has the last addresses of each name.
const SAVED_ANSWERS_FILE: &str = "names.json";

type Updates = mpsc::Receiver<SourceUpdate<LoadResult>>;

/// Resolves the names of `source` now, and adds a warning for each that fails.
pub(crate) fn resolve_once(source: LoadedSource, host: &OwnHost) -> LoadedSource {
    let (sender, results) = std::sync::mpsc::channel();
    let queue = LookupQueue::new(host.clone(), move |result| drop(sender.send(result)));
    let (mut answers, names) = (Answers::default(), list_names(&source));
    let (name_count, deadline) = (names.len(), Instant::now() + SINGLE_LOAD_TIMEOUT);
    queue.look_up(names, &source);
    let receive = || results.recv_timeout(deadline - Instant::now()).ok();
    for (name, lookup) in std::iter::from_fn(receive).take(name_count) {
        answers.record_lookup(name, lookup);
    }
    let (mut resolved, mut diagnostics) =
        (answers.add_endpoints(&source, None), Diagnostics::default());
    for backend in &source.named_backends {
        if let Some(message) = resolved.unresolved_names.get(&backend.host) {
            diagnostics.warn(&backend.origin, "", message.clone());
        }
    }
    resolved.add_warnings(diagnostics.warnings);
    resolved
}

/// Passes `updates` on with the addresses of their names, and repeats the latest one when those change.
pub(crate) fn follow_names(updates: Updates, state_dir: Option<PathBuf>, host: OwnHost) -> Updates {
    let (sender, receiver) = mpsc::channel(updates.max_capacity());
    let file = state_dir.map(|dir| dir.join(SAVED_ANSWERS_FILE));
    let (lookup_sender, lookups) = mpsc::unbounded_channel();
    let follower = NameFollower {
        answers: file
            .as_deref()
            .and_then(state_file::load)
            .unwrap_or_default(),
        writer: file.map(|file| {
            state_file::Writer::start(file, "the next agent needs DNS for its named backends")
        }),
        queue: LookupQueue::new(host, move |result| drop(lookup_sender.send(result))),
        last_valid: LoadedSource::default(),
        last_sent: None,
        rejection: None,
        next_lookup_at: BTreeMap::new(),
        lookups,
        sender,
    };
    tokio::spawn(follower.run(updates));
    receiver
}

struct NameFollower {
    answers: Answers,
    writer: Option<state_file::Writer<Answers>>,
    queue: LookupQueue,
    /// The last valid source, without the addresses of its names.
    last_valid: LoadedSource,
    last_sent: Option<LoadedSource>,
    /// The errors of the source, if it has become invalid since.
    rejection: Option<RejectedSource>,
    /// The time of each name's next lookup, or `None` while it is in the queue.
    next_lookup_at: BTreeMap<String, Option<Instant>>,
    lookups: mpsc::UnboundedReceiver<(String, Lookup)>,
    sender: mpsc::Sender<SourceUpdate<LoadResult>>,
}

impl NameFollower {
    /// Runs until the source or the receiver ends.
    async fn run(mut self, mut updates: Updates) -> Option<()> {
        let mut saved = self.answers.clone();
        loop {
            let next_lookup_at = self.start_due_lookups();
            if let Some(writer) = self.writer.as_ref().filter(|_| saved != self.answers) {
                saved.clone_from(&self.answers);
                writer.save(saved.clone());
            }
            tokio::select! {
                () = self.sender.closed() => return None,
                update = updates.recv() => self.pass_on_update(update?).await?,
                Some(result) = self.lookups.recv() => self.pass_on_lookups(result).await?,
                () = sleep_until(next_lookup_at.unwrap_or_else(Instant::now)), if next_lookup_at.is_some() => {}
            }
        }
    }

    /// Starts the lookups that are due, and returns the time of the next one.
    fn start_due_lookups(&mut self) -> Option<Instant> {
        let (now, schedule) = (Instant::now(), self.next_lookup_at.iter_mut());
        let due = schedule
            .filter_map(|(name, time)| time.take_if(|time| *time <= now).map(|_| name.clone()));
        self.queue.look_up(due, &self.last_valid);
        self.next_lookup_at.values().flatten().min().copied()
    }

    /// Records the result of a lookup that has ended by `now`, and returns whether it is new.
    fn record_lookup(&mut self, (name, lookup): (String, Lookup), now: Instant) -> bool {
        let Some(time) = self.next_lookup_at.get_mut(&name) else {
            return false;
        };
        *time = Some(now + LOOKUP_INTERVAL);
        self.answers.record_lookup(name, lookup)
    }

    async fn pass_on_update(&mut self, mut update: SourceUpdate<LoadResult>) -> Option<()> {
        self.rejection = update.new_config.as_ref().err().cloned();
        if let Ok(source) = &mut update.new_config {
            self.last_valid = std::mem::take(source);
            let (names, now) = (list_names(&self.last_valid), Instant::now());
            self.answers.retain_names(&names);
            let schedule = |name: &String| {
                (
                    name.clone(),
                    *self.next_lookup_at.get(name).unwrap_or(&Some(now)),
                )
            };
            self.next_lookup_at = names.iter().map(schedule).collect();
            self.start_due_lookups();
            for name in &names {
                while self.answers.is_pending(name)
                    && let Ok(Some(result)) =
                        timeout_at(now + FIRST_ANSWER_TIMEOUT, self.lookups.recv()).await
                {
                    self.record_lookup(result, now);
                }
            }
            *source = self
                .answers
                .add_endpoints(&self.last_valid, self.last_sent.as_ref());
            self.last_sent = Some(source.clone());
        }
        self.sender.send(update).await.ok()
    }

    /// Records the `first` result and those that follow it soon, and sends the source again if they change it.
    async fn pass_on_lookups(&mut self, first: (String, Lookup)) -> Option<()> {
        // One time for all keeps their next lookups together.
        let now = Instant::now();
        let mut has_changed = self.record_lookup(first, now);
        if self.next_lookup_at.values().any(Option::is_none) {
            sleep(COLLECTION_TIME).await;
        }
        while let Ok(result) = self.lookups.try_recv() {
            has_changed |= self.record_lookup(result, now);
        }
        if !has_changed {
            return Some(());
        }
        let resolved = self
            .answers
            .add_endpoints(&self.last_valid, self.last_sent.as_ref());
        if self.last_sent.replace(resolved.clone()).as_ref() != Some(&resolved) {
            for result in [Ok(resolved)]
                .into_iter()
                .chain(self.rejection.clone().map(Err))
            {
                self.sender
                    .send(SourceUpdate::detected_now(result))
                    .await
                    .ok()?;
            }
        }
        Some(())
    }
}
