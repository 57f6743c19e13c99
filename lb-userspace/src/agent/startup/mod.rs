//! The steps from the options to an agent whose programs forward.

mod cgroup_limits;
mod flow_table;
pub(super) mod preflight;

use std::time::SystemTime;

use anyhow::Context;
use lb_datapath::{Datapath, MapGroup};
use lb_findings::Finding;
use lb_linux::net::{NetError, NetlinkClient};
use lb_source::{LoadResult, LoadedSource};

use self::preflight::StartupResources;
use crate::{
    options::Options, runtime::stop_signals::StopSignals, state::state_writer::StateStore,
};

/// Checks the host until netlink answers in time. Returns `None` if a signal stops the agent meanwhile.
pub(super) async fn check_host(
    options: &Options,
    network: &NetlinkClient,
    first_outcome: &LoadResult,
    stop_signals: &mut StopSignals,
) -> anyhow::Result<Option<StartupResources>> {
    loop {
        match preflight::run_preflight_checks(options, network, first_outcome).await {
            Err(error) if is_netlink_timeout(&error) => tracing::warn!("{error:#}; trying again"),
            outcome => return outcome.map(Some),
        }
        if stop_signals.has_arrived() {
            return Ok(None);
        }
    }
}

/// Loads the programs, with maps that fit the configuration. Also returns a finding if memory is too short for them.
pub(super) fn open_datapath(
    object: &'static [u8],
    options: &Options,
    loaded: Option<&LoadedSource>,
    prepared: &StartupResources,
    store: &StateStore,
) -> anyhow::Result<(Datapath, Option<Finding>)> {
    let mut datapath_options = options.datapath.clone();
    let outgrown = loaded
        .into_iter()
        .flat_map(|loaded| MapGroup::estimate_groups_too_small_for(&loaded.desired));
    if let Some(loaded) = loaded {
        datapath_options.small_map_groups = MapGroup::estimate_small_groups_for(&loaded.desired);
    }
    if prepared.tries_native_xdp {
        datapath_options.preloaded_programs = lb_datapath::PreloadedPrograms::WithXdp;
    }
    let memory_finding = flow_table::choose_sizes(
        &mut datapath_options,
        options,
        outgrown,
        store.state().flow_table_size,
    );
    // The kernel may kill the agent before it reports its findings.
    if let Some(finding) = &memory_finding {
        tracing::warn!("{finding}");
    }
    Ok((Datapath::open(object, datapath_options)?, memory_finding))
}

/// Waits until this node may reset its uplink by attaching native XDP. A node without an uplink can serve nothing,
/// so it waits before it joins the others. Any other interface that must wait is attached by a later reconcile.
pub(super) async fn wait_for_turn_to_attach(prepared: &StartupResources) {
    if let Some((uplink, turn)) = &prepared.uplink_and_xdp_attach_time_slot {
        let delay = turn.compute_startup_delay(SystemTime::now());
        if !delay.is_zero() {
            tracing::info!("{}: {delay:.0?} from now", turn.describe_wait(uplink));
            tokio::time::sleep(delay).await;
        }
    }
}

/// Starts the tasks that serve the programs: they log, approve offloads and resolve neighbours.
pub(super) fn spawn_datapath_tasks(datapath: &mut Datapath) -> anyhow::Result<()> {
    forward_bpf_log_records(datapath)?;
    if let Some(offload_requests) = datapath.flows().create_stack_bypass_approver()? {
        tokio::spawn(offload_requests.serve());
    }
    tokio::spawn(datapath.create_neighbour_updater()?.serve());
    Ok(())
}

/// Whether a startup step failed only because the kernel was too slow to answer.
pub(super) fn is_netlink_timeout(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(NetError::Timeout { .. }))
}

/// Forwards the BPF program's log records to the agent's log, if packet logging is enabled.
fn forward_bpf_log_records(datapath: &mut Datapath) -> anyhow::Result<()> {
    let Some(logger) = datapath.links.packet_log()? else {
        return Ok(());
    };
    #[allow(deprecated, reason = "its successor is an unsafe function")]
    let mut logger = tokio::io::unix::AsyncFd::new(logger).context("packet log")?;
    tokio::spawn(async move {
        while let Ok(mut ready) = logger.readable_mut().await {
            ready.get_inner_mut().flush();
            ready.clear_ready();
        }
    });
    Ok(())
}
