//! The node agent. It reconciles the BPF maps with the source (files, flags or the Kubernetes API),
//! announces virtual IPs (VIPs) and serves CLI requests.
//!
//! A single task owns all state and handles one event at a time, in [`handle_events`]. In the
//! background, the gossip thread renews the deadline until which the BPF program answers ARP and
//! NDP, and a sweeper removes expired entries from the flow table.

mod event_loop;
mod requests;
mod startup;
mod state;
mod sweeper;
mod systemd;

use std::sync::Arc;

use anyhow::Context;
use lb_api::server::{MAX_CLIENTS, PendingRequest, RunDirLock};
use lb_datapath::PinLifetime;
use lb_health::HealthChecker;
use lb_linux::{announce::Announcer, net::NetlinkClient, timer::Timer};
use lb_model::Service;
use lb_observe::{
    metrics::{self, AgentMetrics},
    status_page::StatusPage,
};
use lb_source::{ConfigSource, LoadResult, manifest};
use sd_notify::NotifyState;
use tokio::{
    net::TcpListener,
    signal::unix::{Signal, SignalKind, signal},
    sync::{Notify, mpsc},
};

use self::{
    event_loop::{EventSources, handle_events},
    state::AgentState,
    systemd::notify_systemd,
};
pub use crate::connections::replication::protocol as replication_protocol;
use crate::{
    forwarding::{LocalNode, health::BackendHealth},
    host::own_name::describe_own_host,
    options::Options,
    runtime::stop_signals::{StopReason, StopSignals},
    state::state_writer::StateStore,
    vips::floating::{AddressInstaller, FloatingAddresses},
};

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
    options: Options,
    object: &'static [u8],
    mut stop_signals: StopSignals,
    timer: Timer,
) -> anyhow::Result<()> {
    let hangup = signal(SignalKind::hangup()).context("SIGHUP")?;
    let pin_lifetime = lb_datapath::check_bpf_prerequisites(&options.datapath.pin_dir)?;
    let run_dir = RunDirLock::lock(&options.run_dir)?;
    let started = start(
        options,
        object,
        pin_lifetime,
        &run_dir,
        hangup,
        &mut stop_signals,
    );
    let Some((mut state, mut sources)) = started.await? else {
        return Ok(());
    };
    notify_systemd(NotifyState::Ready);
    let reason = handle_events(&mut state, &mut sources, &mut stop_signals, timer).await?;
    notify_systemd(NotifyState::Stopping);
    stop(&mut state, reason, pin_lifetime).await;
    Ok(())
}

/// Reads the source, attaches the programs and joins the group. Returns `None` if a signal comes first.
async fn start(
    mut options: Options,
    object: &'static [u8],
    pin_lifetime: PinLifetime,
    run_dir: &RunDirLock,
    hangup: Signal,
    stop_signals: &mut StopSignals,
) -> anyhow::Result<Option<(AgentState, EventSources)>> {
    let network = NetlinkClient::open()?;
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
        _ = stop_signals.wait() => return Ok(None),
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
    let checked = startup::check_host(&options, &network, &first_outcome, stop_signals);
    let Some(prepared) = checked.await? else {
        return Ok(None);
    };

    let store = StateStore::open(options.state_dir.clone())?;
    let is_first_attach = !lb_datapath::has_pinned_links(&options.datapath.pin_dir);
    let (mut datapath, memory_finding) =
        startup::open_datapath(object, &options, loaded, &prepared, &store)?;
    if is_first_attach {
        tokio::select! {
            () = startup::wait_for_turn_to_attach(&prepared) => {}
            _ = stop_signals.wait() => return Ok(None),
        }
    }
    startup::spawn_datapath_tasks(&mut datapath)?;

    let network_events = network.subscribe()?;
    let announcer = Announcer::start(network.clone())?;
    let (checker, backend_checks) = HealthChecker::new();
    let lease = datapath.services.open_arp_deadline_handle();
    let downtime = (!is_first_attach).then_some(lease.time_since_expiry()?);
    let backend_health = BackendHealth::new(checker, downtime);
    let (floating, floating_checks) =
        FloatingAddresses::start(floating_address_groups, installer, lease);
    let mut node = LocalNode::new(
        options,
        network,
        backend_health,
        store,
        datapath.services.current_map_contents(),
    );
    node.source.has_saved_manifests = has_saved_manifests;
    let mut state = AgentState::new(node, floating, announcer, datapath, pin_lifetime);
    state.monitor.memory_limit_finding = memory_finding;
    let mut state = start_forwarding(state, first_outcome, is_first_attach, stop_signals).await?;

    let requests = serve_requests(&state, run_dir, prepared.metrics_listener)?;
    if let Some(listener) = prepared.healthz_listener {
        state.monitor.serve_healthz(listener);
    }
    let (drained_slots_tx, drained_slots) = mpsc::channel(1);
    let collector = state.datapath.flows().create_flow_garbage_collector();
    tokio::spawn(sweeper::run_flow_sweeper(collector, drained_slots_tx));
    // Join gossip last: other nodes rely on a member as soon as it has joined.
    if let Some(settings) = prepared.gossip_options {
        state.join_group(settings).await?;
    }
    state.datapath.stop_waiting_for_verifier();
    let sources = EventSources {
        configuration: source,
        reload,
        hangup,
        network: network_events,
        backend_checks,
        floating_checks,
        requests,
        drained_slots,
        insertions: state.datapath.create_insertion_alarm()?,
    };
    Ok(Some((state, sources)))
}

/// Fills the maps and attaches the programs. If a first attach fails, no program stays attached.
async fn start_forwarding(
    mut state: AgentState,
    first_outcome: LoadResult,
    is_first_attach: bool,
    stop_signals: &mut StopSignals,
) -> anyhow::Result<AgentState> {
    while let Err(error) = state.start_datapath(first_outcome.clone()).await {
        if startup::is_netlink_timeout(&error) && !stop_signals.has_arrived() {
            tracing::warn!("{error:#}; trying again");
            continue;
        }
        if is_first_attach {
            let pin_dir = state.node.options.datapath.pin_dir.clone();
            drop(state);
            if let Err(error) = lb_datapath::detach_and_unpin_all(&pin_dir) {
                tracing::error!("{error}; run `naru detach`");
            }
        }
        return Err(error);
    }
    Ok(state)
}

/// Serves the control socket, the metrics and the status page. Returns the channel of their requests.
fn serve_requests(
    state: &AgentState,
    run_dir: &RunDirLock,
    metrics_listener: Option<TcpListener>,
) -> anyhow::Result<mpsc::Receiver<PendingRequest>> {
    let is_in_cluster = matches!(state.node.options.config_source, ConfigSource::Cluster(_));
    let (request_tx, requests) = mpsc::channel(MAX_CLIENTS);
    run_dir.serve_control_socket(request_tx.clone())?;
    if let Some(listener) = metrics_listener {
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
    Ok(requests)
}

/// Hands the addresses over, and says what keeps working.
async fn stop(state: &mut AgentState, stop_reason: StopReason, pin_lifetime: PinLifetime) {
    let closes_host_frontends = state.close_host_frontends_after_stop(stop_reason);
    state.shut_down(stop_reason).await;
    tracing::info!(
        "stopping; {}",
        match pin_lifetime {
            PinLifetime::Host if closes_host_frontends =>
                "the kernel keeps balancing until `naru detach`, but frontends on this host's own addresses take new clients only for a minute",
            PinLifetime::Host => "the kernel keeps balancing until `naru detach`",
            PinLifetime::MountNamespace => "balancing ends with this container or mount namespace",
        }
    );
}
