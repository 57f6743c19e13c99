//! The command `naru` on a machine of the lab, which reaches that machine's agent.

use std::{collections::BTreeMap, ffi::OsStr, path::PathBuf, process::Command};

use crate::{
    error::{Error, Result},
    host_command::run,
    netns::NetNs,
};

/// The command, and where the agent has its files.
#[derive(Clone, Debug)]
pub(crate) struct Naru {
    pub(crate) program: PathBuf,
    pub(crate) namespace: NetNs,
    pub(crate) pins: PathBuf,
    pub(crate) state: PathBuf,
    /// Where its socket is.
    pub(crate) run: PathBuf,
}

impl Naru {
    pub(crate) fn command<S: AsRef<OsStr>>(&self, args: &[S]) -> Command {
        let mut command = self.namespace.command(&self.program);
        command.args(args).arg("--pin-dir").arg(&self.pins);
        command.arg("--state-dir").arg(&self.state);
        if self.run != self.state {
            command.arg("--run-dir").arg(&self.run);
        }
        command
    }

    /// By which a command that somebody types finds the agent.
    pub(crate) fn environment(&self) -> BTreeMap<String, PathBuf> {
        let all = [
            ("NARU_PIN_DIR", &self.pins),
            ("NARU_STATE_DIR", &self.state),
            ("NARU_RUN_DIR", &self.run),
        ];
        let all = all.into_iter();
        all.map(|(name, dir)| (name.to_owned(), dir.clone()))
            .collect()
    }

    /// What a command says.
    pub(crate) fn cli<S: AsRef<OsStr>>(&self, args: &[S]) -> Result<String> {
        run(&mut self.command(args))
    }

    /// What it says with `-o json`.
    pub(crate) fn json(&self, args: &[&str]) -> Result<serde_json::Value> {
        let text = self.cli(&[args, &["-o", "json"]].concat())?;
        let value = serde_json::from_str(&text);
        value.map_err(|error| Error::new(format!("naru {}", args.join(" ")), error))
    }
}
