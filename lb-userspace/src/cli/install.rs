//! `naru install` and `naru uninstall`: define the flags, and print the result.

use std::{
    io::{self, IsTerminal},
    path::PathBuf,
    process::ExitCode,
    time::Duration,
};

use lb_install::{Consent, remote};
use lb_source::metallb;

use super::remote::ClusterArgs;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
The command checks the cluster, makes a container image of this program, and loads it into each
node's containerd through a short-lived pod. Run it again to upgrade, or after a node has joined.
It keeps the earlier settings, and your edits of the DaemonSet and the Deployment.
It uses the cluster of kubectl, unless you give --kubeconfig or --context.

Examples:
  naru install --addresses 192.168.56.11-192.168.56.13
  naru install --image registry.lan/naru
  naru install --dry-run")]
pub(super) struct InstallArgs {
    /// Unused addresses in the nodes' network for Services of type LoadBalancer: ranges or networks, in a
    /// list with commas. They replace the earlier ones. Without them, create an IPAddressPool afterwards
    #[arg(long, value_name = "RANGE", value_delimiter = ',', value_parser = metallb::validate_range)]
    addresses: Vec<String>,
    /// Go ahead although --addresses leaves out addresses that Services or Gateways have
    #[arg(long, requires = "addresses")]
    force: bool,
    /// Let the nodes pull this image from a registry. The default tag is this program's version. An empty
    /// value returns to loading
    #[arg(long, value_name = "NAME[:TAG]", conflicts_with = "program")]
    image: Option<String>,
    /// A statically linked build of Naru for the nodes of its architecture; may be repeated [default: this
    /// program]
    #[arg(long, value_name = "FILE")]
    program: Vec<PathBuf>,
    /// Make the checks that need no pod, and print the objects, without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Only print the architectures of the nodes for which there is no program, for `cargo xtask install`
    #[arg(long, hide = true)]
    list_missing_architectures: bool,
    #[command(flatten)]
    helpers: HelperArgs,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
The command names the Services and Gateways that lose their load balancing, and on a terminal asks first.
The agents remove their programs from the nodes, which ends the connections to load balancer addresses.
Namespaces, CustomResourceDefinitions, pools and Services stay.

Examples:
  naru uninstall --dry-run
  naru uninstall")]
pub(super) struct UninstallArgs {
    /// Only tell what would be deleted, and which Services would lose their load balancing
    #[arg(long)]
    dry_run: bool,
    /// Do not ask on a terminal
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    helpers: HelperArgs,
}

#[derive(Debug, clap::Args)]
struct HelperArgs {
    /// The image of the short-lived pods. It needs chroot, ip, sleep and test [default: busybox:1.37.0]
    #[arg(long, value_name = "NAME:TAG")]
    helper_image: Option<String>,
    /// Give up after this long without progress
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = parse_timeout)]
    timeout: Duration,
}

fn parse_timeout(text: &str) -> Result<Duration, &'static str> {
    let timeout = lb_source::duration::parse_duration_or_seconds(text);
    let allowed = Duration::from_secs(1)..=Duration::from_hours(24);
    (timeout.filter(|timeout| allowed.contains(timeout)))
        .ok_or("write a duration from 1s to 24h, such as 10m")
}

pub(super) fn install(args: InstallArgs, cluster: &ClusterArgs) -> anyhow::Result<ExitCode> {
    let options = lb_install::Options {
        addresses: args.addresses,
        is_forced: args.force,
        image: args.image,
        programs: args.program,
        helper_image: args.helpers.helper_image,
        timeout: args.helpers.timeout,
        invocation: cluster.format_invocation(),
    };
    remote::block_on(async {
        let cluster = cluster.connect().await?;
        let text = if args.list_missing_architectures {
            lb_install::list_missing_architectures(&cluster, &options).await?
        } else if args.dry_run {
            lb_install::render_objects(&cluster, &options).await?
        } else {
            lb_install::install(&cluster, &options).await?
        };
        print!("{}", super::output::escape_controls_except_newlines(&text));
        Ok(ExitCode::SUCCESS)
    })
}

pub(super) fn uninstall(args: UninstallArgs, cluster: &ClusterArgs) -> anyhow::Result<ExitCode> {
    let HelperArgs {
        helper_image,
        timeout,
    } = args.helpers;
    let consent = if args.dry_run {
        Consent::DryRun
    } else if args.yes || !io::stdin().is_terminal() {
        Consent::Given
    } else {
        Consent::Ask
    };
    remote::block_on(async {
        lb_install::uninstall(&cluster.connect().await?, helper_image, timeout, consent).await?;
        Ok(ExitCode::SUCCESS)
    })
}
