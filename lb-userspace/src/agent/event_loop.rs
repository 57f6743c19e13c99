//! Waits for the agent's events, and passes each to its handler and then to the reconcile.

use std::{sync::Arc, time::Duration};

use anyhow::Context;
use lb_api::server::PendingRequest;
use lb_datapath::{DrainedSlots, HostPart, InsertionAlarm};
use lb_health::CheckResult;
use lb_linux::{net::NetlinkEvents, timer::Timer};
use lb_model::timers::TICK_INTERVAL;
use lb_source::{ConfigSource, LoadResult, SourceUpdate};
use sd_notify::NotifyState;
use tokio::{
    signal::unix::Signal,
    sync::{Notify, mpsc},
    time::{Instant, sleep_until},
};

use super::{state::AgentState, systemd::notify_systemd};
use crate::{
    runtime::{
        outdated::Outdated,
        stop_signals::{StopReason, StopSignals},
    },
    vips::VipEvent,
};

/// Period over which netlink change events are batched into one reconcile. A router's table may
/// churn endlessly, and that must not delay configuration changes.
const NETWORK_CHANGE_BATCH_DELAY: Duration = Duration::from_millis(200);

/// The channels of the events that no component of [`AgentState`] waits for itself.
pub(super) struct EventSources {
    pub(super) configuration: mpsc::Receiver<SourceUpdate<LoadResult>>,
    /// Makes the source send its configuration again.
    pub(super) reload: Arc<Notify>,
    pub(super) hangup: Signal,
    pub(super) network: NetlinkEvents,
    pub(super) backend_checks: mpsc::Receiver<CheckResult>,
    pub(super) floating_checks: mpsc::Receiver<CheckResult>,
    pub(super) requests: mpsc::Receiver<PendingRequest>,
    pub(super) drained_slots: mpsc::Receiver<DrainedSlots>,
    pub(super) insertions: InsertionAlarm,
}

/// Handles one event after the other, until a signal stops the agent.
pub(super) async fn handle_events(
    state: &mut AgentState,
    sources: &mut EventSources,
    stop_signals: &mut StopSignals,
    mut timer: Timer,
) -> anyhow::Result<StopReason> {
    let is_in_cluster = matches!(state.node.options.config_source, ConfigSource::Cluster(_));
    let mut is_reloading = false;
    let mut network_batch_end = None;
    let (mut next_map_check_at, mut next_tick_at) = (None, Instant::now());
    loop {
        let (mut accepted_request, mut has_reloaded) = (None, false);
        let interfaces_with_carrier = state.node.host.links().attached_interfaces_with_carrier();
        let outdated = tokio::select! {
            updates = recv_latest_config_updates(&mut sources.configuration) => {
                has_reloaded = std::mem::take(&mut is_reloading);
                let updates = updates.context("the watch of the source ended unexpectedly")?.into_iter();
                updates.fold(Outdated::NOTHING, |outdated, update| outdated | state.on_source_update(update))
            }
            changes = sources.network.wait_for_changes_or_carrier_loss(interfaces_with_carrier) => {
                let changes = changes.context("watching for network changes")?;
                state.datapath.services.invalidate_next_hops();
                // The host's new rules may divert questions, or expose a hidden route.
                state.node.host.recheck(changes.rules.then_some(HostPart::QuestionRules));
                // A pod's first connection may follow its veth within milliseconds.
                let may_have_new_pod = !changes.links.is_empty() && state.datapath.serves_internal_clients();
                if may_have_new_pod {
                    state.node.host.request_device_scan();
                }
                if changes.affects_links_addresses_or_routes() {
                    state.node.host.invalidate_cache(changes.links);
                    network_batch_end.get_or_insert_with(|| Instant::now() + NETWORK_CHANGE_BATCH_DELAY);
                }
                // Clients get no answer until another node takes over, so do not wait for the batch.
                Outdated::MAPS.when(changes.carrier_lost) | Outdated::HOST.when(changes.rules || may_have_new_pod)
            }
            () = wait_for_deadline(network_batch_end) => {
                network_batch_end = None;
                Outdated::MAPS
            }
            event = state.node.firewall.wait_for_event() => state.node.on_firewall_event(event),
            () = state.node.peers.wait_for_change() => state.on_membership_change(),
            event = state.vips.wait_for_event() => state.vips.on_event(event, &state.node, &state.datapath),
            Some(result) = sources.floating_checks.recv() => {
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
            Some((request, reply)) = sources.requests.recv() => {
                let (request, outdated) = state.on_request(request, reply);
                accepted_request = Some(request);
                outdated
            }
            Some(first) = sources.backend_checks.recv() => {
                let results = &mut sources.backend_checks;
                // Take only the queued results, so that a steady stream cannot hold up the loop.
                let queued = (0..results.len()).map_while(|_| results.try_recv().ok());
                state.on_health_check_results(std::iter::once(first).chain(queued).collect())
            }
            Some(slots) = sources.drained_slots.recv() => {
                let cleared = state.datapath.services.disable_flow_lookups_for_drained_slots(&slots);
                tracing::debug!("{cleared} slots no longer need flow table lookups");
                Outdated::NOTHING
            }
            alarm = sources.insertions.wait(), if next_map_check_at.is_none() => {
                alarm.context("watching the maps")?;
                next_map_check_at = Some(Instant::now());
                Outdated::NOTHING
            }
            // Each tick also checks the maps, so that the two share a wake-up.
            slept = timer.sleep_until(next_tick_at.min(next_map_check_at.unwrap_or(next_tick_at))) => {
                slept.context("waiting for the next tick")?;
                let (now, was_resizing) = (Instant::now(), state.datapath.is_resizing_maps());
                let delay = state.datapath.resize_maps_if_needed();
                next_map_check_at = delay.map(|delay| Instant::now() + delay);
                if now < next_tick_at {
                    let has_resize_ended = was_resizing && !state.datapath.is_resizing_maps();
                    Outdated::MAPS.when(has_resize_ended && !state.failures.is_empty())
                } else {
                    next_tick_at = now + TICK_INTERVAL;
                    state.node.peers.check_gossip_thread()?;
                    state.on_tick().await
                }
            }
            // A Kubernetes source is watched continuously and needs no reload.
            _ = sources.hangup.recv(), if !is_in_cluster => {
                tracing::info!("SIGHUP: reading the source again");
                notify_systemd(NotifyState::Reloading);
                is_reloading = true;
                state.node.source.forget_logged_notes();
                sources.reload.notify_one();
                Outdated::NOTHING
            }
            reason = stop_signals.wait() => return Ok(reason),
        };
        state.reconcile(outdated).await;
        if state.datapath.is_map_check_requested() {
            next_map_check_at = Some(Instant::now());
        }
        if let Some(request) = accepted_request {
            state.answer_request(request);
        }
        if has_reloaded {
            state.monitor.forget_logged_findings();
            state.update_findings();
            notify_systemd(NotifyState::Ready);
        }
    }
}

/// Waits until `deadline`. Never completes without one.
async fn wait_for_deadline(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => sleep_until(deadline).await,
        None => std::future::pending().await,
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
