//! Small JSON files in the state directory. They hold only hints, so the agent also works without
//! them.

use std::{
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};

use lb_linux::atomic_file::{Durability, replace_file};
use serde::{Serialize, de::DeserializeOwned};
use tokio::{sync::watch, task::spawn_blocking, time::sleep};

/// Time between attempts to write a file of the state directory.
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Keeps a file equal to the latest value. A background task writes it, and repeats a failed write until the
/// disk has room or the process has file descriptors again.
pub struct Writer<T>(watch::Sender<Option<T>>);

impl<T: Clone + Serialize + Send + Sync + 'static> Writer<T> {
    /// Starts the task. The warning about a failure quotes `effect`.
    pub fn start(path: PathBuf, effect: &'static str) -> Self {
        let (sender, values) = watch::channel(None);
        tokio::spawn(write_each_value(path, effect, values));
        Self(sender)
    }

    /// Queues `value` for the file, in place of any that is not written yet.
    pub fn save(&self, value: T) {
        self.0.send_replace(Some(value));
    }
}

/// Writes the latest of `values` to `path`, until the [`Writer`] is dropped.
async fn write_each_value<T: Clone + Serialize + Send + Sync + 'static>(
    path: PathBuf,
    effect: &str,
    mut values: watch::Receiver<Option<T>>,
) {
    let mut has_failed = false;
    while values.changed().await.is_ok() {
        let (file, value) = (path.clone(), values.borrow_and_update().clone());
        let saved = spawn_blocking(move || save(&file, &value)).await;
        let Err(error) = saved.map_err(io::Error::other).flatten() else {
            has_failed = false;
            continue;
        };
        if !std::mem::replace(&mut has_failed, true) {
            tracing::warn!(
                "{}: {error}; until it can be written, {effect}",
                path.display()
            );
        }
        sleep(RETRY_INTERVAL).await;
        if values.has_changed().is_ok() {
            values.mark_changed();
        }
    }
}

/// Reads and parses a JSON file. Returns `None` if the file is missing or unreadable, and logs a
/// warning in the second case.
pub fn load<T: DeserializeOwned>(path: &Path) -> Option<T> {
    let parsed = fs::read(path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
    match parsed {
        Ok(value) => Some(value),
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        Err(error) => {
            tracing::warn!("{}: {error}; ignoring the file", path.display());
            None
        }
    }
}

/// Writes `value` as JSON, atomically and durably. Does nothing if the file already has these
/// contents.
fn save(path: &Path, value: &impl Serialize) -> io::Result<()> {
    let mut bytes = serde_json::to_vec_pretty(value)?;
    bytes.push(b'\n');
    if fs::read(path).is_ok_and(|present| present == bytes) {
        return Ok(());
    }
    replace_file(path, &bytes, 0o666, Durability::Synced)
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;

    #[tokio::test]
    async fn a_failed_write_is_repeated_without_a_new_value() {
        let parent = tempfile::tempdir().unwrap();
        let dir = parent.path().join("state");
        fs::write(&dir, "a file in place of the directory").unwrap();
        let writer = Writer::start(dir.join("a.json"), "nothing is lost");
        writer.save(7);
        sleep(RETRY_INTERVAL / 4).await;
        fs::remove_file(&dir).unwrap();
        let written = async {
            while load(&dir.join("a.json")) != Some(7) {
                sleep(Duration::from_millis(20)).await;
            }
        };
        timeout(20 * RETRY_INTERVAL, written).await.unwrap();
    }
}
