//! The programs that a lab runs: agents, pods and other people's servers.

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
use crate::host_command::not_started;
use crate::netns::NetNs;
use crate::wait::until;

/// So much of a log is told where something goes wrong.
const TOLD: usize = 20;

/// A program that may be held, ended and started again. Dropping it ends it.
#[derive(Debug)]
pub struct Process {
    /// What it is, for errors.
    what: String,
    log: PathBuf,
    child: Mutex<Option<Child>>,
}

impl NetNs {
    /// Starts a server here that stays in the foreground; what it says is added to `log`.
    pub fn start<S: AsRef<OsStr>>(&self, program: &str, args: &[S], log: &Path) -> Result<Process> {
        let process = Process::new(program, log);
        process.launch(self.command(program).args(args))?;
        Ok(process)
    }
}

// === impl Process ===

impl Process {
    /// One that does not run yet.
    pub(crate) fn new(what: impl Into<String>, log: impl Into<PathBuf>) -> Self {
        Self {
            what: what.into(),
            log: log.into(),
            child: Mutex::default(),
        }
    }

    /// Runs this command as it.
    pub(crate) fn launch(&self, command: &mut Command) -> Result<()> {
        let _gate = cleanup_lock::hold();
        let log = File::options().create(true).append(true).open(&self.log);
        let both = log.and_then(|log| Ok((log.try_clone()?, log)));
        let (out, err) = both.map_err(Error::io(self.log.display()))?;
        command.stdin(Stdio::null()).stdout(out).stderr(err);
        // Ctrl-C is for the lab, which ends what it has started in order.
        let child = command.process_group(0).spawn();
        *self.child() = Some(child.map_err(|error| not_started(command, error))?);
        Ok(())
    }

    /// Waits until it is ready; tells the end of its log where it ends or takes too long.
    pub(crate) fn wait_ready(
        &self,
        patience: Duration,
        mut ready: impl FnMut() -> Result<()>,
    ) -> Result<()> {
        let waited = until(patience, || match ready() {
            Err(error) if self.is_running() => Err(error),
            Err(_) => Ok(Err(self.error("has ended"))),
            Ok(()) => Ok(Ok(())),
        });
        waited.flatten().map_err(|error| {
            let log = self.log();
            let lines: Vec<&str> = log.lines().collect();
            let end = lines[lines.len().saturating_sub(TOLD)..].join("\n");
            self.error(format!("is not ready: {error}; its log:\n{end}"))
        })
    }

    /// Its number, while it runs.
    pub fn pid(&self) -> Option<u32> {
        let mut child = self.child();
        let running = child.as_mut()?.try_wait().is_ok_and(|it| it.is_none());
        child.as_ref().filter(|_| running).map(Child::id)
    }

    /// Whether it runs.
    pub fn is_running(&self) -> bool {
        self.pid().is_some()
    }

    /// Ends it at once, as a crash would: SIGKILL.
    pub fn kill(&self) -> Result<()> {
        let Some(mut child) = self.child().take() else {
            return Ok(());
        };
        let ended = child.kill().and_then(|()| child.wait());
        ended.map(drop).map_err(|error| self.error(error))
    }

    /// Asks it to end: SIGTERM.
    pub fn terminate(&self) -> Result<()> {
        self.send(Signal::SIGTERM)
    }

    /// Waits until it has ended after that, for so long.
    pub fn wait_ended(&self, patience: Duration) -> Result<()> {
        until(patience, || match self.is_running() {
            true => Err(self.error("has not ended, as it was asked to")),
            false => Ok(()),
        })
    }

    /// Makes it read its source again: SIGHUP.
    pub fn reload(&self) -> Result<()> {
        self.send(Signal::SIGHUP)
    }

    /// Holds it where it is, as a machine that hangs would: SIGSTOP.
    pub fn pause(&self) -> Result<()> {
        self.send(Signal::SIGSTOP)
    }

    /// Lets it go on: SIGCONT.
    pub fn resume(&self) -> Result<()> {
        self.send(Signal::SIGCONT)
    }

    /// Nothing happens where it does not run.
    fn send(&self, signal: Signal) -> Result<()> {
        let pid = self.pid().and_then(|pid| i32::try_from(pid).ok());
        // Until it has been waited for, its number is its own.
        pid.map_or(Ok(()), |pid| kill(Pid::from_raw(pid), signal))
            .map_err(|errno| self.error(errno))
    }

    /// What it has said so far.
    pub fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// Where that is written.
    pub fn log_file(&self) -> &Path {
        &self.log
    }

    pub(crate) fn error(&self, reason: impl ToString) -> Error {
        Error::new(&self.what, reason.to_string())
    }

    fn child(&self) -> MutexGuard<'_, Option<Child>> {
        self.child.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // The namespace's clean-up ends what is left in any case.
        let _ = self.kill();
    }
}
