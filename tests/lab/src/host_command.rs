//! Runs the external commands that set up a lab, such as `ip`, `ethtool`, `nft` and `nsenter`.

use std::ffi::OsStr;
use std::io::Write;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};

use crate::cleanup_lock;
use crate::error::{Error, Result};

const SYSTEM_PATH: &str = "/usr/local/sbin:/usr/sbin:/sbin:/usr/bin:/bin";

/// Builds a command whose `PATH` includes the sbin directories, which `su` and cron may omit.
pub(crate) fn system_command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    let path = std::env::var("PATH").unwrap_or_default();
    // Set PATH only if necessary: with a modified PATH, std uses fork instead of the cheaper
    // posix_spawn.
    if !SYSTEM_PATH
        .split(':')
        .all(|dir| path.split(':').any(|entry| entry == dir))
    {
        command.env("PATH", format!("{path}:{SYSTEM_PATH}"));
    }
    command
}

/// Runs a command to completion and returns its stdout. Holds the cleanup lock only while spawning,
/// because the cleanup finds and kills any process that runs in a lab namespace.
pub(crate) fn run_command(command: &mut Command) -> Result<String> {
    let guard = cleanup_lock::block_cleanup();
    let child = spawn_piped(command, Stdio::null())?;
    drop(guard);
    collect_output(command, child, None)
}

/// Runs a command with `input` on its stdin and returns its stdout. Holds the cleanup lock until
/// the command exits, so that it cannot create resources during a cleanup.
pub(crate) fn run_with_stdin(command: &mut Command, input: &str) -> Result<String> {
    let _guard = cleanup_lock::block_cleanup();
    run_with_stdin_unlocked(command, input)
}

/// Works like [`run_with_stdin`] without taking the cleanup lock. Used by the cleanup, which
/// already holds the lock.
pub(crate) fn run_with_stdin_unlocked(command: &mut Command, input: &str) -> Result<String> {
    let child = spawn_piped(command, Stdio::piped())?;
    collect_output(command, child, Some(input))
}

fn spawn_piped(command: &mut Command, stdin: Stdio) -> Result<Child> {
    command
        .stdin(stdin)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    // A separate process group keeps Ctrl-C from reaching the child, so the lab can stop its
    // processes in order.
    command.process_group(0);
    command
        .spawn()
        .map_err(|source| spawn_error(command, source))
}

fn collect_output(command: &Command, mut child: Child, input: Option<&str>) -> Result<String> {
    if let (Some(mut pipe), Some(input)) = (child.stdin.take(), input) {
        // Ignore write errors: a command that stops reading reports the real cause on stderr.
        let _ = pipe.write_all(input.as_bytes());
    }
    let output = child
        .wait_with_output()
        .map_err(Error::io(format_command_line(command)))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let stderr = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    let mut command = format_command_line(command);
    if let Some(failing) = input.and_then(|input| find_failed_batch_line(input, &stderr)) {
        command = format!("{command} <<< {failing}");
    }
    Err(Error::CommandFailed {
        command,
        status: output.status.to_string(),
        stderr,
    })
}

/// Builds the error for a command that could not be spawned, naming the package to install if
/// known.
pub(crate) fn spawn_error(command: &Command, source: std::io::Error) -> Error {
    let package = match command.get_program().to_str() {
        Some("ip" | "bridge") => Some("iproute2"),
        Some("ethtool") => Some("ethtool"),
        Some("nsenter" | "unshare") => Some("util-linux"),
        _ => None,
    };
    let install_hint = package.map_or(String::new(), |name| format!("; `apt-get install {name}`"));
    Error::Spawn {
        command: format_command_line(command),
        source,
        install_hint,
    }
}

/// Formats a command and its arguments as one line, for error messages.
pub(crate) fn format_command_line(command: &Command) -> String {
    std::iter::once(command.get_program())
        .chain(command.get_args())
        .map(|word| word.to_string_lossy())
        .collect::<Vec<_>>()
        .join(" ")
}

/// Returns the input line at which `ip -batch` failed. For example, `Command failed -:3` on stderr
/// refers to the third line.
fn find_failed_batch_line<'a>(input: &'a str, stderr: &str) -> Option<&'a str> {
    let number = stderr.rsplit_once("-:")?.1;
    let digits = number.split(|c: char| !c.is_ascii_digit()).next()?;
    input
        .lines()
        .nth(digits.parse::<usize>().ok()?.checked_sub(1)?)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn failing_line_of_an_ip_batch_script_is_identified_from_stderr() {
        let stderr = "Cannot find device \"x\"\nCommand failed -:2";
        assert_eq!(
            find_failed_batch_line("link set a up\nlink set x up\n", stderr),
            Some("link set x up")
        );
        assert_eq!(find_failed_batch_line("one", "no number"), None);
    }

    #[test]
    fn error_of_a_failed_command_contains_command_line_stderr_and_exit_code() {
        let error =
            run_command(Command::new("sh").args(["-c", "echo broken >&2; exit 3"])).unwrap_err();
        let text = error.to_string();
        assert!(
            text.contains("sh -c") && text.contains("broken") && text.contains('3'),
            "{text}"
        );
    }
}
