//! Runs the `naru` command line on a lab node, connected to that node's agent.

use std::{collections::BTreeMap, ffi::OsStr, path::PathBuf, process::Command};

use crate::{
    error::{Error, Result},
    host_command::run_command,
    netns::NetNs,
};

/// The `naru` binary, and the namespace and directories that it needs to reach one agent.
#[derive(Clone, Debug)]
pub(crate) struct NaruCli {
    pub(crate) binary: PathBuf,
    pub(crate) namespace: NetNs,
    pub(crate) pin_dir: PathBuf,
    pub(crate) state_dir: PathBuf,
    /// The directory that holds the agent's control socket.
    pub(crate) run_dir: PathBuf,
}

impl NaruCli {
    pub(crate) fn build_command<S: AsRef<OsStr>>(&self, args: &[S]) -> Command {
        self.build_command_with_launcher(&[], args)
    }

    /// Builds a command in which `launcher`, a program with arguments, starts `naru`. An empty
    /// launcher starts `naru` directly.
    pub(crate) fn build_command_with_launcher<S: AsRef<OsStr>>(
        &self,
        launcher: &[String],
        args: &[S],
    ) -> Command {
        let mut command = match launcher.split_first() {
            Some((program, launcher_args)) => {
                let mut command = self.namespace.command(program);
                command.args(launcher_args).arg(&self.binary);
                command
            }
            None => self.namespace.command(&self.binary),
        };
        command.args(args).arg("--pin-dir").arg(&self.pin_dir);
        command.arg("--state-dir").arg(&self.state_dir);
        if self.run_dir != self.state_dir {
            command.arg("--run-dir").arg(&self.run_dir);
        }
        command
    }

    /// Returns the environment variables with which a `naru` command finds the agent.
    pub(crate) fn environment(&self) -> BTreeMap<String, PathBuf> {
        let variables = [
            ("NARU_PIN_DIR", &self.pin_dir),
            ("NARU_STATE_DIR", &self.state_dir),
            ("NARU_RUN_DIR", &self.run_dir),
        ];
        let variables = variables.into_iter();
        variables
            .map(|(name, dir)| (name.to_owned(), dir.clone()))
            .collect()
    }

    /// Runs `naru` with `args` and returns its stdout.
    pub(crate) fn run<S: AsRef<OsStr>>(&self, args: &[S]) -> Result<String> {
        run_command(&mut self.build_command(args))
    }

    /// Runs `naru` with `args` and `-o json`, and parses the output.
    pub(crate) fn run_json(&self, args: &[&str]) -> Result<serde_json::Value> {
        let text = self.run(&[args, &["-o", "json"]].concat())?;
        let value = serde_json::from_str(&text);
        value.map_err(|error| Error::new(format!("naru {}", args.join(" ")), error))
    }
}
