//! Manages the lab's child processes: agents, pods and third-party servers.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::cleanup_lock;
use crate::error::{Error, Result};
use crate::host_command::spawn_error;
use crate::netns::NetNs;
use crate::wait::retry_until_ok;

/// Number of log lines to include in the error when a process does not become ready.
const LOG_TAIL_LINES: usize = 20;

/// A child process that can be paused, stopped and restarted. Dropping this value kills the
/// process.
#[derive(Debug)]
pub struct Process {
    /// A description of the process for error messages, such as `agent on nuc01`.
    description: String,
    log_path: PathBuf,
    child: Mutex<Option<Child>>,
}

impl NetNs {
    /// Spawns a foreground server in this namespace and appends its stdout and stderr to `log`.
    pub fn spawn_process<S: AsRef<OsStr>>(
        &self,
        program: &str,
        args: &[S],
        log: &Path,
    ) -> Result<Process> {
        let process = Process::new(program, log);
        process.spawn(self.command(program).args(args))?;
        Ok(process)
    }
}

// === impl Process ===

impl Process {
    /// Creates a handle for a process that has not been spawned yet.
    pub(crate) fn new(description: impl Into<String>, log: impl Into<PathBuf>) -> Self {
        Self {
            description: description.into(),
            log_path: log.into(),
            child: Mutex::default(),
        }
    }

    /// Spawns `command` as this process, with stdout and stderr appended to the log file.
    pub(crate) fn spawn(&self, command: &mut Command) -> Result<()> {
        let _guard = cleanup_lock::block_cleanup();
        let log = File::options()
            .create(true)
            .append(true)
            .open(&self.log_path);
        let handles = log.and_then(|log| Ok((log.try_clone()?, log)));
        let (out, err) = handles.map_err(Error::io(self.log_path.display()))?;
        command.stdin(Stdio::null()).stdout(out).stderr(err);
        // A separate process group keeps Ctrl-C from reaching the child, so the lab can stop its
        // processes in order.
        let child = command.process_group(0).spawn();
        *self.lock_child() = Some(child.map_err(|error| spawn_error(command, error))?);
        Ok(())
    }

    /// Retries `check_ready` until it succeeds. If the process exits or the timeout expires,
    /// returns an error with the tail of the log.
    pub(crate) fn wait_ready(
        &self,
        timeout: Duration,
        mut check_ready: impl FnMut() -> Result<()>,
    ) -> Result<()> {
        let result = retry_until_ok(timeout, || match check_ready() {
            Err(error) if self.is_running() => Err(error),
            Err(_) => Ok(Err(self.make_error("has exited"))),
            Ok(()) => Ok(Ok(())),
        });
        result.flatten().map_err(|error| {
            let log = self.read_log();
            let lines: Vec<&str> = log.lines().collect();
            let tail = lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].join("\n");
            self.make_error(format!("is not ready: {error}; its log:\n{tail}"))
        })
    }

    /// Returns the process ID, or `None` if the process is not running.
    pub fn pid(&self) -> Option<u32> {
        let mut child = self.lock_child();
        let running = child
            .as_mut()?
            .try_wait()
            .is_ok_and(|exit_status| exit_status.is_none());
        child.as_ref().filter(|_| running).map(Child::id)
    }

    /// Returns whether the process has been spawned and has not exited.
    pub fn is_running(&self) -> bool {
        self.pid().is_some()
    }

    /// Kills the process with SIGKILL, which simulates a crash, and reaps it.
    pub fn kill(&self) -> Result<()> {
        let Some(mut child) = self.lock_child().take() else {
            return Ok(());
        };
        let exit_status = child.kill().and_then(|()| child.wait());
        exit_status
            .map(drop)
            .map_err(|error| self.make_error(error))
    }

    /// Sends SIGTERM to the process, without waiting for it to exit.
    pub fn terminate(&self) -> Result<()> {
        self.send_signal(Signal::SIGTERM)
    }

    /// Sends SIGUSR1, as the agent's systemd unit does for a restart, without waiting for the exit.
    pub fn terminate_for_restart(&self) -> Result<()> {
        self.send_signal(Signal::SIGUSR1)
    }

    /// Waits up to `timeout` for the process to exit.
    pub fn wait_for_exit(&self, timeout: Duration) -> Result<()> {
        retry_until_ok(timeout, || match self.is_running() {
            true => Err(self.make_error("did not exit in time")),
            false => Ok(()),
        })
    }

    /// Sends SIGHUP, which makes the process reload its configuration.
    pub fn reload(&self) -> Result<()> {
        self.send_signal(Signal::SIGHUP)
    }

    /// Suspends the process with SIGSTOP, which simulates a hang.
    pub fn pause(&self) -> Result<()> {
        self.send_signal(Signal::SIGSTOP)
    }

    /// Resumes a suspended process with SIGCONT.
    pub fn resume(&self) -> Result<()> {
        self.send_signal(Signal::SIGCONT)
    }

    /// Sends a signal to the process. Does nothing if the process is not running.
    fn send_signal(&self, signal: Signal) -> Result<()> {
        let pid = self.pid().and_then(|pid| i32::try_from(pid).ok());
        // The PID cannot be reused until the child has been reaped.
        pid.map_or(Ok(()), |pid| kill(Pid::from_raw(pid), signal))
            .map_err(|errno| self.make_error(errno))
    }

    /// Returns the contents of the process's log file.
    pub fn read_log(&self) -> String {
        fs::read_to_string(&self.log_path).unwrap_or_default()
    }

    /// Returns the path of the file that receives the process's stdout and stderr.
    pub fn log_file(&self) -> &Path {
        &self.log_path
    }

    pub(crate) fn make_error(&self, reason: impl ToString) -> Error {
        Error::new(&self.description, reason.to_string())
    }

    fn lock_child(&self) -> MutexGuard<'_, Option<Child>> {
        self.child.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // Errors are ignored, because the lab's cleanup kills any process left in its namespaces.
        let _ = self.kill();
    }
}
