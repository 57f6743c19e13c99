//! Raises conntrack's limits, as kube-proxy would.

use lb_datapath::Datapath;
use lb_findings::{Finding, FindingId};
use lb_linux::net;
use nix::sched::{CpuSet, sched_getaffinity};

/// Raises conntrack's table size and close-wait timeout to kube-proxy's values. Call it on every tick,
/// because a new firewall rule may load conntrack. Returns a finding for each limit that stays low.
pub(super) fn raise_limits(datapath: &Datapath) -> Vec<Finding> {
    let mut findings = Vec::new();
    // The node's other agent, or kube-proxy, sets them.
    if datapath.serves_api_server() {
        return findings;
    }
    let mut report = |effect: &str, error| {
        let message = format!("{effect}, and the agent cannot change that: {error}");
        findings.push(Finding::from_error(
            FindingId::ConntrackLimitLow,
            "conntrack",
            message,
        ));
    };
    if let Err(error) = net::raise_close_wait_timeout() {
        report(
            "conntrack forgets a half-closed connection after a minute",
            error,
        );
    }
    if datapath.serves_internal_clients()
        && let Err(error) = count_cpus().and_then(net::raise_conntrack_size)
    {
        report("conntrack's table is smaller than with kube-proxy", error);
    }
    findings
}

/// Returns the number of CPUs that the agent may run on, whatever its container's CPU limit.
fn count_cpus() -> std::io::Result<u32> {
    let cpus = sched_getaffinity(nix::unistd::Pid::this())?;
    Ok((0..CpuSet::count())
        .filter(|cpu| cpus.is_set(*cpu) == Ok(true))
        .count() as u32)
}
