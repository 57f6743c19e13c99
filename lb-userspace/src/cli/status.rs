//! `naru status`, and what monitoring goes by.

use std::{process::ExitCode, time::Duration};

use lb_node::datapath;

use super::{Output, dirs::Dirs, show};
use crate::control::{
    Reply, Request,
    client::{self, ClientError},
};

/// How long the agent may take to answer. A hung agent is reported within two seconds.
const PATIENCE: Duration = Duration::from_millis(1500);
/// Exit status of --check where clients are not served.
const TROUBLE: u8 = 4;
/// The same where the agent does not answer.
const HUNG: u8 = 5;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Lines with TROUBLE come first: services without a working backend, and addresses that no node
answers for. If the agent does not run or hangs, an error says so, and whether the kernel goes on
balancing.

Examples:
  naru status
  naru status --check > /dev/null || alarm      for monitoring")]
pub(super) struct Args {
    /// Exit with status 4 if there is trouble, and with 5 if the agent hangs
    #[arg(long)]
    check: bool,
    #[command(flatten)]
    output: Output,
}

pub(super) fn run(args: &Args, dirs: &Dirs) -> anyhow::Result<ExitCode> {
    let reply = match client::call_within(PATIENCE, dirs.run_dir(), &Request::Status) {
        Ok(reply) => reply,
        Err(error) => return silent(error, args.check, dirs),
    };
    show::reply(&reply, args.output.output)?;
    match reply {
        Reply::Status(status) if args.check && !status.troubles.is_empty() => {
            Ok(ExitCode::from(TROUBLE))
        }
        _ => Ok(ExitCode::SUCCESS),
    }
}

/// Says also what the kernel does without the agent.
fn silent(error: ClientError, check: bool, dirs: &Dirs) -> anyhow::Result<ExitCode> {
    let hung = matches!(error, ClientError::Hung { .. });
    let absent = hung || matches!(error, ClientError::NotRunning { .. });
    let mut error = anyhow::Error::new(error);
    if absent && datapath::is_attached(&dirs.pin_dir) {
        error = error.context(
            "the kernel goes on balancing, but nothing checks backends, follows changes or \
             announces addresses",
        );
    }
    if hung && check {
        eprintln!("naru: {error:#}");
        return Ok(ExitCode::from(HUNG));
    }
    Err(error)
}
