//! The node agent. It reconciles the BPF maps with the source (files, flags or the Kubernetes API),
//! announces virtual IPs (VIPs) and serves CLI requests.
//!
//! A single task owns all state and handles one event at a time, in the loop of [`run`]. In the
//! background, the gossip thread renews the deadline until which the BPF program answers ARP and
//! NDP, and a sweeper removes expired entries from the flow table.

mod requests;
mod startup;
mod state;

use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

use anyhow::Context;
use lb_api::server::{MAX_CLIENTS, RunDirLock};
use lb_datapath::{Datapath, DrainedSlots, FlowGarbageCollector, FlowGcResult, MapGroup};
use lb_health::HealthChecker;
use lb_linux::{
    announce::Announcer,
    net::{NetError, NetlinkClient},
    timer::Timer,
};
use lb_model::{Service, timers::TICK_INTERVAL};
use lb_observe::{
    metrics::{self, AgentMetrics},
    status_page::StatusPage,
};
use lb_source::{ConfigSource, LoadResult, SourceUpdate, manifest};
use sd_notify::NotifyState;
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::{Notify, mpsc},
    time::{Instant, sleep, sleep_until},
};

use self::{
    startup::{flow_table, preflight},
    state::AgentState,
};
pub use crate::connections::replication::protocol as replication_protocol;
use crate::{
    forwarding::{LocalNode, health::BackendHealth},
    runtime::{outdated::Outdated, stop_signals::StopSignals},
    state::state_writer::StateStore,
    vips::{
        VipEvent,
        floating::{AddressInstaller, FloatingAddresses},
    },
};
use crate::{host::own_name::describe_own_host, options::Options};

/// Interval between sweeps that remove expired entries from the flow table.
const SWEEP_INTERVAL: Duration = Duration::from_secs(30);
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
pub(crate) async fn run(
    mut options: Options,
    object: &'static [u8],
    mut stop_signals: StopSignals,
) -> anyhow::Result<()> {
    let mut hangup = signal(SignalKind::hangup()).context("SIGHUP")?;
    let pin_lifetime = lb_datapath::check_bpf_prerequisites(&options.datapath.pin_dir)?;
    let network = NetlinkClient::open()?;
    let run_dir = RunDirLock::lock(&options.run_dir)?;
    let reload = Arc::new(Notify::new());
    let source = options.config_source.clone();
    let has_saved_manifests = matches!(&source, ConfigSource::Manifests(path) if manifest::has_saved_versions(path, &options.state_dir));
    let own_host = describe_own_host(Some(&options.node_name), &options.interfaces);
    let mut source = source.watch_and_reload(
        Arc::clone(&reload),
        Some(options.state_dir.clone()),
        own_host,
    );
    // The first response of a Kubernetes API server may take long, so signals are handled while
    // waiting.
    let first_outcome = tokio::select! {
        first_outcome = source.recv() => first_outcome.context("the source ended")?.new_config,
        _ = stop_signals.wait() => return Ok(()),
    };
    let loaded = first_outcome.as_ref().ok();
    // The node veth leads to the frontends and backends on localhost, also without --cgroup.
    options.datapath.serves_internal_clients |= !options.datapath.serves_api_server
        && loaded.is_some_and(|loaded| {
            loaded
                .desired
                .services
                .values()
                .any(Service::uses_localhost)
        });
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
    let store = StateStore::open(options.state_dir.clone())?;
    let pin_dir = options.datapath.pin_dir.clone();
    let is_first_attach = !lb_datapath::has_pinned_links(&pin_dir);
    let mut datapath_options = options.datapath.clone();
    if let Ok(loaded) = &first_outcome {
        let outgrown = MapGroup::estimate_groups_too_small_for(&loaded.desired);
        datapath_options.preallocated_map_groups.extend(outgrown);
    }
    if prepared.tries_native_xdp {
        datapath_options.preloaded_programs = lb_datapath::PreloadedPrograms::WithXdp;
    }
    let memory_finding = flow_table::choose_sizes(
        &mut datapath_options,
        &options,
        store.state().flow_table_size,
    );
    // The kernel may kill the agent before it reports its findings.
    if let Some(finding) = &memory_finding {
        tracing::warn!("{finding}");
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
    let (checker, mut observations) = HealthChecker::new();
    let lease = datapath.services.open_arp_deadline_handle();
    let downtime = (!is_first_attach).then_some(lease.time_since_expiry()?);
    let backend_health = BackendHealth::new(checker, downtime);
    let (floating, mut floating_check_results) =
        FloatingAddresses::start(floating_address_groups, installer, lease);
    if let Some(offload_requests) = datapath.flows().create_stack_bypass_approver()? {
        tokio::spawn(offload_requests.serve());
    }
    tokio::spawn(datapath.create_neighbour_updater()?.serve());
    let mut node = LocalNode::new(
        options,
        network,
        backend_health,
        store,
        datapath.services.current_map_contents(),
    );
    node.source.has_saved_manifests = has_saved_manifests;
    let is_in_cluster = matches!(node.options.config_source, ConfigSource::Cluster(_));
    let mut state = AgentState::new(node, floating, announcer, datapath, pin_lifetime);
    state.monitor.memory_limit_finding = memory_finding;
    while let Err(error) = state.start_datapath(first_outcome.clone()).await {
        if is_netlink_timeout(&error) && !stop_signals.has_arrived() {
            tracing::warn!("{error:#}; trying again");
            continue;
        }
        if is_first_attach {
            // Do not leave programs attached to only some interfaces with no agent running.
            drop(state);
            if let Err(error) = lb_datapath::detach_and_unpin_all(&pin_dir) {
                tracing::error!("{error}; run `naru detach`");
            }
        }
        return Err(error);
    }
    drop(first_outcome);
    let (request_tx, mut request_rx) = mpsc::channel(MAX_CLIENTS);
    run_dir.serve_control_socket(request_tx.clone())?;
    if let Some(listener) = prepared.metrics_listener {
        let reconcile_durations = state.node.source.reconcile_durations.clone();
        let status_page = StatusPage::new(request_tx.clone());
        let metrics_page = move || {
            AgentMetrics::collect(
                request_tx.clone(),
                !is_in_cluster,
                reconcile_durations.clone(),
            )
        };
        metrics::spawn_server(listener, Some(status_page), metrics_page);
    }
    if let Some(listener) = prepared.healthz_listener {
        state.monitor.serve_healthz(listener);
    }
    let (flowless_slots_tx, mut flowless_slots_rx) = mpsc::channel(1);
    tokio::spawn(run_flow_sweeper(
        state.datapath.flows().create_flow_garbage_collector(),
        flowless_slots_tx,
    ));
    // Join gossip last: other nodes rely on a member as soon as it has joined.
    if let Some(settings) = prepared.gossip_options {
        state.join_group(settings).await?;
    }
    notify_systemd(NotifyState::Ready);
    let mut is_reloading = false;
    let mut timer = Timer::new().context("creating a timer")?;
    let mut network_batch_end = None;
    state.datapath.stop_waiting_for_verifier();
    let (mut next_map_check_at, mut next_tick_at) = (Instant::now(), Instant::now());
    let stop_reason = loop {
        let (mut accepted_request, mut has_reloaded) = (None, false);
        let interfaces_with_carrier = state.node.host.links().attached_interfaces_with_carrier();
        let outdated = tokio::select! {
            updates = recv_latest_config_updates(&mut source) => {
                has_reloaded = std::mem::take(&mut is_reloading);
                let updates = updates.context("the watch of the source ended unexpectedly")?.into_iter();
                updates.fold(Outdated::NOTHING, |outdated, update| outdated | state.on_source_update(update))
            }
            changes = network_events.wait_for_changes_or_carrier_loss(interfaces_with_carrier) => {
                let changes = changes.context("watching for network changes")?;
                state.datapath.services.invalidate_next_hops();
                if changes.affects_links_addresses_or_routes() {
                    state.node.host.invalidate_cache();
                    network_batch_end.get_or_insert_with(|| Instant::now() + NETWORK_CHANGE_BATCH_DELAY);
                }
                if changes.links && !changes.carrier_lost {
                    state.node.attach_to_new_pods(&mut state.datapath).await;
                }
                // Clients get no answer until another node takes over, so do not wait for the batch.
                Outdated::MAPS.when(changes.carrier_lost)
            }
            () = wait_for_deadline(network_batch_end) => {
                network_batch_end = None;
                Outdated::MAPS
            }
            () = state.node.peers.wait_for_change() => state.on_membership_change(),
            event = state.vips.wait_for_event() => state.vips.on_event(event, &state.node, &state.datapath),
            Some(result) = floating_check_results.recv() => {
                state.vips.on_event(VipEvent::FloatingCheckEnded(result), &state.node, &state.datapath)
            }
            () = state.node.addresses.wait_for_dhcp_result() => state.node.run_address_timers(state.vips.ownership()),
            audit = state.connections.wait_for_audit() => {
                state.connections.on_audit(audit, &mut state.node, &state.datapath)
            }
            has_changed = state.node.drain_progress.wait_for_count() => {
                if has_changed {
                    state.publish_gossip_state();
                }
                Outdated::NOTHING
            }
            Some((request, reply)) = request_rx.recv() => {
                let (request, outdated) = state.on_request(request, reply);
                accepted_request = Some(request);
                outdated
            }
            Some(first_observation) = observations.recv() => {
                // Take only the queued results, so that a steady stream cannot hold up the loop.
                let queued = (0..observations.len()).map_while(|_| observations.try_recv().ok());
                state.on_health_check_results(std::iter::once(first_observation).chain(queued).collect())
            }
            Some(flowless_slots) = flowless_slots_rx.recv() => {
                let cleared = state.datapath.services.disable_flow_lookups_for_drained_slots(&flowless_slots);
                tracing::debug!("{cleared} slots no longer need flow table lookups");
                Outdated::NOTHING
            }
            // Each tick also checks the maps, so that the two share a wake-up.
            slept = timer.sleep_until(next_map_check_at.min(next_tick_at)) => {
                slept.context("waiting for the next tick")?;
                let now = Instant::now();
                let delay = state.datapath.resize_maps_if_needed();
                next_map_check_at = Instant::now() + delay;
                if now < next_tick_at {
                    Outdated::NOTHING
                } else {
                    next_tick_at = now + TICK_INTERVAL;
                    state.node.peers.check_gossip_thread()?;
                    state.on_tick().await
                }
            }
            // A Kubernetes source is watched continuously and needs no reload.
            _ = hangup.recv(), if !is_in_cluster => {
                tracing::info!("SIGHUP: reading the source again");
                notify_systemd(NotifyState::Reloading);
                is_reloading = true;
                state.node.source.forget_logged_notes();
                reload.notify_one();
                Outdated::NOTHING
            }
            reason = stop_signals.wait() => break reason,
        };
        state.reconcile(outdated).await;
        if let Some(request) = accepted_request {
            state.answer_request(request);
        }
        if has_reloaded {
            state.monitor.forget_logged_findings();
            state.update_findings();
            notify_systemd(NotifyState::Ready);
        }
    };
    notify_systemd(NotifyState::Stopping);
    let closes_host_frontends = state.close_host_frontends_after_stop(stop_reason);
    state.shut_down(stop_reason).await;
    tracing::info!(
        "stopping; {}",
        match pin_lifetime {
            lb_datapath::PinLifetime::Host if closes_host_frontends =>
                "the kernel keeps balancing until `naru detach`, but frontends on this host's own addresses take new clients only for a minute",
            lb_datapath::PinLifetime::Host => "the kernel keeps balancing until `naru detach`",
            lb_datapath::PinLifetime::MountNamespace =>
                "balancing ends with this container or mount namespace",
        }
    );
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

/// Waits for an update from the configuration source. If several are queued, returns the newest valid one with
/// the timestamp of the oldest, and then the newest rejection that has followed it.
async fn recv_latest_config_updates(
    source: &mut mpsc::Receiver<SourceUpdate<LoadResult>>,
) -> Option<Vec<SourceUpdate<LoadResult>>> {
    let first = source.recv().await?;
    let (detected_at, mut updates) = (first.detected_at, vec![first]);
    while let Ok(SourceUpdate { new_config, .. }) = source.try_recv() {
        updates.retain(|earlier| earlier.new_config.is_ok() && new_config.is_err());
        updates.push(SourceUpdate {
            new_config,
            detected_at,
        });
    }
    Some(updates)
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
