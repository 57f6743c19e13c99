//! Startup checks that run before any program is attached or any map is pinned.

use anyhow::Context;
use lb_datapath::{AttachMode, DatapathError};
use lb_linux::net::{Link, NetlinkClient, NetworkSnapshot};
use lb_observe::{http, metrics};
use lb_source::{LoadResult, RejectedSource};
use nix::sys::statfs::{CGROUP2_SUPER_MAGIC, statfs};
use tokio::net::TcpListener;

use crate::{
    host::{attach_mode::HookPolicy, attach_turns::XdpAttachTimeSlot, discovery},
    options::Options,
};

/// The listeners and gossip settings that the preflight checks have prepared for the agent.
pub(crate) struct StartupResources {
    /// The listener for the metrics endpoint. `None` if metrics are disabled.
    pub(crate) metrics_listener: Option<TcpListener>,
    /// The listener for the `--healthz` address. `None` if that option is not set.
    pub(crate) healthz_listener: Option<TcpListener>,
    /// The validated settings for joining gossip. `None` on a standalone node.
    pub(crate) gossip_options: Option<lb_gossip::Options>,
    /// The name of an uplink whose link is reset when native XDP is first attached, and the time slot
    /// in which this node may attach it.
    pub(crate) uplink_and_xdp_attach_time_slot: Option<(String, XdpAttachTimeSlot)>,
    /// Whether the agent will try native XDP on an uplink.
    pub(crate) tries_native_xdp: bool,
}

/// Validates the options against this host and checks the result of the first configuration load.
/// Also opens the HTTP listeners and loads the gossip key.
///
/// # Errors
///
/// Returns the first failed check. The message names the object, the cause and the remedy.
pub(crate) async fn run_preflight_checks(
    options: &Options,
    network: &NetlinkClient,
    first_outcome: &LoadResult,
) -> anyhow::Result<StartupResources> {
    let snapshot = &mut network.snapshot().await?;
    lb_datapath::identify_cards(snapshot);
    let default_route_interfaces = network
        .find_default_routes(snapshot)
        .await?
        .list_interfaces();
    let uplinks = discovery::list_uplinks(&options.interfaces, snapshot, &default_route_interfaces);
    let policy = HookPolicy {
        requested: options.attach_mode,
        has_calico: snapshot.has_calico(),
    };
    if let Some(link) = uplinks.iter().find(|link| link.loopback) {
        anyhow::bail!(
            "{} is the loopback; name the interface that clients reach with --interface",
            link.name
        );
    }
    if options.datapath.pins_mismatch_api_server_mode()? {
        anyhow::bail!(
            "{} holds the programs of an agent {} --api-server; give this agent its own --pin-dir, \
             or remove them with `naru detach`",
            options.datapath.pin_dir.display(),
            if options.datapath.serves_api_server {
                "without"
            } else {
                "with"
            },
        );
    }
    if !lb_datapath::has_pinned_links(&options.datapath.pin_dir) {
        if let Err(rejected) = first_outcome {
            return Err(invalid_configuration_error(rejected));
        }
        let needs_xdp = |link: &Link| {
            options.attach_mode == AttachMode::Native && policy.tries_native_xdp(link)
        };
        if let Some(link) = uplinks
            .iter()
            .find(|link| needs_xdp(link) && link.has_xdp_program)
        {
            let interface = link.name.clone();
            return Err(DatapathError::XdpAlreadyAttached { interface }.into());
        }
    }
    if let Some(path) = &options.socket_lb_cgroup {
        lb_datapath::check_socket_lb_prerequisites()?;
        let filesystem_type = statfs(path).map(|stats| stats.filesystem_type());
        let cause = match filesystem_type {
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
    let gossip = build_gossip_options(options, snapshot, &uplinks, first_outcome)?;
    let metrics = match options.metrics_address {
        Some(address) => Some(metrics::bind_listener(address).await?),
        None => None,
    };
    let healthz = match options.healthz_address {
        Some(address) => Some(http::bind_listener("--healthz", address).await?),
        None => None,
    };
    let desired = first_outcome.as_ref().ok().map(|loaded| &loaded.desired);
    let mut native_uplinks = uplinks.iter().filter(|link| policy.tries_native_xdp(link));
    let tries_native_xdp = native_uplinks.clone().next().is_some();
    let uplink_and_xdp_attach_time_slot = native_uplinks.find_map(|link| {
        let turn = XdpAttachTimeSlot::find_for_first_attachment(options, desired, link)?;
        Some((link.name.clone(), turn))
    });
    Ok(StartupResources {
        tries_native_xdp,
        uplink_and_xdp_attach_time_slot,
        metrics_listener: metrics,
        healthz_listener: healthz,
        gossip_options: gossip,
    })
}

/// Builds the error with which the agent exits if its configuration is invalid and the BPF maps
/// hold none from an earlier run.
pub(crate) fn invalid_configuration_error(rejected: &RejectedSource) -> anyhow::Error {
    anyhow::anyhow!("{rejected}").context("refused")
}

fn build_gossip_options(
    options: &Options,
    snapshot: &NetworkSnapshot,
    uplinks: &[&Link],
    first_outcome: &LoadResult,
) -> anyhow::Result<Option<lb_gossip::Options>> {
    let Some(gossip) = &options.gossip else {
        return Ok(None);
    };
    let keys = gossip.load_keys()?;
    let loaded = first_outcome.as_ref().ok();
    let this_node = loaded.and_then(|loaded| loaded.desired.nodes.get(&options.node_name));
    let internal_ip = this_node.and_then(|node| node.addresses.first().copied());
    let gossip = lb_gossip::Options {
        node_name: options.node_name.clone(),
        version: crate::build_info::version_with_commit().to_owned(),
        gossip_address: gossip
            .select_address(
                internal_ip,
                snapshot,
                uplinks,
                !options.interfaces.is_empty(),
            )
            .context("cannot tell which address to gossip from; give --gossip-address")?,
        keys,
        heartbeat_interval: gossip.heartbeat_interval,
        max_members: lb_gossip::MAX_MEMBERS,
        rejoin_hold_down: options.preemption_hold_down.unwrap_or_default(),
        state_dir: options.state_dir.clone(),
    };
    gossip.check_gossip_address_is_bindable()?;
    Ok(Some(gossip))
}
