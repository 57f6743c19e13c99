//! The node agent. It reconciles the BPF maps with the source (files, flags or the Kubernetes API),
//! announces virtual IPs (VIPs) and serves CLI requests.
//!
//! A single task owns all state and handles one event at a time, in the loop of [`run`]. In the
//! background, the gossip thread renews the deadline until which the BPF program answers ARP and
//! NDP, and a sweeper removes expired entries from the flow table.

mod address;
mod affinity;
mod apply;
mod drain;
mod floating;
mod health;
mod host;
mod monitor;
mod options;
mod peer;
mod persist;
mod preflight;
mod reconcile;
mod replication;
mod report;
mod selftest;
mod slow_start;
mod source;
mod state;
mod state_writer;
mod stop_signals;
mod vip;

use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

use anyhow::Context;
use lb_node::{
    announce::Announcer,
    datapath::{self, Datapath, DrainedSlots, FlowGarbageCollector, FlowGcResult, MapGroup},
    net::{NetError, NetlinkClient},
};
use lb_source::{ConfigSource, LoadResult, SourceUpdate, manifest};
use sd_notify::NotifyState;
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::{Notify, mpsc},
    time::{Instant, MissedTickBehavior, interval, sleep, sleep_until},
};

use self::{
    floating::{AddressInstaller, FloatingAddresses},
    health::BackendHealth,
    persist::PersistedState,
    state::AgentState,
    stop_signals::StopSignals,
};
pub use self::{
    host::{attach_turns::StaggerAttach, interfaces::InterfaceSelector},
    options::Options,
    peer::gossip_options::GossipOptions,
    persist::DEFAULT_STATE_DIR,
    replication::protocol as replication_protocol,
};
use crate::{
    control::server::{MAX_CLIENTS, RunDirLock},
    health::HealthChecker,
    membership::Membership,
    observe::{
        metrics::{self, AgentMetrics},
        status_page::StatusPage,
    },
};

/// Interval between sweeps that remove expired entries from the flow table.
const SWEEP_INTERVAL: Duration = Duration::from_secs(30);
/// Interval of the agent's periodic work: renewing leases, running checks that are due, and
/// retrying a failed reconcile.
const TICK_INTERVAL: Duration = Duration::from_secs(1);
/// Period over which netlink change events are batched into one reconcile. A router's table may
/// churn endlessly, and that must not delay configuration changes.
const NETWORK_CHANGE_BATCH_DELAY: Duration = Duration::from_millis(200);

/// Runs the agent until SIGTERM or SIGINT, or until SIGUSR1, which leaves the floating addresses to
/// the next agent. SIGHUP reloads the source. `object` is the compiled BPF object, whose programs stay
/// attached and keep forwarding after this function returns.
///
/// # Errors
///
/// Fails if the agent cannot start: missing privileges, an unsupported kernel, unusable interfaces,
/// or an invalid source when no previous agent has left a configuration in the maps. Most later
/// errors are only logged and shown in `naru status`.
pub async fn run(options: Options, object: &'static [u8]) -> anyhow::Result<()> {
    let mut stop_signals = StopSignals::register()?;
    let mut hangup = signal(SignalKind::hangup()).context("SIGHUP")?;
    datapath::check_bpf_prerequisites(&options.datapath.pin_dir)?;
    let network = NetlinkClient::open()?;
    let run_dir = RunDirLock::lock(&options.run_dir)?;
    let reload = Arc::new(Notify::new());
    let source = options.config_source.clone();
    let has_saved_manifests = matches!(&source, ConfigSource::Manifests(path) if manifest::has_saved_versions(path, &options.state_dir));
    let mut source = source.watch_and_reload(Arc::clone(&reload), Some(options.state_dir.clone()));
    // The first response of a Kubernetes API server may take long, so signals are handled while
    // waiting.
    let first_outcome = tokio::select! {
        first_outcome = source.recv() => first_outcome.context("the source ended")?.new_config,
        _ = stop_signals.wait() => return Ok(()),
    };
    let loaded = first_outcome.as_ref().ok();
    let floating_address_groups =
        loaded.map_or(&[][..], |loaded| &loaded.desired.floating_address_groups);
    // On a slow host, loading the programs outlasts the lifetime of a floating address.
    let installer = AddressInstaller::start_thread(floating_address_groups, &options.run_dir)?;
    let prepared = loop {
        match preflight::run_preflight_checks(&options, &network, &first_outcome).await {
            Err(error) if is_netlink_timeout(&error) => tracing::warn!("{error:#}; trying again"),
            outcome => break outcome?,
        }
        if stop_signals.has_arrived() {
            return Ok(());
        }
    };
    let pin_dir = options.datapath.pin_dir.clone();
    let is_first_attach = !datapath::has_pinned_links(&pin_dir);
    let mut datapath_options = options.datapath.clone();
    if let Ok(loaded) = &first_outcome {
        let outgrown = MapGroup::estimate_groups_too_small_for(&loaded.desired);
        datapath_options.preallocated_map_groups.extend(outgrown);
    }
    if prepared.tries_native_xdp {
        datapath_options.preloaded_programs = datapath::PreloadedPrograms::WithXdp;
    }
    let mut datapath = Datapath::open(object, datapath_options)?;
    // A node without an uplink can serve nothing, so it waits before it joins the others. Any other
    // interface that must wait is attached by a later reconcile.
    if let Some((uplink, turn)) = prepared
        .uplink_and_xdp_attach_time_slot
        .as_ref()
        .filter(|_| is_first_attach)
    {
        let delay = turn.compute_startup_delay(SystemTime::now());
        if !delay.is_zero() {
            tracing::info!("{}: {delay:.0?} from now", turn.describe_wait(uplink));
        }
        tokio::select! {
            () = sleep(delay) => {}
            _ = stop_signals.wait() => return Ok(()),
        }
    }
    forward_bpf_log_records(&mut datapath)?;
    let mut network_events = network.subscribe()?;
    let announcer = Announcer::start(network.clone())?;
    let (persisted, load_error) = PersistedState::load(&options.state_dir);
    if let Some(load_error) = load_error {
        tracing::warn!(
            "{load_error}; the agent uses the readable part of that file, and keeps the file as \
             state.json.damaged"
        );
    }
    let (checker, mut observations) = HealthChecker::new();
    let lease = datapath.open_arp_deadline_handle();
    let downtime = (!is_first_attach).then_some(lease.time_since_expiry()?);
    let backend_health = BackendHealth::new(checker, downtime);
    let (floating, mut floating_check_results) =
        FloatingAddresses::start(floating_address_groups, installer, lease);
    if let Some(offload_requests) = datapath.create_stack_bypass_approver()? {
        tokio::spawn(offload_requests.serve());
    }
    let mut state = AgentState::new(
        options,
        datapath,
        network,
        announcer,
        persisted,
        backend_health,
        floating,
    )?;

    state.config_source.has_saved_manifests = has_saved_manifests;
    while let Err(error) = state.start_datapath(first_outcome.clone()).await {
        if is_netlink_timeout(&error) && !stop_signals.has_arrived() {
            tracing::warn!("{error:#}; trying again");
            continue;
        }
        if is_first_attach {
            // Do not leave programs attached to only some interfaces with no agent running.
            drop(state);
            if let Err(error) = datapath::detach_and_unpin_all(&pin_dir) {
                tracing::error!("{error}; run `naru detach`");
            }
        }
        return Err(error);
    }
    drop(first_outcome);
    let (request_tx, mut request_rx) = mpsc::channel(MAX_CLIENTS);
    run_dir.serve_control_socket(request_tx.clone())?;
    if let Some(listener) = prepared.metrics_listener {
        let reports_pools = !matches!(state.options.config_source, ConfigSource::Cluster(_));
        let reconcile_durations = state.config_source.reconcile_durations.clone();
        let status_page = StatusPage::new(request_tx.clone());
        let metrics_page = move || {
            AgentMetrics::collect(
                request_tx.clone(),
                reports_pools,
                reconcile_durations.clone(),
            )
        };
        metrics::spawn_server(listener, Some(status_page), metrics_page);
    }
    if let Some(listener) = prepared.healthz_listener {
        state.healthz_server.serve(listener);
    }
    let (flowless_slots_tx, mut flowless_slots_rx) = mpsc::channel(1);
    tokio::spawn(run_flow_sweeper(
        state.datapath.create_flow_garbage_collector(),
        flowless_slots_tx,
    ));
    // Join gossip last: other nodes rely on a member as soon as it has joined.
    state.join_gossip(prepared.gossip_options).await?;
    state.start_flow_replication()?;
    notify_systemd(NotifyState::Ready);
    let mut reloading = false;
    let mut tick = interval(TICK_INTERVAL);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut network_batch_end = None;
    let mut next_map_check_at = Instant::now();
    let stop_reason = loop {
        tokio::select! {
            update = recv_latest_config_update(&mut source) => match update {
                Some(update) => {
                    state.on_source_update(update).await;
                    if std::mem::take(&mut reloading) {
                        notify_systemd(NotifyState::Ready);
                    }
                }
                None => anyhow::bail!("the watch of the source ended unexpectedly"),
            },
            changes = network_events.wait_for_changes_or_carrier_loss(state.links.attached_interfaces_with_carrier()) => {
                let changes = changes.context("watching for network changes")?;
                state.datapath.invalidate_next_hops();
                if changes.affects_links_addresses_or_routes() {
                    state.netlink_cache.invalidate(&state.netlink);
                    network_batch_end.get_or_insert_with(|| Instant::now() + NETWORK_CHANGE_BATCH_DELAY);
                }
                // Clients get no answer until another node takes over, so do not wait for the batch.
                if changes.carrier_lost {
                    state.reconcile().await;
                } else if changes.links {
                    state.on_link_change().await;
                }
            }
            () = wait_for_membership_change(&mut state.gossip.membership) => state.on_membership_change().await,
            () = state.lan_prober.wait_for_lan_event() => state.on_ownership_event().await,
            () = wait_for_deadline(state.next_vip_ownership_decision_at) => state.on_ownership_event().await,
            outcome = state.dhcp_leases.next_exchange_result() => state.on_dhcp_result(outcome).await,
            outcomes = state.path_prober.wait_for_round_results() => state.on_path_probe_results(outcomes),
            () = wait_for_deadline(network_batch_end) => {
                network_batch_end = None;
                state.reconcile().await;
            }
            Some((request, reply)) = request_rx.recv() => state.handle_control_request(request, reply).await,
            Some(first_observation) = observations.recv() => {
                // Take only the queued results, so that a steady stream cannot hold up the loop.
                let queued = (0..observations.len()).map_while(|_| observations.try_recv().ok());
                let batch = std::iter::once(first_observation).chain(queued).collect();
                state.on_health_check_results(batch).await;
            }
            Some(result) = floating_check_results.recv() => {
                if state.floating_addresses.checks.record_result(result) {
                    state.reconcile_announcements();
                }
            }
            Some(flowless_slots) = flowless_slots_rx.recv() => {
                let cleared = state.datapath.disable_flow_lookups_for_drained_slots(&flowless_slots);
                tracing::debug!("{cleared} slots no longer need flow table lookups");
            }
            () = sleep_until(next_map_check_at) => {
                let delay = state.datapath.resize_maps_if_needed();
                next_map_check_at = Instant::now() + delay;
            }
            _ = tick.tick() => {
                state.gossip.check_gossip_thread()?;
                state.on_tick().await;
            }
            // A Kubernetes source is watched continuously and needs no reload.
            _ = hangup.recv(), if !matches!(state.options.config_source, ConfigSource::Cluster(_)) => {
                tracing::info!("SIGHUP: reading the source again");
                notify_systemd(NotifyState::Reloading);
                reloading = true;
                state.config_source.clear_diagnostics();
                reload.notify_one();
            }
            reason = stop_signals.wait() => break reason,
        }
    };
    notify_systemd(NotifyState::Stopping);
    state.datapath.enable_socket_lb_for_new_pods();
    state.hand_over_vips_and_leave_cluster(stop_reason).await;
    state.set_arp_responder_deadline_at_exit();
    state.floating_addresses.installer.renew_lifetimes_at_exit();
    if let Some(hook) = state.notify_hook.take() {
        hook.shut_down().await;
    }
    if let Some(warning) = state.state_writer.wait_until_saved() {
        tracing::warn!("{warning}");
    }
    tracing::info!("stopping; the kernel keeps balancing until `naru detach`");
    Ok(())
}

/// Whether a startup step failed only because the kernel was too slow to answer.
fn is_netlink_timeout(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(NetError::Timeout { .. }))
}

/// Sends a state notification to systemd, if the agent runs as a unit with `Type=notify`.
fn notify_systemd(state: NotifyState<'_>) {
    if let Err(error) = sd_notify::notify(&[state]) {
        tracing::warn!("the service manager cannot be notified: {error}");
    }
}

/// Waits until a gossip member joins, leaves or publishes new state. Never completes without
/// gossip.
async fn wait_for_membership_change(membership: &mut Option<Membership>) {
    match membership {
        Some(membership) => membership.wait_for_change().await,
        None => std::future::pending().await,
    }
}

/// Waits until `deadline`. Never completes without one.
async fn wait_for_deadline(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}

/// Periodically removes expired flow entries, and tells the main loop which entries of the backend
/// table are no longer used by any flow. Runs until the agent exits.
async fn run_flow_sweeper(
    mut sweeper: FlowGarbageCollector,
    flowless_slots_tx: mpsc::Sender<DrainedSlots>,
) {
    loop {
        sleep(SWEEP_INTERVAL).await;
        let swept = tokio::task::spawn_blocking(move || (sweeper.sweep(), sweeper)).await;
        let Ok((outcome, returned_sweeper)) = swept else {
            return;
        };
        sweeper = returned_sweeper;
        match outcome {
            Ok(swept) => {
                let FlowGcResult {
                    expired_flows,
                    unneeded_flow_entries_removed,
                    orphaned_reply_entries_removed,
                    drained_slots,
                } = swept;
                if expired_flows + unneeded_flow_entries_removed + orphaned_reply_entries_removed
                    > 0
                {
                    tracing::debug!(
                        "swept {expired_flows} flows, {unneeded_flow_entries_removed} redundant flow entries and {orphaned_reply_entries_removed} reply \
                         entries"
                    );
                }
                if !drained_slots.is_empty() && flowless_slots_tx.send(drained_slots).await.is_err()
                {
                    return;
                }
            }
            Err(error) => tracing::warn!("sweeping the flow table: {error}"),
        }
    }
}

/// Waits for an update from the configuration source. If several are queued, returns the content of
/// the newest with the timestamp of the oldest.
async fn recv_latest_config_update(
    source: &mut mpsc::Receiver<SourceUpdate<LoadResult>>,
) -> Option<SourceUpdate<LoadResult>> {
    let mut update = source.recv().await?;
    while let Ok(newer) = source.try_recv() {
        update.new_config = newer.new_config;
    }
    Some(update)
}

/// Forwards the BPF program's log records to the agent's log, if packet logging is enabled.
fn forward_bpf_log_records(datapath: &mut Datapath) -> anyhow::Result<()> {
    let Some(logger) = datapath.packet_log()? else {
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
