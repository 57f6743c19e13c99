//! Gives the backends that have a host name their addresses, and follows their changes.
//!
//! The lookups repeat at a fixed interval. `/etc/hosts` and the search domains apply, and TTLs do
//! not. They run beside the reloads of the source, because the DNS server may itself be behind Naru.

mod answers;
mod own_host;
mod resolver;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    thread,
    time::Duration,
};

use tokio::{
    sync::mpsc,
    time::{Instant, sleep_until, timeout_at},
};

use self::answers::{Answers, list_names};
pub use self::{
    answers::{Lookup, NamedBackend},
    own_host::OwnHost,
};
use crate::{Diagnostics, LoadResult, LoadedSource, RejectedSource, SourceUpdate, state_file};

const LOOKUP_INTERVAL: Duration = Duration::from_secs(5);
const MAX_RUNNING_LOOKUPS: usize = 32;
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
    let (mut answers, mut names) = (Answers::default(), list_names(&source).into_iter());
    let mut start_next = || {
        let (name, sender) = (names.next()?, sender.clone());
        start_lookup(name, host, &source, move |result| drop(sender.send(result)));
        Some(())
    };
    let mut running = std::iter::from_fn(&mut start_next)
        .take(MAX_RUNNING_LOOKUPS)
        .count();
    let deadline = Instant::now() + SINGLE_LOAD_TIMEOUT;
    while running > 0
        && let Ok((name, lookup)) = results.recv_timeout(deadline - Instant::now())
    {
        answers.record_lookup(name, lookup);
        running -= usize::from(start_next().is_none());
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

/// Looks `name` up on a thread of its own, which holds up neither other lookups nor the end of the process.
fn start_lookup(
    name: String,
    host: &OwnHost,
    source: &LoadedSource,
    report: impl Fn((String, Lookup)) + Clone + Send + 'static,
) {
    let (host, in_nodes) = (
        host.clone(),
        host.find_addresses_in_nodes(&source.desired.nodes),
    );
    let (own_name, own_report) = (name.clone(), report.clone());
    let look_up = move || {
        let found = host.correct_lookup(&own_name, resolver::resolve_name(&own_name), &in_nodes);
        own_report((own_name, found));
    };
    if let Err(error) = thread::Builder::new()
        .name("resolver".to_owned())
        .spawn(look_up)
    {
        report((name, Err(error.to_string())));
    }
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
        host,
        last_valid: LoadedSource::default(),
        last_sent: None,
        rejection: None,
        next_lookup_at: BTreeMap::new(),
        running: BTreeSet::new(),
        lookup_sender,
        lookups,
        sender,
    };
    tokio::spawn(follower.run(updates));
    receiver
}

struct NameFollower {
    answers: Answers,
    writer: Option<state_file::Writer<Answers>>,
    host: OwnHost,
    /// The last valid source, without the addresses of its names.
    last_valid: LoadedSource,
    last_sent: Option<LoadedSource>,
    /// The errors of the source, if it has become invalid since.
    rejection: Option<RejectedSource>,
    next_lookup_at: BTreeMap<String, Instant>,
    running: BTreeSet<String>,
    lookup_sender: mpsc::UnboundedSender<(String, Lookup)>,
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
                Some(result) = self.lookups.recv() => self.pass_on_lookup(result).await?,
                () = sleep_until(next_lookup_at.unwrap_or_else(Instant::now)), if next_lookup_at.is_some() => {}
            }
        }
    }

    /// Starts the lookups that have waited longest, and returns the time of the next one that could start.
    fn start_due_lookups(&mut self) -> Option<Instant> {
        let mut waiting = Vec::from_iter(
            self.next_lookup_at
                .iter()
                .filter(|(name, _)| !self.running.contains(*name)),
        );
        waiting.sort_by_key(|(_, time)| **time);
        for (name, &time) in waiting
            .into_iter()
            .take(MAX_RUNNING_LOOKUPS - self.running.len())
        {
            if time > Instant::now() {
                return Some(time);
            }
            self.running.insert(name.clone());
            let sender = self.lookup_sender.clone();
            start_lookup(name.clone(), &self.host, &self.last_valid, move |result| {
                drop(sender.send(result));
            });
        }
        None
    }

    /// Records the result of a lookup, and returns whether it is new.
    fn record_lookup(&mut self, (name, lookup): (String, Lookup)) -> bool {
        self.running.remove(&name);
        let Some(time) = self.next_lookup_at.get_mut(&name) else {
            return false;
        };
        *time = Instant::now() + LOOKUP_INTERVAL;
        self.answers.record_lookup(name, lookup)
    }

    async fn pass_on_update(&mut self, mut update: SourceUpdate<LoadResult>) -> Option<()> {
        self.rejection = update.new_config.as_ref().err().cloned();
        if let Ok(source) = &mut update.new_config {
            self.last_valid = std::mem::take(source);
            let (names, now) = (list_names(&self.last_valid), Instant::now());
            self.answers.retain_names(&names);
            let schedule =
                |name: &String| (name.clone(), *self.next_lookup_at.get(name).unwrap_or(&now));
            self.next_lookup_at = names.iter().map(schedule).collect();
            self.start_due_lookups();
            while names.iter().any(|name| self.answers.is_pending(name))
                && let Ok(Some(result)) =
                    timeout_at(now + FIRST_ANSWER_TIMEOUT, self.lookups.recv()).await
            {
                self.record_lookup(result);
                self.start_due_lookups();
            }
            *source = self
                .answers
                .add_endpoints(&self.last_valid, self.last_sent.as_ref());
            self.last_sent = Some(source.clone());
        }
        self.sender.send(update).await.ok()
    }

    async fn pass_on_lookup(&mut self, result: (String, Lookup)) -> Option<()> {
        if !self.record_lookup(result) {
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
