//! Runs the external program of a command health check. Afterwards, kills and reaps its process group.

use std::{
    fs::File,
    io::{self, Read},
    net::SocketAddr,
    os::{fd::AsFd, unix::process::CommandExt},
    process::{Command, Stdio},
    time::Duration,
};

use lb_linux::child_process;
use lb_model::CommandProbe;
use rustix::{
    io::Errno,
    process::{
        Pid, PidfdFlags, Signal, WaitId, WaitIdOptions, WaitIdStatus, kill_process,
        kill_process_group, pidfd_open, waitid,
    },
};
use tokio::{io::AsyncReadExt, net::unix::pipe, runtime::Handle, time::sleep};

use super::error::{CheckError, MAX_QUOTED_CHARS, truncate_untrusted_text};

/// Amount of output at which a command fails, so that reading it takes bounded CPU time.
const MAX_OUTPUT_BYTES: u64 = 1 << 20;
/// Number of bytes at the start of the output that are kept for the error message.
const KEPT_OUTPUT_BYTES: usize = 4 * MAX_QUOTED_CHARS;
/// Time between two attempts to reap a process that has been killed.
const REAP_INTERVAL: Duration = Duration::from_millis(20);

/// The process group of a running health check command. Dropping it kills and reaps the group.
///
/// The group leader is reaped only after the kill signal is sent, so the kernel cannot have reused its
/// process ID for an unrelated process by then.
struct ProcessGroup {
    leader: Pid,
}

/// Runs the program once for `target`. The check passes if it exits with status 0.
pub(super) async fn run_command(
    probe: &CommandProbe,
    target: SocketAddr,
) -> Result<(), CheckError> {
    let program = probe.program.display();
    let mut output = Vec::new();
    let status = run_until_exit(build_command(probe, target), &mut output).await;
    let status = status.map_err(|error| {
        let remedy = match Errno::from_io_error(&error) {
            Some(Errno::NOENT | Errno::NOEXEC | Errno::ACCESS) => {
                "; it must be an executable binary, or a script whose #! line names an interpreter"
            }
            _ => "",
        };
        CheckError::Host(format!("command {program} cannot be run: {error}{remedy}"))
    })?;
    let failure = match status.map(|status| (status.exit_status(), status.terminating_signal())) {
        Some((Some(0), _)) => return Ok(()),
        Some((Some(code), _)) => format!("{program} exits with status {code}"),
        Some((None, signal)) => format!("{program} ends with signal {}", signal.unwrap_or(0)),
        None => format!(
            "{program} was killed after {} MiB of output",
            MAX_OUTPUT_BYTES >> 20
        ),
    };
    Err(CheckError::Backend(
        match String::from_utf8_lossy(&output).trim() {
            "" => failure,
            text => format!("{failure}: {}", truncate_untrusted_text(text)),
        },
    ))
}

fn build_command(probe: &CommandProbe, target: SocketAddr) -> Command {
    let variables = [
        (CommandProbe::ADDRESS_VARIABLE, target.ip().to_string()),
        (CommandProbe::PORT_VARIABLE, target.port().to_string()),
    ];
    let expand = |argument: &String| {
        variables
            .iter()
            .fold(argument.clone(), |text, (name, value)| {
                text.replace(&format!("$({name})"), value)
            })
    };
    let mut command = child_process::create_command(&probe.program);
    command.args(probe.arguments.iter().map(expand));
    command.envs(variables).stdin(Stdio::null());
    command
}

/// Runs `command` in a new process group, and stores the start of its stdout and stderr in `output`.
/// Returns its exit status, or `None` if its output reached `MAX_OUTPUT_BYTES`.
async fn run_until_exit(
    mut command: Command,
    output: &mut Vec<u8>,
) -> io::Result<Option<WaitIdStatus>> {
    let (reader, writer) = io::pipe()?;
    let mut reader = pipe::Receiver::from_owned_fd(reader.into())?;
    command.stdout(writer.try_clone()?).stderr(writer);
    let group = ProcessGroup {
        leader: Pid::from_child(&command.process_group(0).spawn()?),
    };
    // The command holds this process's copies of the pipe's write end.
    drop(command);
    let status = tokio::select! {
        status = group.wait_for_leader() => status?,
        Err(error) = read_output(&mut reader, output) => match error.kind() {
            io::ErrorKind::FileTooLarge => return Ok(None),
            _ => return Err(error),
        },
    };
    // A background process may keep the pipe open, so only the bytes already in it are read.
    let room = KEPT_OUTPUT_BYTES.saturating_sub(output.len()) as u64;
    match File::from(reader.into_nonblocking_fd()?)
        .take(room)
        .read_to_end(output)
    {
        Err(error) if error.kind() != io::ErrorKind::WouldBlock => Err(error),
        _ => Ok(Some(status)),
    }
}

/// Reads the pipe to its end, and stores the first [`KEPT_OUTPUT_BYTES`] in `output`. Fails if the
/// command writes [`MAX_OUTPUT_BYTES`] or more.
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

// === impl ProcessGroup ===

impl ProcessGroup {
    /// Waits until the leader has exited, without reaping it.
    async fn wait_for_leader(&self) -> io::Result<WaitIdStatus> {
        let pidfd = pidfd_open(self.leader, PidfdFlags::empty())?;
        // A pidfd becomes readable at the exit. Registering it as an `AsyncFd` needs unsafe code.
        let pidfd = pipe::Receiver::from_owned_fd_unchecked(pidfd)?;
        let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
        let query_status = || {
            let status = waitid(WaitId::PidFd(pidfd.as_fd()), options)?;
            status.ok_or_else(|| io::ErrorKind::WouldBlock.into())
        };
        loop {
            pidfd.readable().await?;
            match pidfd.try_io(query_status) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                status => return status,
            }
        }
    }
}

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        let leader = self.leader;
        // The leader is also addressed by its own ID, because it may have joined another group.
        for kill in [kill_process_group, kill_process] {
            match kill(leader, Signal::KILL) {
                Ok(()) | Err(Errno::SRCH) => {}
                Err(error) => {
                    let pid = leader.as_raw_nonzero();
                    tracing::warn!("process {pid} of a health check cannot be killed: {error}");
                }
            }
        }
        // Without a runtime the agent is exiting, and init reaps the processes.
        if let Ok(runtime) = Handle::try_current() {
            runtime.spawn(async move {
                reap_children(WaitId::Pid(leader)).await;
                // As process 1 of a container, the agent inherits the command's children.
                reap_children(WaitId::Pgid(Some(leader))).await;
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

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::PermissionsExt, path::Path};

    use tokio::time::timeout;

    use super::*;

    async fn run(program: impl AsRef<Path>, arguments: &[&str]) -> Result<(), CheckError> {
        let probe = CommandProbe {
            program: program.as_ref().to_owned(),
            arguments: arguments.iter().map(ToString::to_string).collect(),
        };
        let outcome = run_command(&probe, "[fd00::1]:5432".parse().unwrap());
        timeout(Duration::from_secs(30), outcome).await.unwrap()
    }

    async fn failure_of(arguments: &[&str]) -> String {
        match run("/bin/sh", &[&["-c"], arguments].concat()).await {
            Err(CheckError::Backend(message)) => message,
            other => panic!("{other:?}"),
        }
    }

    #[tokio::test]
    async fn a_command_gets_the_backend_and_its_other_arguments_unchanged() {
        let script = r#"echo "$NARU_BACKEND_ADDRESS $NARU_BACKEND_PORT"; echo "$@" >&2; exit 3"#;
        let backend = "[$(NARU_BACKEND_ADDRESS)]:$(NARU_BACKEND_PORT)";
        assert_eq!(
            failure_of(&[script, "sh", backend, "$(id); $HOME *"]).await,
            "/bin/sh exits with status 3: fd00::1 5432\n[fd00::1]:5432 $(id); $HOME *"
        );
        assert_eq!(
            failure_of(&["kill $$"]).await,
            "/bin/sh ends with signal 15"
        );
    }

    #[tokio::test]
    async fn output_is_bounded() {
        assert_eq!(
            run("/bin/sh", &["-c", "head -c 500000 /dev/zero"]).await,
            Ok(())
        );
        let message = failure_of(&["yes"]).await;
        assert!(
            message.starts_with("/bin/sh was killed after 1 MiB of output: y\ny"),
            "{message}"
        );
        assert!(message.len() < 400, "{message}");
    }

    #[tokio::test]
    async fn a_background_process_that_holds_the_pipe_does_not_delay_the_result() {
        assert_eq!(run("/bin/sh", &["-c", "sleep 60 &"]).await, Ok(()));
    }

    #[tokio::test]
    async fn a_script_without_an_interpreter_is_not_given_to_a_shell() {
        let dir = tempfile::tempdir().unwrap();
        let script = dir.path().join("check");
        fs::write(&script, "exit 0\n").unwrap();
        fs::set_permissions(&script, fs::Permissions::from_mode(0o755)).unwrap();
        let outcome = run(&script, &[]).await;
        assert!(matches!(outcome, Err(CheckError::Host(_))), "{outcome:?}");
    }
}
