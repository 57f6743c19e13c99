//! The clusters, faults and run counts that the parts of the failover benchmark share.

use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use anyhow::bail;
use naru_lab::{
    Cluster, ClusterOptions, Fault, Lab, PodKind, Topology, VipOwnership, tutorial_services,
};

use crate::args::FailoverArgs;
use crate::kind::name_matches_all_filters;

/// Maximum time between two runs for the VIP to have a single stable owner again.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(60);
/// Name of the second client, which is on the other side of a network partition.
pub(super) const PARTITIONED_CLIENT: &str = "far";
/// Number of TCP connections kept open across each fault.
pub(super) const OPEN_CONNECTIONS: usize = 30;

/// The settings in which a cluster differs from Naru's defaults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct NaruSettings {
    pub(super) dsr: bool,
    pub(super) fast_heartbeat: bool,
}

impl NaruSettings {
    pub(super) const DEFAULT: Self = Self {
        dsr: false,
        fast_heartbeat: false,
    };
    pub(super) const FAST: Self = Self {
        dsr: false,
        fast_heartbeat: true,
    };
    pub(super) const DSR: Self = Self {
        dsr: true,
        fast_heartbeat: false,
    };
    pub(super) const FAST_DSR: Self = Self {
        dsr: true,
        fast_heartbeat: true,
    };

    /// Returns the name of these settings in tables and for `--only`.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::DEFAULT => "Naru, default settings",
            Self::FAST => "Naru, heartbeat 10 ms",
            Self::DSR => "Naru, mode dsr",
            Self::FAST_DSR => "Naru, mode dsr, heartbeat 10 ms",
        }
    }

    /// Returns the options for a cluster with these settings.
    pub(super) fn cluster_options(self, args: &FailoverArgs) -> anyhow::Result<ClusterOptions> {
        let services = tutorial_services().map(|service| match self.dsr {
            true => service.with_annotation("naru.dev/mode", "dsr"),
            false => service,
        });
        let options = ClusterOptions::new(crate::select_naru_binary(args.naru.as_deref())?)
            .with_vip_ownership(match args.static_owner {
                true => VipOwnership::FirstNode,
                false => VipOwnership::Elected,
            })
            .with_services(services);
        Ok(match self.fast_heartbeat {
            true => options.with_agent_args(["--heartbeat-interval", "10ms"]),
            false => options,
        })
    }
}

/// Returns the faults that `--only` selects.
pub(super) fn select_faults(args: &FailoverArgs) -> impl Iterator<Item = Fault> {
    let faults = Fault::ALL.into_iter();
    faults.filter(|fault| name_matches_all_filters(&args.common.only, fault.name()))
}

/// Returns the number of runs that `--runs` requests for `fault`.
pub(super) fn repetitions_for_fault(args: &FailoverArgs, fault: Fault) -> u32 {
    let count_for = |fault_name: Option<&str>| {
        let found = args
            .runs
            .iter()
            .find(|(named, _)| named.as_deref() == fault_name);
        found.map(|(_, number)| *number)
    };
    count_for(Some(fault.name()))
        .or_else(|| count_for(None))
        .unwrap_or(5)
}

/// Starts a cluster with pods on every node, and waits until its VIP has a stable owner.
pub(super) fn start_cluster(node_count: u8, options: &ClusterOptions) -> anyhow::Result<Cluster> {
    let start = Instant::now();
    let mut topology = Topology::with_node_count(node_count).with_client(PARTITIONED_CLIENT);
    topology.add_pods(
        "nest-server",
        PodKind::Echo,
        3000,
        usize::from(node_count) + 2,
    );
    println!("{node_count} nodes: building the LAN and starting an agent on each …");
    let cluster = Cluster::start(topology, options)?;
    let owner = wait_for_stable_vip_owner(cluster.lab(), cluster.services()[0].address)?;
    println!(
        "{node_count} nodes: ready after {:.0} s, {owner} owns the address",
        start.elapsed().as_secs_f64()
    );
    Ok(cluster)
}

/// Waits until several consecutive checks find the same single owner of the VIP. Returns that
/// node's name.
pub(crate) fn wait_for_stable_vip_owner(lab: &Lab, vip: Ipv4Addr) -> anyhow::Result<String> {
    let client = &lab.topology().clients[0].name;
    let start = Instant::now();
    let mut last_owners: Vec<String> = Vec::new();
    let mut unchanged_checks = 0;
    while start.elapsed() < CONVERGENCE_TIMEOUT {
        let owners = lab.probe_arp_responders(client, vip, Duration::from_millis(150))?;
        unchanged_checks = if owners == last_owners {
            unchanged_checks + 1
        } else {
            0
        };
        last_owners = owners;
        if let ([owner], true) = (&last_owners[..], unchanged_checks >= 5) {
            return Ok(owner.clone());
        }
    }
    bail!(
        "no single owner of {vip} after {} s: {last_owners:?}",
        CONVERGENCE_TIMEOUT.as_secs()
    )
}
