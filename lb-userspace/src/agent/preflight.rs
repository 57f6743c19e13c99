//! What can be known before anything is attached or pinned.

use std::net::{IpAddr, SocketAddr};

use anyhow::Context;
use lb_node::{
    datapath::{self, DatapathError},
    net::{Link, Network, Snapshot},
};
use lb_source::{Outcome, Rejected};
use nix::sys::statfs::{CGROUP2_SUPER_MAGIC, statfs};
use tokio::net::TcpListener;

use super::{Options, host::interfaces};
use crate::{
    membership::{self, Key},
    observe::{http, metrics},
};

/// What the checks have opened and read.
pub(super) struct Ready {
    /// Where metrics are served; none: nowhere.
    pub(super) metrics: Option<TcpListener>,
    /// Where kube-proxy's health port is served; none: nowhere.
    pub(super) healthz: Option<TcpListener>,
    /// How to join the other nodes; none: this node is alone.
    pub(super) gossip: Option<membership::Options>,
}

/// Checks what the options name on this machine, and the `first` outcome of the source.
///
/// # Errors
/// Each names the object, the cause and the remedy.
pub(super) async fn check(
    options: &Options,
    network: &Network,
    first: &Outcome,
) -> anyhow::Result<Ready> {
    let snapshot = &network.snapshot().await?;
    let uplinks = uplinks(options, snapshot, network).await?;
    if let Some(link) = uplinks.iter().find(|link| link.loopback) {
        anyhow::bail!(
            "{} is the loopback; name the interface that clients reach with --interface",
            link.name
        );
    }
    if !datapath::is_attached(&options.datapath.pin_dir) {
        if let Err(rejected) = first {
            return Err(refused(rejected));
        }
        if let Some(link) = uplinks.iter().find(|link| link.xdp) {
            let interface = link.name.clone();
            return Err(DatapathError::Occupied { interface }.into());
        }
    }
    if let Some(path) = &options.cgroup {
        let kind = statfs(path).map(|it| it.filesystem_type());
        let cause = match kind {
            Ok(CGROUP2_SUPER_MAGIC) => None,
            Ok(_) => Some("it is in no cgroup2 file system".to_owned()),
            Err(errno) => Some(errno.desc().to_owned()),
        };
        if let Some(cause) = cause {
            anyhow::bail!(
                "--cgroup {}: {cause}; give a directory of a cgroup2 file system (`findmnt -t \
                 cgroup2`)",
                path.display()
            );
        }
    }
    let gossip = gossip(options, snapshot, &uplinks, first)?;
    let metrics = match options.metrics {
        Some(address) => Some(metrics::listen(address).await?),
        None => None,
    };
    let healthz = match options.healthz {
        Some(address) => Some(http::listen("--healthz", address).await?),
        None => None,
    };
    Ok(Ready {
        metrics,
        healthz,
        gossip,
    })
}

/// Why a source is not taken while nothing is in force.
pub(super) fn refused(rejected: &Rejected) -> anyhow::Error {
    anyhow::anyhow!("{rejected}").context("refused")
}

fn gossip(
    options: &Options,
    snapshot: &Snapshot,
    uplinks: &[&Link],
    first: &Outcome,
) -> anyhow::Result<Option<membership::Options>> {
    let Some(gossip) = &options.gossip else {
        return Ok(None);
    };
    let key = Key::load(&gossip.key)?;
    // The InternalIP of this node, IPv4 before IPv6.
    let own = || {
        let nodes = &first.as_ref().ok()?.desired.nodes;
        nodes.get(&options.node)?.addresses.first().copied()
    };
    let ip = gossip
        .address
        .or_else(own)
        .or_else(|| first_address(snapshot, uplinks))
        .context("cannot tell which address to gossip from; give --gossip-address")?;
    let gossip = membership::Options {
        node: options.node.clone(),
        address: SocketAddr::new(ip, gossip.port),
        key,
        hold_down: options.hold_down.unwrap_or_default(),
        state_dir: options.state_dir.clone(),
    };
    gossip.check()?;
    Ok(Some(gossip))
}

/// Returns the default route's interfaces, unless discovery is off, and then the named ones by name.
/// Pod overlays are left out if there are others.
async fn uplinks<'a>(
    options: &'a Options,
    snapshot: &'a Snapshot,
    network: &Network,
) -> anyhow::Result<Vec<&'a Link>> {
    let mut links = Vec::new();
    if interfaces::is_auto(&options.interfaces) {
        let defaults = network.default_interfaces().await?;
        links.extend(
            defaults
                .iter()
                .filter_map(|index| snapshot.links.get(index)),
        );
        links.retain(|link: &&Link| !link.is_host_only());
    }
    let mut named: Vec<_> = interfaces::present(&options.interfaces, snapshot).collect();
    named.retain(|link| options.interfaces.len() == 1 || !snapshot.is_pod_overlay(link));
    named.sort_by_key(|link| &link.name);
    links.extend(named);
    Ok(links)
}

/// Returns an address of the first uplink that has one. Without an uplink, the host must have a single
/// card with an address, since a guess among several would stay wrong until the next restart.
fn first_address(snapshot: &Snapshot, uplinks: &[&Link]) -> Option<IpAddr> {
    let address_of = |link: &Link| {
        let v4 = snapshot.first_global(link.index, false);
        v4.or_else(|| snapshot.first_global(link.index, true))
    };
    if !uplinks.is_empty() {
        return uplinks.iter().copied().find_map(address_of);
    }
    let links = snapshot.links.values();
    let cards = links.filter(|link| !link.is_tunnel() && snapshot.leads_off_host(link, false));
    let mut addresses = cards.filter_map(address_of);
    addresses.next().filter(|_| addresses.next().is_none())
}
