//! Creates the commands that the agent runs: those of health checks and of `--notify`.

use std::{path::Path, process::Command};

/// The environment variables that systemd intends only for a unit's main process (systemd.exec(5)), and
/// that the agent does not pass to child processes. A child that inherits them reports its own state as
/// the unit's, and systemd logs a warning for each message. Variables about the whole unit, such as
/// `STATE_DIRECTORY`, are useful to a child and are not in this list.
const MAIN_PROCESS_VARIABLES: [&str; 11] = [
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
];

/// Creates a command that inherits the agent's environment, except for [`MAIN_PROCESS_VARIABLES`].
pub fn create_command(program: &Path) -> Command {
    let mut command = Command::new(program);
    for name in MAIN_PROCESS_VARIABLES {
        command.env_remove(name);
    }
    command
}
