//! `naru-lab reach`: checks addresses in parallel, and prints a JSON array with a result for each.

use std::{net::SocketAddr, thread, time::Duration};

use anyhow::anyhow;
use naru_lab::Reach;

/// The addresses to check, and how.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Also send 1 MiB over TCP, and datagrams that need fragmentation
    #[arg(long)]
    large: bool,
    /// Wait this long for each answer
    #[arg(long, value_name = "SECONDS", default_value_t = 5)]
    timeout: u64,
    /// Addresses that lead to the lab's web server
    addresses: Vec<SocketAddr>,
}

pub(crate) fn run(args: &Args) -> anyhow::Result<()> {
    let timeout = Duration::from_secs(args.timeout);
    let results: thread::Result<Vec<Reach>> = thread::scope(|scope| {
        let addresses = args.addresses.iter();
        let checks: Vec<_> = addresses
            .map(|address| scope.spawn(move || Reach::check(*address, args.large, timeout)))
            .collect();
        checks.into_iter().map(|check| check.join()).collect()
    });
    let results = results.map_err(|_| anyhow!("a check has panicked"))?;
    println!("{}", serde_json::to_string(&results)?);
    Ok(())
}
