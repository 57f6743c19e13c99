//! The real agent, on a node of the lab.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs;
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::error::{Error, Result};
use crate::manifests::Manifests;
use crate::naru_cli::Naru;
use crate::netns::NetNs;
use crate::process::Process;
use crate::topology::UPLINK;

/// How long the agent may take to be ready: seconds of one core, which others may want.
const START: Duration = Duration::from_secs(60);
/// How long it may take to stop.
const STOP: Duration = Duration::from_secs(15);

/// How to run the agent.
#[derive(Clone, Debug)]
pub struct AgentOptions {
    naru: PathBuf,
    args: Vec<OsString>,
    environment: Vec<(OsString, OsString)>,
    discovering: bool,
}

impl AgentOptions {
    /// The agent of this binary. Where no argument names an interface, it is natively on the
    /// node's uplink: the lab's cables carry whole packets, which the agent does not expect of
    /// virtual ones.
    pub fn new(naru: impl Into<PathBuf>) -> Self {
        Self {
            naru: naru.into(),
            args: Vec::new(),
            environment: Vec::new(),
            discovering: false,
        }
    }

    /// Adds no `--interface` and no `--attach`, so that the agent finds its interfaces itself.
    #[must_use]
    pub fn discovering(mut self) -> Self {
        self.discovering = true;
        self
    }

    /// Reads this directory.
    #[must_use]
    pub fn manifests(self, manifests: &Manifests) -> Self {
        self.arg("--manifests").arg(manifests.dir())
    }

    /// A further argument of `naru agent`.
    #[must_use]
    pub fn arg(self, arg: impl Into<OsString>) -> Self {
        self.args([arg])
    }

    /// Further arguments of `naru agent`.
    #[must_use]
    pub fn args<A: Into<OsString>>(mut self, args: impl IntoIterator<Item = A>) -> Self {
        self.args.extend(args.into_iter().map(Into::into));
        self
    }

    /// A variable of the agent's environment.
    #[must_use]
    pub fn env(mut self, name: impl Into<OsString>, value: impl Into<OsString>) -> Self {
        self.environment.push((name.into(), value.into()));
        self
    }
}

/// An agent on a node. Dropping it stops it and detaches the datapath.
#[derive(Debug)]
pub struct Agent {
    node: String,
    naru: Naru,
    options: AgentOptions,
    process: Process,
}

/// Whatever ends its process, the datapath stays.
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
        pins: PathBuf,
        state: PathBuf,
        options: AgentOptions,
    ) -> Result<Self> {
        fs::create_dir_all(&state).map_err(Error::io(state.display()))?;
        let log = state.with_extension("agent.log");
        let agent = Self {
            node: node.to_owned(),
            naru: Naru {
                program: options.naru.clone(),
                namespace,
                pins,
                run: state.clone(),
                state,
            },
            options,
            process: Process::new(format!("agent on {node}"), log),
        };
        agent.launch()?;
        Ok(agent)
    }

    /// The name of its node.
    pub fn node(&self) -> &str {
        &self.node
    }

    /// Where its programs, links and maps are pinned.
    pub fn pin_dir(&self) -> &Path {
        &self.naru.pins
    }

    /// Where its socket and its state are.
    pub fn state_dir(&self) -> &Path {
        &self.naru.state
    }

    /// By which a command that somebody types on its node reaches it.
    pub fn environment(&self) -> BTreeMap<String, PathBuf> {
        self.naru.environment()
    }

    /// Asks it to end, and waits for that.
    pub fn stop(&self) -> Result<()> {
        self.terminate()?;
        self.wait_ended(STOP)
    }

    /// Starts it again, after stopping it where it runs; returns when it is ready.
    pub fn restart(&self) -> Result<()> {
        self.stop()?;
        self.launch()
    }

    /// Starts it with other options, as an upgrade does; returns when it is ready.
    pub fn restart_with(&mut self, options: AgentOptions) -> Result<()> {
        self.naru.program.clone_from(&options.naru);
        self.options = options;
        self.restart()
    }

    /// A `naru` command on the agent's node that reaches this agent.
    pub fn command<S: AsRef<OsStr>>(&self, args: &[S]) -> Command {
        self.naru.command(args)
    }

    /// What such a command says, as `agent.cli(&["services"])`.
    pub fn cli<S: AsRef<OsStr>>(&self, args: &[S]) -> Result<String> {
        self.naru.cli(args)
    }

    /// What such a command says with `-o json`.
    pub fn json(&self, args: &[&str]) -> Result<serde_json::Value> {
        self.naru.json(args)
    }

    /// Stops it and takes its programs, links, maps and pins away.
    pub fn detach(&self) -> Result<()> {
        self.stop()?;
        self.cli(&["detach"]).map(drop)
    }

    /// Ready is when the agent itself says so.
    fn launch(&self) -> Result<()> {
        let AgentOptions {
            args, environment, ..
        } = &self.options;
        let is_said = |option: &str| args.iter().any(|arg| arg == option);
        let mut command = self.command(&["agent"]);
        if !is_said("--node-name") {
            command.args(["--node-name", &self.node]);
        }
        if !self.options.discovering && !is_said("--interface") {
            command.args(["--interface", UPLINK]);
            if !is_said("--attach") {
                command.args(["--attach", "native"]);
            }
        }
        command.args(args).envs(environment.iter().cloned());
        self.process.launch(&mut command)?;
        self.wait_ready(START, || self.json(&["status"]).map(drop))
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        // What this cannot remove goes with the lab.
        let _ = self.kill();
        if self.naru.pins.exists() {
            let _ = self.cli(&["detach"]);
        }
    }
}
