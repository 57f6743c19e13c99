//! `naru drain`: sends no new flows to a backend, and waits for its connections to end.

use std::{
    path::Path,
    process::ExitCode,
    thread::sleep,
    time::{Duration, Instant},
};

use clap_complete::ArgValueCompleter;
use lb_api::{Reply, Request};

use super::{OutputArgs, complete, show};

/// Maximum time to wait until the other nodes have applied a drain, unless `--wait` is given.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(3);
const CONFIRMATION_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Time for which a backend must have no connection. Each node counts once a second, so one may have
/// counted before another had stopped sending it flows.
const QUIET_PERIOD: Duration = Duration::from_secs(2);
/// Interval between the requests of `--wait`, each of which scans the flow table.
const WAIT_POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, clap::Args)]
#[command(after_help = "\
The backend stays drained on all nodes of the group until --undo, also after restarts. A backend
on localhost is another server on each node, so it is drained only on this one. The command
shows how many open connections it still has. Clients with a session affinity keep the backend.
`naru completions` lets root's shell complete the names of backends.

Examples:
  naru drain 10.0.0.11:8080    # one port of a server
  naru drain 10.0.0.11 --wait  # all its ports; returns when they are unused
  naru drain default/web-0     # a pod; the namespace is optional
  naru drain 10.0.0.11 --undo")]
pub(super) struct Args {
    /// Address and port, address, or name of a pod
    #[arg(add = ArgValueCompleter::new(complete::backend_name_completions))]
    backend: String,
    /// Put the backend back into service
    #[arg(long)]
    undo: bool,
    /// Change only this node, and not the others of its group
    #[arg(long)]
    pub(super) local: bool,
    /// Return when the backend has no open connection, and no client with a session affinity. Refuses
    /// to start if all other backends of one of its services are drained or unhealthy
    #[arg(long, conflicts_with = "undo")]
    wait: bool,
    #[command(flatten)]
    output: OutputArgs,
}

pub(super) fn run(args: &Args, run_dir: &Path) -> anyhow::Result<ExitCode> {
    let (backend, undo, local) = (args.backend.clone(), args.undo, args.local);
    let query = Request::DrainProgress {
        backend: backend.clone(),
        undo,
        local,
    };
    let mut reply = lb_api::client::send_request(
        run_dir,
        &Request::Drain {
            backend,
            undo,
            local,
            keep_serving: args.wait,
        },
    )?;
    let (started_at, mut used_at) = (Instant::now(), Instant::now());
    let mut has_explained_wait = false;
    while let Reply::Drained(result) = &reply {
        let is_confirmed = result.unconfirmed_nodes.is_empty();
        let connections: u64 = result.connections_by_backend.values().sum();
        if !is_confirmed || connections > 0 || result.clients_with_affinity > 0 {
            used_at = Instant::now();
        }
        if !is_confirmed && started_at.elapsed() < CONFIRMATION_TIMEOUT {
            sleep(CONFIRMATION_POLL_INTERVAL);
        } else if args.wait && used_at.elapsed() < QUIET_PERIOD {
            if !std::mem::replace(&mut has_explained_wait, true) {
                show::print_drain_wait(result);
            }
            sleep(WAIT_POLL_INTERVAL);
        } else {
            break;
        }
        reply = lb_api::client::send_request(run_dir, &query)?;
    }
    show::print_reply(&reply, args.output.output)?;
    // The connections of older nodes are not counted, so the backend may still be in use.
    let is_uncertain = matches!(&reply, Reply::Drained(result) if !result.older_nodes.is_empty());
    Ok(match args.wait && is_uncertain {
        true => ExitCode::FAILURE,
        false => ExitCode::SUCCESS,
    })
}
