//! Implements `naru api-server-manifest`. Also finds the node name for the agent that this manifest
//! starts.

use std::{
    collections::BTreeSet,
    net::{AddrParseError, IpAddr, SocketAddr},
    process::ExitCode,
};

use anyhow::{Context, ensure};
use lb_source::ConfigSource;
use nix::ifaddrs::getifaddrs;

use crate::{
    build_info,
    cluster_setup::api_server::{ApiServerManifest, Distribution},
};

const DEFAULT_PORT: u16 = 6443;

const EXAMPLES: &str = "\
The output is the same for all control-plane nodes. The command needs no cluster.

Examples:
  naru api-server-manifest kubeadm --vip 192.168.56.10 \\
      --server 192.168.56.101,192.168.56.102,192.168.56.103 \\
      > /etc/kubernetes/manifests/naru-api-server.yaml
  naru api-server-manifest k3s --vip 192.168.56.10 \\
      --server 192.168.56.101,192.168.56.102,192.168.56.103 \\
      > /var/lib/rancher/k3s/server/manifests/naru-api-server.yaml";

/// The arguments of `naru api-server-manifest`.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct Args {
    /// The program that sets up the cluster
    distribution: Distribution,
    /// The address for clients: an unused one in the subnet of the nodes. The default port is 6443
    #[arg(long, value_name = "IP[:PORT]", value_parser = parse_address)]
    vip: SocketAddr,
    /// The API server of a control-plane node, also of one that joins later; repeatable, or a list
    /// with commas. The default port is 6443
    #[arg(long, value_name = "IP[:PORT]", required = true, value_delimiter = ',',
          value_parser = parse_address)]
    server: Vec<SocketAddr>,
    /// Naru's container image
    #[arg(long, value_name = "NAME:TAG", default_value = build_info::image())]
    image: String,
    /// The nodes' directory with the cluster's certificates and keys [default: /etc/kubernetes/pki,
    /// or /var/lib/rancher/k3s/server/tls]
    #[arg(long, value_name = "DIR")]
    cert_dir: Option<String>,
    /// Further options of `naru agent`, such as --metrics=127.0.0.1:7950
    #[arg(last = true, value_name = "AGENT_OPTION")]
    agent_args: Vec<String>,
}

pub(super) fn print_manifest(args: Args) -> anyhow::Result<ExitCode> {
    validate_addresses(args.vip, &args.server)?;
    let cert_dir = args
        .cert_dir
        .unwrap_or_else(|| args.distribution.default_cert_dir().to_owned());
    ensure!(
        cert_dir.starts_with('/'),
        "--cert-dir {cert_dir} is not an absolute path; write one such as /etc/kubernetes/pki"
    );
    let manifest = ApiServerManifest {
        distribution: args.distribution,
        vip: args.vip,
        servers: args.server,
        image: args.image,
        cert_dir,
        agent_args: args.agent_args,
    };
    print!("{}", manifest.render());
    Ok(ExitCode::SUCCESS)
}

fn validate_addresses(vip: SocketAddr, servers: &[SocketAddr]) -> anyhow::Result<()> {
    let mut seen = BTreeSet::new();
    for ip in servers.iter().map(SocketAddr::ip) {
        ensure!(
            ip != vip.ip(),
            "--vip {ip} is also a --server; give --vip an address that no machine has"
        );
        ensure!(
            ip.is_ipv4() == vip.is_ipv4(),
            "--server {ip} and --vip {} differ in their IP version; give the node's address of the \
             same version",
            vip.ip()
        );
        ensure!(
            seen.insert(ip),
            "--server {ip} is named twice; name each control-plane node once"
        );
    }
    Ok(())
}

fn parse_address(text: &str) -> Result<SocketAddr, &'static str> {
    let with_default_port = |_| Ok(SocketAddr::new(text.parse()?, DEFAULT_PORT));
    let address: Result<SocketAddr, AddrParseError> = text.parse().or_else(with_default_port);
    let is_usable = |address: &SocketAddr| {
        let ip = address.ip();
        address.port() != 0 && !(ip.is_unspecified() || ip.is_loopback() || ip.is_multicast())
    };
    let address = address.ok().filter(is_usable);
    address.ok_or("write an address of the LAN, such as 192.168.56.10 or [fd00::10]:6443")
}

/// Returns this host's node name: the name of the node in `source` whose address is on this host.
/// Looking the name up by address lets all nodes share one manifest that contains no host names.
pub(super) fn find_own_node_name(source: &ConfigSource) -> anyhow::Result<String> {
    let nodes = source.load().context("refused")?.desired.nodes;
    let interfaces = getifaddrs().context("listing this host's addresses")?;
    let host_addresses: BTreeSet<IpAddr> = interfaces
        .filter_map(|interface| {
            let address = interface.address?;
            let v4 = address.as_sockaddr_in().map(|v4| v4.ip().into());
            v4.or_else(|| Some(address.as_sockaddr_in6()?.ip().into()))
        })
        .collect();
    let mut nodes = nodes.into_iter();
    let own = nodes.find(|(_, node)| !node.addresses.is_disjoint(&host_addresses));
    own.map(|(name, _)| name).context(
        "no entry of `nodes` in the configuration has an address of this host; print the manifest \
         again with this node as a --server",
    )
}
