//! `naru-lab reach`: checks addresses in parallel, and prints a JSON array with a result for each.

use std::{net::SocketAddr, thread, time::Duration};

use anyhow::anyhow;
use naru_lab::{LargeTraffic, Reachability};

/// The command-line arguments of `naru-lab reach`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Also send traffic whose delivery depends on the path MTU
    #[arg(long, value_enum, value_name = "PROTOCOL")]
    large: Option<LargeTraffic>,
    /// Timeout for each response
    #[arg(long, value_name = "SECONDS", default_value_t = 5)]
    timeout: u64,
    /// The addresses at which the lab's pod server should be reachable
    addresses: Vec<SocketAddr>,
}

pub(crate) fn run(args: &Args) -> anyhow::Result<()> {
    let timeout = Duration::from_secs(args.timeout);
    let results: thread::Result<Vec<Reachability>> = thread::scope(|scope| {
        let addresses = args.addresses.iter();
        let checks: Vec<_> = addresses
            .map(|address| scope.spawn(move || Reachability::check(*address, args.large, timeout)))
            .collect();
        checks.into_iter().map(|check| check.join()).collect()
    });
    let results = results.map_err(|_| anyhow!("a check has panicked"))?;
    println!("{}", serde_json::to_string(&results)?);
    Ok(())
}
