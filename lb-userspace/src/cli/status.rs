//! `naru status`, including the exit statuses of `--check` for monitoring.

use std::{path::Path, process::ExitCode, time::Duration};

use lb_api::{
    Reply, Request, Status,
    client::{self, ClientError},
};
use lb_findings::{FindingId, Severity};

use super::{OutputArgs, OutputFormat, dirs::AgentDirs, output, show, status_report};

/// Time to wait for the agent's reply, chosen so that a hung agent is reported within two seconds.
const REPLY_TIMEOUT: Duration = Duration::from_millis(1500);
/// Exit status of `--check` if a problem prevents clients from being served.
const EXIT_PROBLEM: u8 = 4;
/// Exit status of `--check` if the agent is running but does not reply.
const EXIT_AGENT_HUNG: u8 = 5;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
The verdict comes first, then a line for each cause, on this node or on another one of its group.
Those with TROUBLE keep clients from being served. Each ends with its id, which the page Findings of
the manual explains. READY counts the backends that can take connections.
If the agent does not run or hangs, an error says so, and whether the kernel keeps balancing.

Examples:
  naru status
  naru status --check > /dev/null || logger 'naru: clients are not served'")]
pub(super) struct Args {
    /// Exit with status 4 if this node finds that clients are not served, and with 5 if the agent hangs
    #[arg(long)]
    pub(super) check: bool,
    /// With --check, also exit with status 4 for the troubles of the other nodes
    #[arg(long, requires = "check")]
    pub(super) group: bool,
    /// Print only what keeps this agent from replacing the previous one, and exit with status 4 then: it has
    /// applied no configuration, or its memory limit is too low. For the probe of a pod
    #[arg(long, conflicts_with_all = ["check", "output"])]
    ready: bool,
    /// Also show the effects of each cause, the interfaces, the flow table and the packets by verdict
    #[arg(short, long, conflicts_with = "ready")]
    verbose: bool,
    #[command(flatten)]
    output: OutputArgs,
}

pub(super) fn run(args: &Args, dirs: &AgentDirs) -> anyhow::Result<ExitCode> {
    let reply =
        match client::send_request_with_timeout(REPLY_TIMEOUT, dirs.run_dir(), &Request::Status) {
            Ok(reply) => reply,
            Err(error) => return report_request_error(error, args.check, dirs),
        };
    if let (true, Reply::Status(status)) = (args.ready, &reply) {
        return Ok(report_readiness(status));
    }
    match (&reply, args.output.output) {
        (Reply::Status(status), OutputFormat::Table) => {
            print_report(status, dirs.run_dir(), args.verbose)?;
        }
        (reply, format) => show::print_reply(reply, format)?,
    }
    let has_trouble = |status: &Status| {
        status.list_findings().iter().any(|finding| {
            finding.severity == Severity::Trouble
                && (args.group || finding.node == status.node_name)
        })
    };
    match reply {
        Reply::Status(status) if args.check && has_trouble(&status) => {
            Ok(ExitCode::from(EXIT_PROBLEM))
        }
        _ => Ok(ExitCode::SUCCESS),
    }
}

fn print_report(status: &Status, run_dir: &Path, is_verbose: bool) -> anyhow::Result<()> {
    let status = &output::escape_controls_in_strings(status)?;
    status_report::print_verdict(status, is_verbose);
    let ask = |request| client::send_request_with_timeout(REPLY_TIMEOUT, run_dir, &request);
    // The exit status depends on the findings alone, however long the lists of a large cluster take.
    if let Err(error) = status_report::print_services(status, ask, is_verbose) {
        println!("\nthe services are unknown: {error}");
    }
    status_report::print_nodes(status);
    if is_verbose {
        status_report::print_internals(status);
    }
    Ok(())
}

/// Prints the findings for which a rollout must not go on to the next node. None of them concerns a single
/// Service, because any user can break one.
fn report_readiness(status: &Status) -> ExitCode {
    let blocking = [
        FindingId::NoConfiguration,
        FindingId::ReconcileFailed,
        FindingId::MemoryLimitLow,
    ]
    .map(FindingId::name);
    let mut exit_code = ExitCode::SUCCESS;
    for finding in status.list_findings() {
        if finding.node == status.node_name && blocking.contains(&finding.id.as_str()) {
            output::print_error(&anyhow::anyhow!("{finding}"));
            exit_code = ExitCode::from(EXIT_PROBLEM);
        }
    }
    exit_code
}

/// Reports a failed status request. If the agent is stopped or hung, adds whether the kernel
/// program is still forwarding.
fn report_request_error(
    error: ClientError,
    check: bool,
    dirs: &AgentDirs,
) -> anyhow::Result<ExitCode> {
    let hung = matches!(error, ClientError::TimedOut { .. });
    let absent = hung || matches!(error, ClientError::NotRunning { .. });
    let mut error = anyhow::Error::new(error);
    if absent && lb_datapath::has_pinned_links(dirs.pin_dir()) {
        error = error.context(
            "the kernel keeps balancing, but nothing checks backends, follows changes or \
             announces addresses",
        );
    }
    if hung && check {
        output::print_error(&error);
        return Ok(ExitCode::from(EXIT_AGENT_HUNG));
    }
    Err(error)
}
