//! Does for conntrack what kube-proxy would: raises its limits, and removes stale entries of UDP flows.

use std::{collections::BTreeSet, net::IpAddr};

use lb_node::{datapath::Datapath, net};
use nix::sched::{CpuSet, sched_getaffinity};

/// Raises netfilter conntrack's table size and close-wait timeout as kube-proxy does, and keeps the
/// failures of the last attempt.
#[derive(Default)]
pub(crate) struct ConntrackLimits {
    /// A warning for each limit that could not be raised.
    pub(crate) raise_failure_warnings: Vec<String>,
}

impl ConntrackLimits {
    /// Raises conntrack's table size and close-wait timeout to kube-proxy's values. Call it on every
    /// tick, because a new firewall rule may load conntrack.
    pub(crate) fn raise_limits(&mut self, datapath: &Datapath) {
        // The node's other agent, or kube-proxy, sets them.
        if datapath.serves_api_server() {
            return;
        }
        let mut problems = Vec::new();
        if let Err(error) = net::raise_close_wait_timeout() {
            problems.push(format!(
                "conntrack forgets a half-closed connection after a minute, and the agent cannot \
                 change that: {error}"
            ));
        }
        if datapath.serves_internal_clients()
            && let Err(error) = count_cpus().and_then(net::raise_conntrack_size)
        {
            problems.push(format!(
                "conntrack's table is smaller than with kube-proxy, and the agent cannot change \
                 that: {error}"
            ));
        }
        for problem in problems
            .iter()
            .filter(|problem| !self.raise_failure_warnings.contains(problem))
        {
            tracing::warn!("{problem}");
        }
        self.raise_failure_warnings = problems;
    }
}

/// Ends, in the background, the UDP flows that this host has masqueraded to one of the `gained`
/// floating addresses while another host owned it. The next datagram of each starts a new flow.
pub(crate) fn end_stale_udp_flows(gained: BTreeSet<IpAddr>, datapath: &Datapath) {
    if gained.is_empty() {
        return;
    }
    let host_flows = datapath.open_host_flow_handle();
    tokio::task::spawn_blocking(move || {
        if let Err(error) = host_flows.end_masqueraded_udp_flows(&gained) {
            tracing::warn!(
                "{error}; UDP flows that this host has masqueraded may get no replies (the kernel \
                 needs the module nf_conntrack_netlink)"
            );
        }
    });
}

/// Returns the number of CPUs that the agent may run on, whatever its container's CPU limit.
fn count_cpus() -> std::io::Result<u32> {
    let cpus = sched_getaffinity(nix::unistd::Pid::this())?;
    Ok((0..CpuSet::count())
        .filter(|cpu| cpus.is_set(*cpu) == Ok(true))
        .count() as u32)
}
