//! `naru maintenance`: moves all addresses off this node, or lets them return.

use std::{
    path::Path,
    process::ExitCode,
    thread::sleep,
    time::{Duration, Instant},
};

use lb_api::{Reply, Request};

use super::{OutputArgs, show};

/// Maximum time to wait until the newly elected nodes announce the addresses that are moving.
const MOVE_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug, clap::Args)]
#[command(after_help = "\
The command returns when every address has arrived at its new node. The setting survives a reboot.
Connections that pass through this node continue for as long as it stays up. Its backends stay in
use: see `naru drain`.

Examples:
  naru maintenance on
  naru maintenance off")]
pub(super) struct Args {
    /// Whether the node is in maintenance
    setting: Setting,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Setting {
    /// Hand all addresses to other nodes, and withdraw all BGP routes.
    On,
    /// Take part in the elections again.
    Off,
}

pub(super) fn run(args: &Args, run_dir: &Path) -> anyhow::Result<ExitCode> {
    let request = Request::Maintenance(args.setting == Setting::On);
    let deadline = Instant::now() + MOVE_TIMEOUT;
    loop {
        let reply = lb_api::client::send_request(run_dir, &request)?;
        let moving = match &reply {
            Reply::Maintenance(status) => status.moving_addresses.first(),
            _ => None,
        };
        let Some(ip) = moving else {
            show::print_reply(&reply, args.output.output)?;
            return Ok(ExitCode::SUCCESS);
        };
        anyhow::ensure!(
            Instant::now() < deadline,
            "the setting has changed, but {ip} has not reached its new node after {MOVE_TIMEOUT:?}; \
             `naru owner {ip}` shows why"
        );
        sleep(POLL_INTERVAL);
    }
}
