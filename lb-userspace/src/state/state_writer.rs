//! Writes the state file in a thread of its own, so that a full or hanging disk costs only a warning.

use std::{
    path::PathBuf,
    sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError},
    thread,
    time::{Duration, Instant},
};

use anyhow::Context;
use lb_findings::{Finding, FindingId};

use super::persist::PersistedState;

/// Time after which an unfinished write of the state file is reported as hanging. Callers wait at most
/// this long for the file to be saved.
const WRITE_TIMEOUT: Duration = Duration::from_secs(1);
/// Time between attempts after a failure.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The state that survives restarts. Every change is written to the state file.
pub(crate) struct StateStore {
    state: PersistedState,
    writer: StateWriter,
}

impl StateStore {
    /// Loads the state file in `dir`, and starts the thread that writes it.
    pub(crate) fn open(dir: PathBuf) -> anyhow::Result<Self> {
        let (state, load_error) = PersistedState::load(&dir);
        if let Some(load_error) = load_error {
            tracing::warn!(
                "{load_error}; the agent uses the readable part of that file, and keeps the file as \
                 state.json.damaged"
            );
        }
        let writer = StateWriter::start_thread(dir)?;
        Ok(Self { state, writer })
    }

    pub(crate) const fn state(&self) -> &PersistedState {
        &self.state
    }

    pub(crate) const fn writer(&self) -> &StateWriter {
        &self.writer
    }

    /// Changes the state, and queues it for the disk.
    pub(crate) fn edit_and_save(&mut self, change: impl FnOnce(&mut PersistedState)) {
        change(&mut self.state);
        self.writer.save(&self.state);
    }
}

/// A handle to the thread that writes the state file, which runs until the agent exits.
#[derive(Clone)]
pub(crate) struct StateWriter(Arc<SharedWriterState>);

struct SharedWriterState {
    dir: PathBuf,
    progress: Mutex<WriteProgress>,
    progress_changed: Condvar,
}

#[derive(Default)]
struct WriteProgress {
    /// The newest state that waits to be written to the state file. `None` once the writer thread has
    /// taken it.
    pending: Option<PersistedState>,
    /// The time since which the file has been out of date.
    outdated_since: Option<Instant>,
    /// The error of the last attempt, if it has failed.
    error: Option<String>,
}

impl StateWriter {
    fn start_thread(dir: PathBuf) -> anyhow::Result<Self> {
        let writer = Self(Arc::new(SharedWriterState {
            dir,
            progress: Mutex::default(),
            progress_changed: Condvar::new(),
        }));
        let (handle, thread) = (
            writer.clone(),
            thread::Builder::new().name("state".to_owned()),
        );
        thread
            .spawn(move || handle.write_until_exit())
            .context("starting the thread that writes the state file")?;
        Ok(writer)
    }

    /// Queues `state` for the thread to write to the state file, and returns at once.
    fn save(&self, state: &PersistedState) {
        let mut progress = self.lock_progress();
        progress.pending = Some(state.clone());
        progress.outdated_since.get_or_insert_with(Instant::now);
        self.0.progress_changed.notify_all();
    }

    /// Waits until the file is up to date. Returns a warning at once if the disk fails or hangs.
    pub(crate) fn wait_until_saved(&self) -> Option<String> {
        let progress = self.lock_progress();
        let timeout = WRITE_TIMEOUT.saturating_sub(progress.outdated_since?.elapsed());
        let is_writing = |progress: &mut WriteProgress| {
            progress.outdated_since.is_some() && progress.error.is_none()
        };
        drop(
            self.0
                .progress_changed
                .wait_timeout_while(progress, timeout, is_writing),
        );
        self.list_findings().map(|finding| finding.to_string())
    }

    /// Returns a finding if the disk fails or hangs.
    pub(crate) fn list_findings(&self) -> Option<Finding> {
        let progress = self.lock_progress();
        let is_hanging = progress.outdated_since?.elapsed() >= WRITE_TIMEOUT;
        let describe_hang =
            || format!("{}: the disk does not finish writing", self.0.dir.display());
        let cause = progress
            .error
            .clone()
            .or_else(|| is_hanging.then(describe_hang))?;
        let cause = format!(
            "the state cannot be saved, so the next agent may assign other addresses, and forget drains \
             and maintenance: {cause}"
        );
        Some(Finding::about_this_node(FindingId::StateNotSaved, cause))
    }

    fn write_until_exit(&self) {
        loop {
            let is_idle = |progress: &mut WriteProgress| progress.pending.is_none();
            let waited = self
                .0
                .progress_changed
                .wait_while(self.lock_progress(), is_idle);
            let Some(state) = waited
                .unwrap_or_else(PoisonError::into_inner)
                .pending
                .take()
            else {
                continue;
            };
            let error = state.save(&self.0.dir).err().map(|error| error.to_string());
            let mut progress = self.lock_progress();
            let has_failed = error.is_some();
            progress.error = error;
            if has_failed {
                progress.pending.get_or_insert(state);
            }
            progress.outdated_since = match (&progress.pending, has_failed) {
                (None, _) => None,
                (Some(_), false) => Some(Instant::now()),
                (Some(_), true) => progress.outdated_since,
            };
            drop(progress);
            self.0.progress_changed.notify_all();
            if has_failed {
                thread::sleep(RETRY_INTERVAL);
            }
        }
    }

    /// Locks the progress. Poisoning is ignored, because each field is valid by itself.
    fn lock_progress(&self) -> MutexGuard<'_, WriteProgress> {
        self.0
            .progress
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use nix::{sys::stat::Mode, unistd::mkfifo};

    use super::*;

    fn state_in_maintenance() -> PersistedState {
        PersistedState {
            in_maintenance: true,
            ..PersistedState::default()
        }
    }

    #[test]
    fn a_failed_write_is_reported_and_repeated() {
        let parent = tempfile::tempdir().unwrap();
        let dir = parent.path().join("state");
        fs::write(&dir, "a file in place of the directory").unwrap();
        let writer = StateWriter::start_thread(dir.clone()).unwrap();
        writer.save(&state_in_maintenance());
        assert!(writer.wait_until_saved().unwrap().contains("state.json"));
        fs::remove_file(&dir).unwrap();
        while writer.list_findings().is_some() {
            thread::sleep(Duration::from_millis(20));
        }
        assert_eq!(PersistedState::load(&dir).0, state_in_maintenance());
    }

    #[test]
    fn a_hanging_disk_delays_only_the_first_wait() {
        let dir = tempfile::tempdir().unwrap();
        // Opening a FIFO blocks until it has a reader.
        mkfifo(&dir.path().join(".state.json.new"), Mode::S_IRWXU).unwrap();
        let writer = StateWriter::start_thread(dir.path().to_owned()).unwrap();
        let started_at = Instant::now();
        for _ in 0..20 {
            writer.save(&state_in_maintenance());
            assert!(
                writer
                    .wait_until_saved()
                    .unwrap()
                    .contains("does not finish")
            );
        }
        assert!(started_at.elapsed() < 10 * WRITE_TIMEOUT);
    }
}
