//! Starts a program as a child of this process, in a process group of its own, and waits for it.

use std::{
    env,
    ffi::OsString,
    fs::File,
    io::{self, Read},
    os::{fd::AsFd, unix::process::CommandExt},
    process::{Command, Stdio},
    time::Duration,
};

use nix::unistd::User;
use rustix::{
    io::Errno,
    process::{
        Pid, PidfdFlags, Signal, WaitId, WaitIdOptions, kill_process, kill_process_group,
        pidfd_open, waitid,
    },
};
use tokio::{io::AsyncReadExt, net::unix::pipe, runtime::Handle, time::sleep};

use super::{Ending, Job, MAX_OUTPUT_BYTES, Outcome, Purpose, SOCKET_VARIABLE};

/// The environment variables that are meant only for a unit's main process (systemd.exec(5)). A child that inherits
/// them reports its own state as the unit's, and systemd logs a warning for each message. Variables about the whole
/// unit, such as `STATE_DIRECTORY`, are useful to a child and are not in this list.
const MAIN_PROCESS_VARIABLES: [&str; 12] = [
    "NOTIFY_SOCKET",
    "WATCHDOG_PID",
    "WATCHDOG_USEC",
    "LISTEN_PID",
    "LISTEN_PIDFDID",
    "LISTEN_FDS",
    "LISTEN_FDNAMES",
    "FDSTORE",
    "MEMORY_PRESSURE_WATCH",
    "MEMORY_PRESSURE_WRITE",
    "SYSTEMD_EXEC_PID",
    SOCKET_VARIABLE,
];
/// The number of bytes at the start of a check's output that are kept for the error message.
const KEPT_OUTPUT_BYTES: usize = 1200;
/// The time between two attempts to reap a process that has been killed.
const REAP_INTERVAL: Duration = Duration::from_millis(20);

/// The treatment of the processes that a program leaves in its process group when it exits.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Leftovers {
    Kill,
    Keep,
}

/// The process group of a running program. Dropping it reaps the leader, and first kills the group unless that is spared.
///
/// The leader is reaped only after the kill signal is sent, so the kernel cannot have reused its
/// process ID for an unrelated process by then.
struct ProcessGroup {
    leader: Pid,
    is_spared: bool,
}

/// Lists this process's environment without the [`MAIN_PROCESS_VARIABLES`].
pub(super) fn list_inherited_variables() -> impl Iterator<Item = (OsString, OsString)> {
    env::vars_os().filter(|(name, _)| !MAIN_PROCESS_VARIABLES.iter().any(|main| name == main))
}

/// Runs `job` until its program exits. An error says why the program cannot be run.
pub(super) async fn run_job(job: &Job, leftovers: Leftovers) -> Result<Outcome, String> {
    let command = build_command(job, job.program.look_up_user()?);
    let outcome = match job.purpose {
        Purpose::Check => run_with_output(command, leftovers).await,
        Purpose::Notification => run_without_output(command, leftovers).await,
    };
    outcome.map_err(|error| match Errno::from_io_error(&error) {
        Some(Errno::NOENT | Errno::NOEXEC | Errno::ACCESS) => format!(
            "{error}; it must be an executable binary, or a script whose #! line names an interpreter"
        ),
        _ => error.to_string(),
    })
}

fn build_command(job: &Job, user: Option<User>) -> Command {
    // The standard library cannot set supplementary groups, which give a server's account its sockets and keys.
    let mut command = Command::new(match user {
        Some(_) => "/usr/bin/setpriv".as_ref(),
        None => job.program.path.as_path(),
    });
    command.env_clear().envs(list_inherited_variables());
    command.envs(job.variables.iter().cloned());
    if let Some(user) = user {
        command.arg(format!("--reuid={}", user.uid));
        command.arg(format!("--regid={}", user.gid));
        command.args(["--init-groups", "--"]).arg(&job.program.path);
        command.envs([("USER", &user.name), ("LOGNAME", &user.name)]);
        command.envs([("HOME", user.dir), ("SHELL", user.shell)]);
    }
    command.args(&job.program.arguments).stdin(Stdio::null());
    command
}

async fn run_without_output(command: Command, leftovers: Leftovers) -> io::Result<Outcome> {
    let ending = ProcessGroup::spawn(command)?.wait(leftovers).await?;
    Ok(Outcome {
        ending,
        output: String::new(),
    })
}

async fn run_with_output(mut command: Command, leftovers: Leftovers) -> io::Result<Outcome> {
    let (reader, writer) = io::pipe()?;
    let mut reader = pipe::Receiver::from_owned_fd(reader.into())?;
    command.stdout(writer.try_clone()?).stderr(writer);
    let mut output = Vec::new();
    let ending = tokio::select! {
        ending = ProcessGroup::spawn(command)?.wait(leftovers) => ending?,
        Err(error) = read_output(&mut reader, &mut output) => match error.kind() {
            io::ErrorKind::FileTooLarge => Ending::TooMuchOutput,
            _ => return Err(error),
        },
    };
    // A background process may keep the pipe open, so only the bytes already in it are read.
    let pipe = File::from(reader.into_nonblocking_fd()?);
    let has_writer = match (&pipe).take(MAX_OUTPUT_BYTES).read_to_end(&mut output) {
        Ok(length) => length as u64 == MAX_OUTPUT_BYTES,
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => true,
        Err(error) => return Err(error),
    };
    if has_writer && leftovers == Leftovers::Keep {
        discard_further_output(pipe)?;
    }
    output.truncate(KEPT_OUTPUT_BYTES);
    Ok(Outcome {
        ending,
        output: String::from_utf8_lossy(&output).trim().to_owned(),
    })
}

/// Reads the pipe to its end, and stores the first [`KEPT_OUTPUT_BYTES`] in `output`. Fails if the
/// program writes [`MAX_OUTPUT_BYTES`] or more.
async fn read_output(reader: &mut pipe::Receiver, output: &mut Vec<u8>) -> io::Result<()> {
    let mut limited = reader.take(MAX_OUTPUT_BYTES);
    let mut buffer = vec![0; 16 << 10];
    while let length @ 1.. = limited.read(&mut buffer).await? {
        let room = KEPT_OUTPUT_BYTES.saturating_sub(output.len());
        output.extend_from_slice(&buffer[..length.min(room)]);
    }
    match limited.limit() {
        0 => Err(io::ErrorKind::FileTooLarge.into()),
        _ => Ok(()),
    }
}

/// Gives `pipe` a reader that lasts as long as its writers, also if this process ends. A daemon that a check has
/// started would otherwise die of SIGPIPE at its next message.
fn discard_further_output(pipe: File) -> io::Result<()> {
    rustix::io::ioctl_fionbio(&pipe, false)?;
    let mut cat = tokio::process::Command::new("cat");
    cat.stdin(pipe).stdout(Stdio::null()).process_group(0);
    // Tokio reaps a child whose handle has been dropped.
    cat.spawn().map(drop)
}

// === impl ProcessGroup ===

impl ProcessGroup {
    /// Consumes `command`, because it holds this process's copies of the program's output descriptors.
    fn spawn(mut command: Command) -> io::Result<Self> {
        Ok(Self {
            leader: Pid::from_child(&command.process_group(0).spawn()?),
            is_spared: false,
        })
    }

    /// Waits until the leader has exited.
    async fn wait(mut self, leftovers: Leftovers) -> io::Result<Ending> {
        let pidfd = pidfd_open(self.leader, PidfdFlags::empty())?;
        // A pidfd becomes readable at the exit. Registering it as an `AsyncFd` needs unsafe code.
        let pidfd = pipe::Receiver::from_owned_fd_unchecked(pidfd)?;
        let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
        let query_status = || {
            let status = waitid(WaitId::PidFd(pidfd.as_fd()), options)?;
            status.ok_or_else(|| io::ErrorKind::WouldBlock.into())
        };
        let status = loop {
            pidfd.readable().await?;
            match pidfd.try_io(query_status) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                status => break status?,
            }
        };
        self.is_spared = leftovers == Leftovers::Keep;
        Ok(match status.exit_status() {
            Some(code) => Ending::Exit(code),
            None => Ending::Signal(status.terminating_signal().unwrap_or(0)),
        })
    }

    fn kill(&self) {
        // The leader is also addressed by its own ID, because it may have joined another group.
        for kill in [kill_process_group, kill_process] {
            match kill(self.leader, Signal::KILL) {
                Ok(()) | Err(Errno::SRCH) => {}
                Err(error) => {
                    let pid = self.leader.as_raw_nonzero();
                    tracing::warn!("process {pid} cannot be killed: {error}");
                }
            }
        }
    }
}

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        let (leader, is_spared) = (self.leader, self.is_spared);
        if !is_spared {
            self.kill();
        }
        // Without a runtime this process is exiting, and init reaps the others.
        if let Ok(runtime) = Handle::try_current() {
            runtime.spawn(async move {
                reap_children(WaitId::Pid(leader)).await;
                // As process 1 of a container, the agent inherits the program's children.
                if !is_spared {
                    reap_children(WaitId::Pgid(Some(leader))).await;
                }
            });
        }
    }
}

/// Reaps the selected children until `waitid` reports that none is left.
async fn reap_children(selected: WaitId<'static>) {
    let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG;
    while let Ok(reaped) = waitid(selected.clone(), options) {
        if reaped.is_none() {
            sleep(REAP_INTERVAL).await;
        }
    }
}
