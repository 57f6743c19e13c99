//! `naru owner`: shows which node announces a VIP, by querying the agent or by running the election
//! offline.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    path::PathBuf,
    process::ExitCode,
};

use lb_api::{ElectionReport, Reply, Request};
use lb_group::election::{self, ElectionContext, MemberElectionState, VipGroup};
use lb_ipam::{AllocationLedger, AllocatorIdentity};
use lb_model::DesiredState;
use lb_observe::dashboard::service_vips;
use lb_source::ConfigSource;

use super::{OutputArgs, service_names, show};

const EXAMPLES: &str = "\
Naru prefers the nodes that are in the address's subnet, are not cordoned, and with the policy Local
have a ready pod. Among those the order is MetalLB's: nodes that the L2Advertisements prefer come
first, and then the lowest sha256(NODE#ADDRESS) wins.

Examples:
  # Ask the agent for the current owner.
  naru owner 192.168.56.11
  naru owner default/web
  # Show the owner if only these nodes were up.
  naru owner 192.168.56.11 --nodes nuc01,nuc02
  # Elect without an agent: by manifests, or by the nodes' names alone.
  naru owner 192.168.56.11 --manifests /etc/naru/manifests
  naru owner 192.168.56.11 --nodes nuc01,nuc02,nuc03 --offline";

/// Arguments of `naru owner`.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct Args {
    /// A virtual IP, or a service such as default/web. A service gets one result for each of its addresses
    #[arg(value_name = "IP|SERVICE")]
    target: String,
    /// Run the election among these nodes, instead of the live nodes
    #[arg(long, value_name = "NODE", value_delimiter = ',')]
    nodes: Option<Vec<String>>,
    /// Read a directory of Kubernetes YAML instead of asking the agent. Without --nodes, all its
    /// Node objects take part
    #[arg(long, value_name = "DIR")]
    pub(super) manifests: Option<PathBuf>,
    /// Rank the nodes by their names alone, without querying an agent
    #[arg(long, requires = "nodes", conflicts_with = "manifests")]
    pub(super) offline: bool,
    /// With --manifests: assume that the agents run with --ignore-exclude-lb
    #[arg(long, requires = "manifests")]
    ignore_exclude_lb: bool,
    #[command(flatten)]
    output: OutputArgs,
}

/// Prints the election result for a VIP, either from the agent or computed offline.
///
/// # Errors
/// Fails if no agent replies, or if the manifests are invalid.
pub(super) fn run(args: Args, run_dir: &std::path::Path) -> anyhow::Result<ExitCode> {
    let Args {
        target,
        nodes,
        manifests,
        offline,
        ignore_exclude_lb,
        output,
    } = args;
    let desired = match manifests {
        Some(dir) => {
            let unassigned = ConfigSource::Manifests(dir).load()?.desired;
            lb_ipam::assign_pool_addresses(
                &unassigned,
                &AllocationLedger::default(),
                AllocatorIdentity::Standalone,
            )
            .desired_state_with_addresses
        }
        None if offline => DesiredState::default(),
        None => {
            let addresses = resolve_target(&target, || {
                Ok(service_names::fetch_named_services(run_dir, &target)?
                    .iter()
                    .flat_map(service_vips)
                    .collect())
            })?;
            for ip in addresses {
                let nodes = nodes.clone();
                let reply = lb_api::client::send_request(run_dir, &Request::Owner { ip, nodes })?;
                show::print_reply(&reply, output.output)?;
            }
            return Ok(ExitCode::SUCCESS);
        }
    };
    let nodes = nodes.unwrap_or_else(|| desired.nodes.keys().cloned().collect());
    anyhow::ensure!(
        !nodes.is_empty(),
        "the manifests have no Node objects: name the nodes with --nodes"
    );
    let named = desired
        .services
        .iter()
        .filter(|(name, _)| lb_api::matches_service_port(&target, &name.0));
    let frontends = named.flat_map(|(_, service)| &service.frontends);
    for ip in resolve_target(&target, || {
        Ok(frontends.map(|frontend| frontend.addr.ip()).collect())
    })? {
        let report = simulate_election(ip, &nodes, &desired, ignore_exclude_lb);
        show::print_reply(&Reply::Owner(report), output.output)?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns `target` if it is an address, and otherwise the addresses of the service with that name.
fn resolve_target(
    target: &str,
    list_addresses: impl FnOnce() -> anyhow::Result<BTreeSet<IpAddr>>,
) -> anyhow::Result<BTreeSet<IpAddr>> {
    let addresses = target
        .parse()
        .map_or_else(|_| list_addresses(), |ip| Ok([ip].into()))?;
    anyhow::ensure!(
        !addresses.is_empty(),
        "{target} is neither an IP address nor a service with a virtual IP"
    );
    Ok(addresses)
}

/// Runs the election for `ip` among `nodes`, assuming that all of them are live and healthy.
fn simulate_election(
    ip: IpAddr,
    nodes: &[String],
    desired: &DesiredState,
    ignore_exclude_label: bool,
) -> ElectionReport {
    let members: BTreeMap<String, MemberElectionState> = nodes
        .iter()
        .map(|name| (name.clone(), MemberElectionState::default()))
        .collect();
    let context = ElectionContext {
        members: &members,
        nodes: &desired.nodes,
        no_preempt: false,
        ignore_exclude_from_lb_label: ignore_exclude_label,
    };
    let group = election::vip_groups(desired).remove(&ip);
    let mut outcome = match &group {
        Some(group) => election::elect_vip_owner(group, &context),
        None => election::elect_vip_owner(&VipGroup::from_address(ip), &context),
    };
    outcome.exempt_unelected_address(ip, desired);
    ElectionReport::new(ip, group.as_ref(), &outcome)
}
