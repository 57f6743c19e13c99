//! Writes the log in a thread of its own, so that a stalled reader or a hanging disk loses log lines
//! but does not block the process.
//!
//! `naru status` reports the lines that could not be written. The `tracing-appender` crate is not used
//! because it does not count them.

use std::{
    io::{self, Write},
    sync::{
        atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed},
        mpsc::{self, Receiver, RecvTimeoutError, Sender},
    },
    thread,
    time::{Duration, Instant},
};

use lb_findings::{Finding, FindingId};

/// Maximum total size of the log lines that are queued for the writer thread. It is enough for the
/// lines that a failover of 10,000 addresses logs.
const MAX_QUEUED_BYTES: usize = 4 << 20;
/// Maximum time that the exiting process waits for the queued log lines to be written.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// Time between attempts to write the notice that says how many log lines were lost.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The number of writes in a second beyond which lines are collected for [`COLLECTION_TIME`], as when a thousand
/// backends fail.
const MAX_PROMPT_WRITES: u32 = 100;
const COLLECTION_TIME: Duration = Duration::from_millis(20);

static QUEUED_BYTES: AtomicUsize = AtomicUsize::new(0);
/// The number of lines lost since the last line that was written.
static LOST_LINES: AtomicU64 = AtomicU64::new(0);

/// A writer that queues log lines for the thread that writes them to standard error. Each `write` call is
/// one line, which is dropped if the queue is full.
#[derive(Clone)]
pub(crate) struct LogWriter(Sender<Vec<u8>>);

impl LogWriter {
    /// Starts the thread that writes to standard error.
    pub(crate) fn start_thread() -> io::Result<Self> {
        let (sender, lines) = mpsc::channel::<Vec<u8>>();
        thread::Builder::new()
            .name("log".to_owned())
            .spawn(move || write_queued_lines_to_stderr(&lines))?;
        Ok(Self(sender))
    }
}

/// Writes the queued lines to standard error. After lines were lost, it first writes a notice with
/// their number. The notice is retried even if no new line arrives, so that the warning of
/// `naru status` ends when the log works again.
fn write_queued_lines_to_stderr(lines: &Receiver<Vec<u8>>) {
    let (mut second_began_at, mut write_count) = (Instant::now(), 0);
    loop {
        let first = match LOST_LINES.load(Relaxed) {
            0 => lines.recv().map_err(RecvTimeoutError::from),
            _ => lines.recv_timeout(RETRY_INTERVAL),
        };
        if first == Err(RecvTimeoutError::Disconnected) {
            return;
        }
        if second_began_at.elapsed() >= Duration::from_secs(1) {
            (second_began_at, write_count) = (Instant::now(), 0);
        }
        write_count += 1;
        if write_count > MAX_PROMPT_WRITES {
            thread::sleep(COLLECTION_TIME);
        }
        let batch = Vec::from_iter(first.into_iter().chain(lines.try_iter()));
        let (text, lost) = (batch.concat(), LOST_LINES.load(Relaxed));
        let notice = (lost > 0).then(|| format!("{lost} lines of this log were lost\n"));
        match io::stderr().write_all(&[notice.unwrap_or_default().as_bytes(), &text].concat()) {
            Ok(()) => LOST_LINES.fetch_sub(lost, Relaxed),
            Err(_) => LOST_LINES.fetch_add(batch.len() as u64, Relaxed),
        };
        QUEUED_BYTES.fetch_sub(text.len(), Relaxed);
    }
}

impl Write for LogWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let has_room = QUEUED_BYTES.fetch_add(line.len(), Relaxed) < MAX_QUEUED_BYTES;
        if !has_room || self.0.send(line.to_vec()).is_err() {
            QUEUED_BYTES.fetch_sub(line.len(), Relaxed);
            LOST_LINES.fetch_add(1, Relaxed);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Waits until the log thread has written all queued lines, but no longer than `FLUSH_TIMEOUT`.
pub(crate) fn flush_log() {
    let deadline = Instant::now() + FLUSH_TIMEOUT;
    while QUEUED_BYTES.load(Relaxed) > 0 && Instant::now() < deadline {
        thread::sleep(Duration::from_millis(1));
    }
}

/// Returns a finding if log lines have been lost since the last successful write.
pub(crate) fn report_lost_lines() -> Option<Finding> {
    let lost = LOST_LINES.load(Relaxed);
    (lost > 0).then(|| {
        Finding::about_this_node(
            FindingId::LogLinesLost,
            "lines of the agent's log were lost",
        )
        .with_evidence(format!("the last {lost}"))
    })
}
