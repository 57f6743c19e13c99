//! Reloads a source whenever it may have changed.
//!
//! inotify reports changes immediately. Events are debounced: the source is reloaded after
//! [`QUIET_PERIOD`] without events, and at most [`MAX_DEBOUNCE`] after the first event. A change is
//! therefore on its way to the kernel well within 50 ms.
//!
//! In a manifest directory, only the files named by the events are examined. In addition, the sizes
//! and timestamps of all files are polled every [`POLL_INTERVAL`]. Polling costs one `stat` call
//! per file and detects changes that inotify misses: a symlink target in another directory, a
//! network file system, a recreated directory, or an exhausted watch limit. An unnecessary reload
//! is cheap, because only changed files are read and unchanged results are not sent.
//!
//! Polling and saving the last valid versions take time for each file, so they run beside reloads.
//!
//! A failed load or save is repeated, because no event tells when a full disk or a lack of file descriptors ends.

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, PoisonError,
        mpsc::{Receiver, RecvTimeoutError, channel},
    },
    time::Duration,
};

use notify::{
    Config, Event, EventKind, EventKindMask, RecommendedWatcher, RecursiveMode, Watcher,
    event::{AccessKind, AccessMode, MetadataKind, ModifyKind},
};
use tokio::{
    sync::{Notify, mpsc},
    task::JoinSet,
    time::{Instant, sleep_until, timeout_at},
};

use super::{
    ConfigSource, LoadResult, MAX_DEBOUNCE, SourceUpdate,
    manifest::{self, ChangedFiles},
    reader::{FileSourceReloader, PolledFiles},
    state_file,
};

/// Time without file system events after which a burst is considered finished and the source is
/// reloaded.
pub const QUIET_PERIOD: Duration = Duration::from_millis(5);

/// Interval at which the configuration files are polled with `stat`, to catch changes that inotify
/// misses. It is lengthened if polling would take more than 1 % of the time.
pub const POLL_INTERVAL: Duration = Duration::from_secs(1);
const MIN_POLL_INTERVAL_TO_DURATION_RATIO: u32 = 100;

/// A delay so long that a timer with it never fires in practice.
const NEVER: Duration = Duration::from_secs(1 << 30);

/// Number of reloaded configurations that can wait in the channel to the receiver. A full queue
/// delays the next reload.
const UPDATE_QUEUE_CAPACITY: usize = 4;

pub(super) fn spawn_config_source_watcher(
    source: ConfigSource,
    reload: Arc<Notify>,
    state_dir: Option<PathBuf>,
) -> mpsc::Receiver<SourceUpdate<LoadResult>> {
    let (sender, receiver) = mpsc::channel(UPDATE_QUEUE_CAPACITY);
    tokio::spawn(async move {
        match &source {
            ConfigSource::Flags(flags) => {
                // Flags never change, but keep the channel open: the receiver treats closing as a
                // failure.
                while sender
                    .send(SourceUpdate::detected_now(flags.load()))
                    .await
                    .is_ok()
                {
                    tokio::select! {
                        () = sender.closed() => return,
                        () = reload.notified() => {}
                    }
                }
            }
            ConfigSource::Cluster(cluster) => cluster.clone().watch_desired_state(sender).await,
            ConfigSource::Manifests(path) => {
                watch_files((path, true), state_dir, sender, reload).await;
            }
            ConfigSource::Config(path) => {
                watch_files((path, false), state_dir, sender, reload).await;
            }
        }
    });
    receiver
}

/// Watches a manifest source or a configuration file, and sends an update after each change.
async fn watch_files(
    (path, is_manifest_source): (&Path, bool),
    state_dir: Option<PathBuf>,
    sender: mpsc::Sender<SourceUpdate<LoadResult>>,
    reload: Arc<Notify>,
) {
    let (events, mut changed) = mpsc::channel(1);
    let mut watches = DirectoryWatches::new(path, is_manifest_source, events);
    let reader = FileSourceReloader::new(path.to_owned(), is_manifest_source, state_dir.as_deref());
    let mut reader = Some(reader);
    let mut last: Option<LoadResult> = None;
    let (mut detected_at, mut changed_files) = (Instant::now(), ChangedFiles::All);
    // Events do not postpone the poll.
    let mut next_poll = detected_at + POLL_INTERVAL;
    // Each set holds at most one job.
    let (mut polls, mut saves) = (JoinSet::new(), JoinSet::new());
    let (mut last_poll, mut running_poll) = (None, None);
    loop {
        // Set up the watches before reading, so that a concurrent change produces an event.
        if watches.watch_recreated_directories() {
            changed_files = ChangedFiles::All;
        }
        changed_files.merge(watches.take_changed_files());
        // The next poll must be compared with what this load reads.
        drop((last_poll.take(), running_poll.take()));
        let load = move |reader: &mut FileSourceReloader| {
            let start = Instant::now();
            let result = reader.reload(&changed_files);
            let retry_at =
                (reader.may_succeed_on_retry(&result)).then(|| schedule_next_poll(start.elapsed()));
            let reload_at = reader.next_reload_at().map(Instant::from_std).or(retry_at);
            (reader.restore_saved_config(), result, reload_at)
        };
        let Some((restored, result, reload_at)) =
            run_reloader_on_blocking_thread(&mut reader, load).await
        else {
            return;
        };
        let reload_at = reload_at.unwrap_or_else(|| Instant::now() + NEVER);
        for result in restored.map(Ok).into_iter().chain([result]) {
            if last.as_ref() == Some(&result) {
                continue;
            }
            last = Some(result.clone());
            let update = SourceUpdate {
                new_config: result,
                detected_at,
            };
            if sender.send(update).await.is_err() {
                return;
            }
        }
        let (mut needs_save, mut save_again_at) = (true, None);
        (detected_at, changed_files) = loop {
            if saves.is_empty()
                && std::mem::take(&mut needs_save)
                && let Some(save) = reader
                    .as_mut()
                    .and_then(FileSourceReloader::build_save_task)
            {
                saves.spawn_blocking(save);
            }
            tokio::select! {
                _ = sender.closed() => return,
                () = reload.notified() => {
                    last = None;
                    break (Instant::now(), ChangedFiles::All);
                }
                _ = changed.recv() => {
                    let first_event_at = Instant::now();
                    debounce_events(&mut changed).await;
                    break (first_event_at, ChangedFiles::default());
                }
                () = sleep_until(reload_at) => break (Instant::now(), ChangedFiles::default()),
                Some(saved) = saves.join_next() => {
                    let Ok(is_saved) = saved else { return };
                    save_again_at = (!is_saved).then(|| Instant::now() + state_file::RETRY_INTERVAL);
                }
                () = sleep_until(save_again_at.unwrap_or(reload_at)), if save_again_at.is_some() => {
                    (needs_save, save_again_at) = (true, None);
                }
                () = sleep_until(next_poll), if polls.is_empty() => {
                    let Some(poll) = reader.as_ref().map(FileSourceReloader::build_poll_task) else {
                        return;
                    };
                    let ((running, cancelled), unchanged) = (channel(), last_poll.take());
                    running_poll = Some(running);
                    polls.spawn_blocking(move || poll_while_unchanged(poll, unchanged.as_ref(), &cancelled));
                }
                Some(polled) = polls.join_next() => {
                    let Ok(polled) = polled else { return };
                    let Some((listing, cost)) = polled else {
                        next_poll = Instant::now() + POLL_INTERVAL;
                        continue;
                    };
                    next_poll = schedule_next_poll(cost);
                    if let Some(changes) = reader.as_ref().and_then(|reader| reader.find_changes(&listing)) {
                        break (Instant::now(), changes);
                    }
                    last_poll = reader.as_ref().is_some_and(FileSourceReloader::is_settled).then_some(listing);
                }
            }
        };
    }
}

/// Polls until the result is not `unchanged`, and returns it with its cost, unless the sender of `cancelled` goes first.
/// While nothing changes, each poll thus wakes only this thread.
fn poll_while_unchanged(
    poll: impl Fn() -> PolledFiles,
    unchanged: Option<&PolledFiles>,
    cancelled: &Receiver<Infallible>,
) -> Option<(PolledFiles, Duration)> {
    loop {
        let start = Instant::now();
        let (polled, cost) = (poll(), start.elapsed());
        if unchanged != Some(&polled) {
            return Some((polled, cost));
        }
        if cancelled.recv_timeout(schedule_next_poll(cost) - Instant::now())
            != Err(RecvTimeoutError::Timeout)
        {
            return None;
        }
    }
}

/// Returns the time at which to repeat a poll or a failed load that has taken `cost`.
fn schedule_next_poll(cost: Duration) -> Instant {
    Instant::now() + POLL_INTERVAL.max(cost * MIN_POLL_INTERVAL_TO_DURATION_RATIO)
}

/// Waits until a burst of events has ended. Called right after the first event.
async fn debounce_events(changed: &mut mpsc::Receiver<()>) {
    let first = Instant::now();
    loop {
        let end = (Instant::now() + QUIET_PERIOD).min(first + MAX_DEBOUNCE);
        match timeout_at(end, changed.recv()).await {
            Ok(Some(())) if end < first + MAX_DEBOUNCE => {}
            _ => return,
        }
    }
}

/// Runs `work`, which reads configuration files, on a blocking thread. Returns `None` if the
/// runtime is shutting down.
async fn run_reloader_on_blocking_thread<T: Send + 'static>(
    reader: &mut Option<FileSourceReloader>,
    work: impl FnOnce(&mut FileSourceReloader) -> T + Send + 'static,
) -> Option<T> {
    let mut taken = reader.take()?;
    let joined = tokio::task::spawn_blocking(move || (work(&mut taken), taken)).await;
    let (result, returned) = joined.ok()?;
    *reader = Some(returned);
    Some(result)
}

/// The inotify watches on the directories of a file source.
struct DirectoryWatches {
    /// The inotify watcher, or `None` if it could not be created. Polling then detects all changes.
    watcher: Option<RecommendedWatcher>,
    /// The directories to watch, each with its device and inode at the time the watch was added.
    watched_inodes: BTreeMap<PathBuf, Option<(u64, u64)>>,
    /// The files that events have reported as changed since the last reload.
    changed_files: Arc<Mutex<ChangedFiles>>,
    /// Keeps the event channel open when there is no watcher to hold a sender.
    _event_sender: mpsc::Sender<()>,
}

impl DirectoryWatches {
    fn new(path: &Path, is_manifest_source: bool, events: mpsc::Sender<()>) -> Self {
        let classify = event_to_changed_files_mapper(path, is_manifest_source);
        let event_sender = events.clone();
        let changed_files: Arc<Mutex<ChangedFiles>> = Arc::default();
        let shared_changes = Arc::clone(&changed_files);
        let handler = move |event: notify::Result<Event>| {
            // Events may have been lost in an error, so treat all files as changed.
            let changes = match event {
                Ok(event) if may_change_contents(&event) => classify(&event),
                Ok(_) => None,
                Err(_) => Some(ChangedFiles::All),
            };
            let Some(changes) = changes else { return };
            shared_changes
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .merge(changes);
            // If the channel is full, a wakeup is already pending.
            let _ = events.try_send(());
        };
        // Each poll opens the directory, which must not wake the watcher's thread.
        let kinds = EventKindMask::CORE | EventKindMask::ACCESS_CLOSE;
        let watcher = RecommendedWatcher::new(handler, Config::default().with_event_kinds(kinds))
            .inspect_err(|error| {
                tracing::warn!(%error, "file system events are not available; Naru looks for \
                                        changes every {POLL_INTERVAL:?} instead");
            })
            .ok();
        let manifest_dir = is_manifest_source.then(|| path.to_owned());
        let watched = parent_dir(path).into_iter().chain(manifest_dir);
        Self {
            watcher,
            watched_inodes: watched.map(|dir| (dir, None)).collect(),
            changed_files,
            _event_sender: event_sender,
        }
    }

    /// Returns the files that events have reported since the last call, and clears the set.
    fn take_changed_files(&self) -> ChangedFiles {
        let mut changed_files = self
            .changed_files
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        std::mem::take(&mut *changed_files)
    }

    /// Adds watches for directories that were created or recreated since the last call. Returns
    /// `true` if a directory changed, because its events may have been missed.
    fn watch_recreated_directories(&mut self) -> bool {
        let mut renewed = false;
        let Some(watcher) = &mut self.watcher else {
            return renewed;
        };
        for (dir, watched) in &mut self.watched_inodes {
            let current = fs::metadata(dir).ok().map(|stat| (stat.dev(), stat.ino()));
            if *watched == current {
                continue;
            }
            renewed = true;
            if watched.is_some() {
                // The kernel may already have removed the watch along with the old directory.
                let _ = watcher.unwatch(dir);
            }
            *watched = current.filter(|_| match watcher.watch(dir, RecursiveMode::NonRecursive) {
                Ok(()) => true,
                Err(error) => {
                    let dir = dir.display();
                    tracing::debug!(%error, "{dir} cannot be watched; Naru looks for changes every \
                                             {POLL_INTERVAL:?} instead");
                    false
                }
            });
        }
        renewed
    }
}

/// Returns the directory that contains `path`, or `.` for a bare file name.
fn parent_dir(path: &Path) -> Option<PathBuf> {
    let parent = path.parent()?;
    Some(if parent.as_os_str().is_empty() {
        PathBuf::from(".")
    } else {
        parent.to_owned()
    })
}

/// Returns whether an event may have changed a file's contents or readability.
fn may_change_contents(event: &Event) -> bool {
    match event.kind {
        EventKind::Access(AccessKind::Close(AccessMode::Write)) => true,
        EventKind::Access(_) => false,
        // Timestamp changes are irrelevant. Permission changes are not: they affect readability.
        EventKind::Modify(ModifyKind::Metadata(
            MetadataKind::AccessTime | MetadataKind::WriteTime,
        )) => false,
        _ => true,
    }
}

/// Returns a function that maps an event to the files to reload, or to `None` if the event is about
/// an unrelated file. An event for a manifest directly in the source directory selects only that
/// file.
fn event_to_changed_files_mapper(
    source: &Path,
    is_manifest_source: bool,
) -> impl Fn(&Event) -> Option<ChangedFiles> + Send + use<> {
    let source = source.to_owned();
    let source_name = source.file_name().map(ToOwned::to_owned);
    let classify_path = move |path: &Path| {
        let name = path.file_name();
        let is_manifest = is_manifest_source && manifest::is_manifest_name(name);
        // The kubelet updates a mounted ConfigMap by renaming the symlink `..data`.
        let affects_all = path == source
            || name == source_name.as_deref()
            || name.is_some_and(|name| name.as_encoded_bytes().starts_with(b".."));
        match name {
            Some(name) if is_manifest && !affects_all && path.parent() == Some(&source) => {
                Some(ChangedFiles::Only(BTreeSet::from([name.to_owned()])))
            }
            _ => (affects_all || is_manifest).then_some(ChangedFiles::All),
        }
    };
    move |event| {
        if event.paths.is_empty() {
            return Some(ChangedFiles::All);
        }
        let changes = event.paths.iter().filter_map(|path| classify_path(path));
        changes.reduce(|mut merged, more| {
            merged.merge(more);
            merged
        })
    }
}

#[cfg(test)]
mod tests;
