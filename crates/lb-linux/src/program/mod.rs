//! Runs the administrator's programs: the commands of health checks, and the program of `--notify`.
//!
//! A child of the agent inherits the restrictions of its systemd unit, under which most scripts fail. The package
//! therefore has a second unit, the [runner], which has root's ordinary rights. It declines a program of root that
//! another account could replace, and every program in a configuration file that another account can write. The agent
//! then runs a program of root as its own child. It cannot change its user, so any other program does not run.

mod ownership;
mod process;
pub mod runner;

use std::{
    env,
    ffi::OsString,
    fmt, io,
    path::{Path, PathBuf},
};

use nix::unistd::{AccessFlags, Uid, User, access};
use serde::{Deserialize, Serialize};

use self::{process::Leftovers, runner::RunReply};

/// The environment variable in which the agent's unit names the runner's socket.
const SOCKET_VARIABLE: &str = "NARU_PROGRAM_SOCKET";
/// The amount of output at which a program is killed, so that reading it takes bounded CPU time.
const MAX_OUTPUT_BYTES: u64 = 1 << 20;

/// A program as the administrator has named it. It runs without a shell.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Program {
    /// The absolute path of the executable file.
    pub path: PathBuf,
    /// The arguments.
    pub arguments: Vec<String>,
    /// The account that runs it, or `None` for root.
    pub user: Option<String>,
    /// The configuration file that names the program, or `None` for a flag.
    pub named_in: Option<PathBuf>,
}

/// The job of a program, which decides about its output and its background processes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Purpose {
    /// A health check. The start of its output is returned.
    Check,
    /// A notification. Its output goes to the log.
    Notification,
}

/// The result of a program that has run.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outcome {
    /// The way in which the program has ended.
    pub ending: Ending,
    /// The start of a check's stdout and stderr.
    pub output: String,
}

/// The way in which a program has ended. It is displayed as the rest of a sentence about the program.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Ending {
    /// It has exited with this status.
    Exit(i32),
    /// This signal has ended it.
    Signal(i32),
    /// It was killed for writing too much.
    TooMuchOutput,
}

/// A fault in a program's files or in the runner's unit, with its remedy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restriction {
    /// The fault, with the path that has it.
    pub cause: String,
    /// The advice, which "with" and the command complete.
    pub advice: String,
    /// The words of the command that removes the fault.
    pub command: Vec<String>,
}

/// The state of a program's files, as the process that would start it sees them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Readiness {
    /// The program can run as it is configured.
    Ready,
    /// The program runs as its user, who is not root, but another account could replace it.
    Replaceable(Restriction),
    /// The program is root's, and runs as a child of the agent, under the restrictions of the unit.
    Restricted(Restriction),
    /// The program does not run, because only the runner could start it as its user.
    Refused(Restriction),
    /// The program cannot run, for this reason.
    Unrunnable(String),
}

/// One run of a program.
#[derive(Serialize, Deserialize)]
struct Job {
    program: Program,
    purpose: Purpose,
    /// The variables to add to the environment of the process that starts the program.
    variables: Vec<(OsString, OsString)>,
}

/// Starts programs through the runner, or as children of this process if it has none.
#[derive(Clone, Debug, Default)]
pub struct Launcher {
    runner_socket: Option<PathBuf>,
}

// === impl Launcher ===

impl Launcher {
    /// Creates a launcher that uses the runner if this process is the agent of the package's unit.
    pub fn from_environment() -> Self {
        let socket = env::var_os(SOCKET_VARIABLE).filter(|path| !path.is_empty());
        Self {
            runner_socket: socket.map(PathBuf::from),
        }
    }

    /// Runs `program` with this process's environment and `variables`. Dropping the future kills the program
    /// and its process group. An error says why the program cannot be run.
    pub async fn run(
        &self,
        program: Program,
        purpose: Purpose,
        variables: &[(&str, String)],
    ) -> Result<Outcome, String> {
        let variables = variables
            .iter()
            .map(|(name, value)| (name.into(), value.into()));
        let mut job = Job {
            program,
            purpose,
            variables: process::list_inherited_variables()
                .chain(variables)
                .collect(),
        };
        if let Some(socket) = &self.runner_socket {
            let restriction = match runner::request_run(socket, &job).await {
                Ok(RunReply::Ran(result)) => return result,
                Ok(RunReply::Declined(restriction)) => restriction,
                Err(error) if is_runner_absent(&error) => describe_absent_runner(),
                Err(error) => return Err(format!("{}: {error}", runner::UNIT)),
            };
            if job.program.look_up_uid_unless_root()?.is_some() {
                return Err(restriction.cause);
            }
            // `user: root` would go through setpriv, and the unit does not let the agent's children set their groups.
            job.program.user = None;
        }
        let leftovers = match purpose {
            Purpose::Check => Leftovers::Kill,
            Purpose::Notification => Leftovers::Keep,
        };
        process::run_job(&job, leftovers).await
    }

    /// Finds out how `program` would run now. Blocks until the runner has answered.
    pub fn inspect(&self, program: &Program) -> io::Result<Readiness> {
        let Some(socket) = &self.runner_socket else {
            return Ok(program
                .verify_runnable()
                .map_or_else(Readiness::Unrunnable, |()| Readiness::Ready));
        };
        match runner::request_inspection(socket, program) {
            Err(error) if is_runner_absent(&error) => Ok(match program.look_up_uid_unless_root() {
                Ok(None) => Readiness::Restricted(describe_absent_runner()),
                Ok(Some(_)) => Readiness::Refused(describe_absent_runner()),
                Err(fault) => Readiness::Unrunnable(fault),
            }),
            readiness => readiness,
        }
    }

    /// Checks that `program` and its user exist. The agent's unit hides directories such as `/root`, so the runner
    /// is asked about a program that this process cannot run.
    pub fn verify_runnable(&self, program: &Program) -> Result<(), String> {
        let fault = match program.verify_runnable() {
            Ok(()) => return Ok(()),
            Err(fault) => fault,
        };
        let socket = self.runner_socket.as_ref().ok_or(&fault)?;
        match runner::request_inspection(socket, program) {
            Ok(Readiness::Unrunnable(fault)) => Err(fault),
            Ok(_) => Ok(()),
            Err(error) => Err(format!("{fault}, and {}: {error}", runner::UNIT)),
        }
    }
}

fn is_runner_absent(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused
    )
}

fn describe_absent_runner() -> Restriction {
    Restriction {
        cause: format!("{} does not run", runner::UNIT),
        advice: "start it".to_owned(),
        command: ["systemctl", "start", runner::UNIT]
            .map(String::from)
            .into(),
    }
}

// === impl Program ===

impl Program {
    /// Creates a program without arguments that a flag names, and that runs as root.
    pub fn new(path: impl AsRef<Path>) -> Self {
        Self {
            path: path.as_ref().to_owned(),
            arguments: Vec::new(),
            user: None,
            named_in: None,
        }
    }

    /// Returns the state of the program's files, as this process sees them.
    pub fn inspect(&self) -> Readiness {
        let runnable = self.verify_runnable();
        let user = match runnable.and_then(|()| self.look_up_uid_unless_root()) {
            Ok(user) => user,
            Err(fault) => return Readiness::Unrunnable(fault),
        };
        let configuration = ownership::verify_configuration_file(self);
        match (user, configuration, ownership::verify_code(self, user)) {
            (_, Ok(()), Ok(())) => Readiness::Ready,
            (None, Err(fault), _) | (None, _, Err(fault)) => Readiness::Restricted(fault),
            // An account that can write the configuration could name any user.
            (Some(_), Err(fault), _) => Readiness::Refused(fault),
            (Some(_), Ok(()), Err(fault)) => Readiness::Replaceable(fault),
        }
    }

    fn verify_runnable(&self) -> Result<(), String> {
        if !self.path.is_absolute() {
            return Err("it is not an absolute path".to_owned());
        }
        access(&self.path, AccessFlags::X_OK).map_err(|errno| errno.desc())?;
        if !self.path.is_file() {
            return Err("it is not a regular file".to_owned());
        }
        self.look_up_user().map(drop)
    }

    fn look_up_user(&self) -> Result<Option<User>, String> {
        self.user.as_deref().map(look_up_user).transpose()
    }

    /// Returns the ID of the program's user, or `None` if that is root, under whatever name.
    fn look_up_uid_unless_root(&self) -> Result<Option<Uid>, String> {
        let uid = self.look_up_user()?.map(|user| user.uid);
        Ok(uid.filter(|uid| !uid.is_root()))
    }
}

/// Returns the account `name` of this host.
pub fn look_up_user(name: &str) -> Result<User, String> {
    match User::from_name(name) {
        Ok(Some(user)) => Ok(user),
        Ok(None) => Err(format!("user `{name}` is not in /etc/passwd")),
        Err(errno) => Err(format!("user `{name}` cannot be looked up: {errno}")),
    }
}

impl fmt::Display for Ending {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Exit(status) => write!(f, "exits with status {status}"),
            Self::Signal(signal) => write!(f, "ends with signal {signal}"),
            Self::TooMuchOutput => {
                let mebibytes = MAX_OUTPUT_BYTES >> 20;
                write!(f, "was killed after {mebibytes} MiB of output")
            }
        }
    }
}

#[cfg(test)]
mod tests;
