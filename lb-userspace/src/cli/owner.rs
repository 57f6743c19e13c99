//! `naru owner`: who announces an address, asked of the agent or worked out here.

use std::{collections::BTreeMap, net::IpAddr, path::PathBuf, process::ExitCode};

use lb_model::Desired;
use lb_source::Source;

use super::{Output, ask, show};
use crate::{
    control::{Owner, Reply, Request},
    election::{self, Field, Standing, Subject},
    ipam::{self, Authority, Ledger},
};

const EXAMPLES: &str = "\
The order is MetalLB's. Nodes that the L2Advertisements prefer come first. Among equals, the lowest
sha256(NODE#ADDRESS) wins.

Examples:
  naru owner 192.168.56.11                          the current owner: asks the agent
  naru owner 192.168.56.11 --nodes nuc01,nuc02      the owner if only these nodes were up
  naru owner 192.168.56.11 --nodes nuc01,nuc02,nuc03 --manifests /etc/naru/manifests
                                                    according to these manifests, without an agent
  naru owner 192.168.56.11 --nodes nuc01,nuc02,nuc03 --offline
                                                    by the names of the nodes alone";

/// Arguments of `naru owner`.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct Args {
    /// The address
    ip: IpAddr,
    /// Elect among these nodes, instead of those that are up
    #[arg(long, value_name = "NODE", value_delimiter = ',')]
    nodes: Option<Vec<String>>,
    /// Read a directory of Kubernetes YAML instead of asking the agent. Without --nodes, all its
    /// Node objects take part
    #[arg(long, value_name = "DIR")]
    manifests: Option<PathBuf>,
    /// Use only the names of the nodes, and ask no agent
    #[arg(long, requires = "nodes", conflicts_with = "manifests")]
    offline: bool,
    /// With --manifests: assume that the agents run with this flag
    #[arg(long, requires = "manifests")]
    ignore_exclude_lb: bool,
    #[command(flatten)]
    output: Output,
}

/// Asks the agent, or works it out.
///
/// # Errors
/// Where no agent answers, or the manifests are refused.
pub(super) fn run(args: Args, state_dir: &std::path::Path) -> anyhow::Result<ExitCode> {
    let Args {
        ip,
        nodes,
        manifests,
        offline,
        ignore_exclude_lb,
        output,
    } = args;
    let desired = match manifests {
        Some(dir) => {
            let wanted = Source::Manifests(dir).load()?.desired;
            ipam::assign(&wanted, &Ledger::default(), Authority::This).desired
        }
        None if offline => Desired::default(),
        None => return ask(state_dir, &Request::Owner { ip, nodes }, output.output),
    };
    let nodes = nodes.unwrap_or_else(|| desired.nodes.keys().cloned().collect());
    anyhow::ensure!(
        !nodes.is_empty(),
        "the manifests have no Node objects: name the nodes with --nodes"
    );
    let owner = of(ip, &nodes, &desired, ignore_exclude_lb);
    show::reply(&Reply::Owner(owner), output.output)?;
    Ok(ExitCode::SUCCESS)
}

/// The election among these nodes, if all were there and well.
fn of(ip: IpAddr, nodes: &[String], desired: &Desired, ignore_excluded: bool) -> Owner {
    let members: BTreeMap<String, Standing> = nodes
        .iter()
        .map(|it| (it.clone(), Standing::default()))
        .collect();
    let field = Field {
        members: &members,
        nodes: &desired.nodes,
        sticky: false,
        ignore_excluded,
    };
    let subject = election::subjects(desired).remove(&ip);
    let elected = match &subject {
        Some(subject) => election::elect(subject, &field),
        None => election::elect(&Subject::bare(ip), &field),
    };
    Owner::new(ip, subject.as_ref(), &elected)
}
