//! The global flags for the agent's directories, which the other commands use to find the agent.

use std::path::{Path, PathBuf};

use lb_api::DEFAULT_RUN_DIR;
use lb_datapath::DEFAULT_PIN_DIR;

use super::heading;
use crate::state::persist::DEFAULT_STATE_DIR;

/// The agent's state, run and BPF pin directories.
#[derive(Debug, clap::Args)]
pub(super) struct AgentDirs {
    /// Directory for state that survives a reboot, such as drained backends [default: /var/lib/naru]
    #[arg(
        long,
        global = true,
        value_name = "DIR",
        env = "NARU_STATE_DIR",
        hide_env = true
    )]
    #[arg(help_heading = heading::DIRECTORIES, hide_short_help = true)]
    state_dir: Option<PathBuf>,
    /// Directory of the agent's control socket [default: the --state-dir if given, or /run/naru]
    #[arg(
        long,
        global = true,
        value_name = "DIR",
        env = "NARU_RUN_DIR",
        hide_env = true
    )]
    #[arg(help_heading = heading::DIRECTORIES, hide_short_help = true)]
    run_dir: Option<PathBuf>,
    /// Directory on a BPF file system for pinned programs and maps [default: /sys/fs/bpf/naru]
    #[arg(
        long,
        global = true,
        value_name = "DIR",
        env = "NARU_PIN_DIR",
        hide_env = true
    )]
    #[arg(help_heading = heading::DIRECTORIES, hide_short_help = true)]
    pin_dir: Option<PathBuf>,
}

// === impl AgentDirs ===

impl AgentDirs {
    /// Returns whether none of the three directories was set by a flag or an environment variable. The
    /// command line then selects no particular agent on the host.
    pub(super) fn are_all_default(&self) -> bool {
        self.state_dir.is_none() && self.run_dir.is_none() && self.pin_dir.is_none()
    }

    pub(super) fn pin_dir(&self) -> &Path {
        self.pin_dir
            .as_deref()
            .unwrap_or(Path::new(DEFAULT_PIN_DIR))
    }

    pub(super) fn state_dir(&self) -> &Path {
        self.state_dir
            .as_deref()
            .unwrap_or(Path::new(DEFAULT_STATE_DIR))
    }

    /// Returns the directory of the control socket. It defaults to `--state-dir` if that is given,
    /// so one flag is enough to separate several agents on a host.
    pub(super) fn run_dir(&self) -> &Path {
        let configured = self.run_dir.as_deref().or(self.state_dir.as_deref());
        configured.unwrap_or(Path::new(DEFAULT_RUN_DIR))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct TestCli {
        #[command(flatten)]
        dirs: AgentDirs,
    }

    fn parse_dirs(args: &[&str]) -> (PathBuf, PathBuf) {
        let args = ["naru"].iter().chain(args);
        let dirs = TestCli::try_parse_from(args).unwrap().dirs;
        (dirs.state_dir().to_owned(), dirs.run_dir().to_owned())
    }

    #[test]
    fn run_dir_defaults_to_the_state_dir_if_only_the_state_dir_flag_is_given() {
        let paths = |state: &str, run: &str| (PathBuf::from(state), PathBuf::from(run));
        assert_eq!(parse_dirs(&[]), paths("/var/lib/naru", "/run/naru"));
        assert_eq!(parse_dirs(&["--state-dir", "/a"]), paths("/a", "/a"));
        assert_eq!(
            parse_dirs(&["--run-dir", "/b"]),
            paths("/var/lib/naru", "/b")
        );
        let both = ["--state-dir", "/a", "--run-dir", "/b"];
        assert_eq!(parse_dirs(&both), paths("/a", "/b"));
    }
}
