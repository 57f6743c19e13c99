//! One log for the agents and the test, in which each line has the simulated time and its host.

use std::{fmt::Write as _, io};

use tracing_subscriber::EnvFilter;

use crate::kernel::{Kernel, is_thread_simulated, with_kernel};

struct LogWriter;

impl io::Write for LogWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if is_thread_simulated() {
            with_kernel(|kernel| {
                let host = kernel
                    .scheduler
                    .current_host()
                    .map(|host| kernel.hosts[host].name.clone());
                kernel.append_to_log(
                    host.as_deref().unwrap_or("test"),
                    String::from_utf8_lossy(line).trim_end(),
                );
            });
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Kernel {
    pub(crate) fn append_to_log(&mut self, author: &str, text: &str) {
        let text = text.replace(self.root.to_str().unwrap(), "");
        writeln!(
            self.log,
            "{:10.6} {author:8} {text}",
            self.now.as_secs_f64()
        )
        .unwrap();
    }
}

/// Sends the agents' messages to the log. `RUST_LOG` selects them.
pub(crate) fn capture_messages() {
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| "info,notify=warn".into());
    let format = tracing_subscriber::fmt()
        .without_time()
        .with_target(false)
        .with_ansi(false);
    format
        .with_env_filter(filter)
        .with_writer(|| LogWriter)
        .init();
}

/// Adds a line of the test to the log.
pub fn note(text: impl AsRef<str>) {
    with_kernel(|kernel| kernel.append_to_log("test", &format!("===== {}", text.as_ref())));
}

/// Returns the log so far.
pub fn read_log() -> String {
    with_kernel(|kernel| kernel.log.clone())
}
