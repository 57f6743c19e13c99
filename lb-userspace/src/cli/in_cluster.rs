//! The flags of `naru agent` that refer to the Kubernetes objects in `deploy/`, and the setup and
//! cleanup steps that they enable.

use std::{
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    path::Path,
};

use lb_api::ReplaceKubeProxyMode;
use lb_linux::timer::Timer;
use lb_source::ConfigSource;

use super::heading;
use crate::{
    agent,
    cluster_setup::{ObjectName, gossip_key, removal::UninstallWatcher},
    kube_proxy::{self, HEALTHZ_PORT},
    options::Options,
    runtime::stop_signals::StopSignals,
};

#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub(super) struct Args {
    /// Also serve node ports and, with --cgroup, cluster IPs: true, false, or auto. With auto, Naru
    /// serves them only while neither kube-proxy nor another replacement runs on this node
    #[arg(
        long,
        value_name = "WHEN",
        default_value = "true",
        hide_possible_values = true,
        // A patch can then override the value in deploy/ by appending the flag.
        overrides_with = "replace_kube_proxy",
        requires = "kubernetes"
    )]
    #[arg(help_heading = heading::KUBERNETES, hide_short_help = true)]
    replace_kube_proxy: ReplaceKubeProxyMode,
    /// If the file of --gossip-key does not exist, read the key from the field `key` of this Secret.
    /// The agent generates the key if the Secret has none
    #[arg(long, value_name = "NAMESPACE/NAME", requires_all = ["kubernetes", "gossip_key"])]
    #[arg(help_heading = heading::KUBERNETES, hide_short_help = true)]
    gossip_secret: Option<ObjectName>,
    /// The DaemonSet that runs this agent. The status reports its nodes that have no agent. If it has been
    /// deleted when the agent stops, the agent removes Naru from the kernel, like `naru detach`
    #[arg(long, value_name = "NAMESPACE/NAME", requires = "kubernetes")]
    #[arg(help_heading = heading::KUBERNETES, hide_short_help = true)]
    daemonset: Option<ObjectName>,
}

/// Runs the agent, with the extra steps that it needs in a Kubernetes cluster.
///
/// Before the agent starts, fetches the gossip key and starts kube-proxy detection. After it stops,
/// detaches the BPF programs if its DaemonSet was deleted.
pub(super) async fn run_agent(
    args: Args,
    mut options: Options,
    bpf_object: &'static [u8],
    timer: Timer,
) -> anyhow::Result<()> {
    let ConfigSource::Cluster(cluster) = &mut options.config_source else {
        return agent::run(options, bpf_object, StopSignals::register()?, timer).await;
    };
    options.daemon_set = args.daemonset.clone().map(Into::into);
    let removal = match args.daemonset {
        Some(name) => Some(UninstallWatcher::start(cluster, name).await?),
        None => None,
    };
    if let (Some(secret), Some(gossip)) = (&args.gossip_secret, &mut options.gossip)
        && !gossip.key_file.exists()
    {
        let copy = gossip_key::fetch_or_generate_gossip_key(cluster, secret, &options.run_dir);
        gossip.initial_key_file = Some(copy.await?);
    }
    let (pin_dir, run_dir) = (options.datapath.pin_dir.clone(), options.run_dir.clone());
    let healthz = match args.replace_kube_proxy {
        ReplaceKubeProxyMode::Auto => {
            split_off_kube_proxy_healthz_addresses(&mut options.healthz_address)
        }
        ReplaceKubeProxyMode::True | ReplaceKubeProxyMode::False => Vec::new(),
    };
    let bound = options
        .healthz_address
        .iter()
        .chain(&options.metrics_address);
    let root_cgroup = || lb_datapath::find_cgroup2(Path::new("/sys/fs/cgroup"));
    let node = kube_proxy::ProxyDetectionContext {
        name: options.node_name.clone(),
        state_dir: options.state_dir.clone(),
        cgroup: options.socket_lb_cgroup.clone().unwrap_or_else(root_cgroup),
        pin_dir: pin_dir.clone(),
        agent_listen_ports: bound.map(SocketAddr::port).collect(),
        naru_bpf_programs_attached: lb_datapath::has_pinned_links(&pin_dir),
    };
    let mode = args.replace_kube_proxy;
    options.kube_proxy_detector =
        Some(kube_proxy::start_service_proxy_selection(mode, node, healthz, cluster).await);
    agent::run(options, bpf_object, StopSignals::register()?, timer).await?;
    match removal {
        Some(removal) => removal.clean_up_if_uninstalled(&pin_dir, &run_dir).await,
        None => Ok(()),
    }
}

/// Returns the addresses on which to serve kube-proxy's health port (10256) while Naru replaces
/// kube-proxy. `flag` is the value of `--healthz`.
///
/// If `flag` is unset, returns the wildcard addresses. If it has port 10256, moves its address into the
/// result. If it has another port, returns nothing and leaves the address in `flag`, to be served
/// whether or not Naru replaces kube-proxy.
fn split_off_kube_proxy_healthz_addresses(flag: &mut Option<SocketAddr>) -> Vec<SocketAddr> {
    let any_v4 = SocketAddr::from((Ipv4Addr::UNSPECIFIED, HEALTHZ_PORT));
    let any_v6 = SocketAddr::from((Ipv6Addr::UNSPECIFIED, HEALTHZ_PORT));
    match flag.take_if(|address| address.port() == HEALTHZ_PORT) {
        Some(address) if address != any_v6 => vec![address],
        None if flag.is_some() => Vec::new(),
        _ => vec![any_v4, any_v6],
    }
}
