//! Runs the real `naru agent` on a lab node.

use std::collections::BTreeMap;
use std::env;
use std::ffi::{OsStr, OsString};
use std::fs;
use std::io::Write;
use std::ops::Deref;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::error::{Error, Result};
use crate::manifests::Manifests;
use crate::naru_cli::NaruCli;
use crate::netns::NetNs;
use crate::process::Process;
use crate::start_slots::StartSlot;

/// Timeout for the agent to become ready. Startup needs several seconds of CPU time, and other
/// tests may compete for the CPU.
const START_TIMEOUT: Duration = Duration::from_secs(180);
/// The name of the control socket in the run directory of every release.
const CONTROL_SOCKET: &str = "control.sock";
/// Timeout for the agent to exit after SIGTERM.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);

/// The binary, arguments and environment variables with which to start an agent.
#[derive(Clone, Debug)]
pub struct AgentOptions {
    naru_binary: PathBuf,
    args: Vec<OsString>,
    environment: Vec<(OsString, OsString)>,
    launcher: Vec<String>,
}

impl AgentOptions {
    /// Creates options that run the given `naru` binary with its defaults: it discovers its
    /// interfaces, and uses TC alone on the lab's veth pairs. `--attach native` is safe on them,
    /// because they have checksum and segmentation offload disabled.
    pub fn new(naru: impl Into<PathBuf>) -> Self {
        Self {
            naru_binary: naru.into(),
            args: Vec::new(),
            environment: Vec::new(),
            launcher: Vec::new(),
        }
    }

    /// Starts the agent through `launcher`, a command prefix that ends by executing its arguments.
    #[must_use]
    pub fn with_launcher(self, launcher: Vec<String>) -> Self {
        Self { launcher, ..self }
    }

    /// Passes the directory of `manifests` to the agent with `--manifests`.
    #[must_use]
    pub fn with_manifests(self, manifests: &Manifests) -> Self {
        self.arg("--manifests").arg(manifests.dir())
    }

    /// Appends one argument to the `naru agent` command line.
    #[must_use]
    pub fn arg(self, arg: impl Into<OsString>) -> Self {
        self.args([arg])
    }

    /// Appends arguments to the `naru agent` command line.
    #[must_use]
    pub fn args<A: Into<OsString>>(mut self, args: impl IntoIterator<Item = A>) -> Self {
        self.args.extend(args.into_iter().map(Into::into));
        self
    }

    /// Sets an environment variable for the agent process.
    #[must_use]
    pub fn env(mut self, name: impl Into<OsString>, value: impl Into<OsString>) -> Self {
        self.environment.push((name.into(), value.into()));
        self
    }
}

/// A `naru agent` process on a lab node. Dropping this value kills the process and detaches the
/// datapath.
#[derive(Debug)]
pub struct Agent {
    node_name: String,
    cli: NaruCli,
    /// The command prefix that gives the agent the names of its node.
    host_launcher: Vec<String>,
    options: AgentOptions,
    process: Process,
}

/// Gives access to the agent's process. Killing or stopping the process leaves the datapath
/// attached.
impl Deref for Agent {
    type Target = Process;

    fn deref(&self) -> &Process {
        &self.process
    }
}

impl Agent {
    pub(crate) fn start(
        node: &str,
        namespace: NetNs,
        host_launcher: Vec<String>,
        pin_dir: PathBuf,
        state_dir: PathBuf,
        options: AgentOptions,
    ) -> Result<Self> {
        fs::create_dir_all(&state_dir).map_err(Error::io(state_dir.display()))?;
        let log = state_dir.with_extension("agent.log");
        let agent = Self {
            node_name: node.to_owned(),
            cli: NaruCli {
                binary: options.naru_binary.clone(),
                namespace,
                pin_dir,
                run_dir: state_dir.clone(),
                state_dir,
            },
            host_launcher,
            options,
            process: Process::new(format!("agent on {node}"), log),
        };
        agent.spawn_and_wait_ready(StartSlot::acquire())?;
        Ok(agent)
    }

    /// Returns the name of the node that the agent runs on.
    pub fn node_name(&self) -> &str {
        &self.node_name
    }

    /// Returns the bpffs directory in which the agent pins its programs, links and maps.
    pub fn pin_dir(&self) -> &Path {
        &self.cli.pin_dir
    }

    /// Returns the directory that holds the agent's control socket and state file.
    pub fn state_dir(&self) -> &Path {
        &self.cli.state_dir
    }

    /// Returns the environment variables with which a `naru` command on the node finds this agent.
    pub fn cli_environment(&self) -> BTreeMap<String, PathBuf> {
        self.cli.environment()
    }

    /// Sends SIGTERM to the agent and waits for it to exit.
    pub fn stop(&self) -> Result<()> {
        self.terminate()?;
        self.wait_for_exit(STOP_TIMEOUT)
    }

    /// Stops the agent if it is running, starts it again, and waits until it is ready.
    pub fn restart(&self) -> Result<()> {
        // The wait for the slot must not prolong the time without an agent.
        let slot = StartSlot::acquire();
        self.stop()?;
        self.spawn_and_wait_ready(slot)
    }

    /// Restarts the agent as `systemctl restart` does, and waits until it is ready.
    pub fn restart_like_systemd(&self) -> Result<()> {
        let slot = StartSlot::acquire();
        self.terminate_for_restart()?;
        self.wait_for_exit(STOP_TIMEOUT)?;
        self.spawn_and_wait_ready(slot)
    }

    /// Restarts the agent with new options, as in an upgrade, and waits until it is ready.
    pub fn restart_with(&mut self, options: AgentOptions) -> Result<()> {
        self.cli.binary.clone_from(&options.naru_binary);
        self.options = options;
        self.restart()
    }

    /// Builds a `naru` command that runs on the agent's node and connects to this agent.
    pub fn cli_command<S: AsRef<OsStr>>(&self, args: &[S]) -> Command {
        self.cli.build_command(args)
    }

    /// Runs a `naru` subcommand against this agent and returns its stdout, for example
    /// `agent.run_cli(&["services"])`.
    pub fn run_cli<S: AsRef<OsStr>>(&self, args: &[S]) -> Result<String> {
        self.cli.run(args)
    }

    /// Runs a `naru` subcommand with `-o json` against this agent and parses the output.
    pub fn run_cli_json(&self, args: &[&str]) -> Result<serde_json::Value> {
        self.cli.run_json(args)
    }

    /// Stops the agent and runs `naru detach`, which removes its programs, links, maps and pins.
    pub fn detach(&self) -> Result<()> {
        self.stop()?;
        self.run_cli(&["detach"]).map(drop)
    }

    /// Starts the stopped agent again, and returns at once. Keep the result until its start has ended, because that
    /// limits how many agents start at the same time.
    pub fn spawn_without_waiting(&self) -> Result<impl Sized> {
        let slot = StartSlot::acquire();
        self.spawn_process().map(|()| slot)
    }

    fn spawn_process(&self) -> Result<()> {
        let AgentOptions {
            args, environment, ..
        } = &self.options;
        let has_option = |option: &str| args.iter().any(|arg| arg == option);
        let launcher = [&*self.host_launcher, &self.options.launcher].concat();
        let mut command = self.cli.build_command_with_launcher(&launcher, &["agent"]);
        if !has_option("--node-name") && !has_option("--api-server") {
            command.args(["--node-name", &self.node_name]);
        }
        command.args(args).envs(environment.iter().cloned());
        self.process.spawn(&mut command)
    }

    /// Spawns the agent and waits until `naru status` succeeds.
    fn spawn_and_wait_ready(&self, _slot: StartSlot) -> Result<()> {
        self.spawn_process()?;
        self.wait_ready(START_TIMEOUT, || {
            // A command would take CPU time from the start, so it runs only once the agent listens.
            let socket = self.cli.run_dir.join(CONTROL_SOCKET);
            UnixStream::connect(&socket).map_err(Error::io(socket.display()))?;
            self.run_cli_json(&["status"]).map(drop)
        })
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        // Errors are ignored, because the lab's cleanup removes any leftovers.
        let _ = self.kill();
        if self.cli.pin_dir.exists() {
            let _ = self.run_cli(&["detach"]);
        }
        // The tier `lan` looks there for the findings that its agents have raised.
        if let Some(path) = env::var_os("NARU_AGENT_LOGS") {
            let archive = fs::File::options().append(true).open(&path);
            if let Err(error) =
                archive.and_then(|mut file| file.write_all(self.read_log().as_bytes()))
            {
                eprintln!("cannot append to {}: {error}", path.display());
            }
        }
    }
}
