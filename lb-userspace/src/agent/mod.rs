//! The agent: keeps the kernel at what the source wants, claims its VIPs, answers the CLI.
//!
//! One task owns all state and does one thing after the other: [`run`] has the loop. Beside it a thread
//! of gossip renews the lease of claims, and a sweeper takes flows that are over out of their table.

mod address;
mod apply;
mod drain;
mod health;
mod host;
mod monitor;
mod peer;
mod persist;
mod preflight;
mod reconcile;
mod report;
mod selftest;
mod source;
mod state;
mod vip;

use std::{net::SocketAddr, path::PathBuf, sync::Arc, time::Duration};

use anyhow::Context;
use ipnet::IpNet;
use lb_node::{
    announce::Announcer,
    datapath::{self, AttachMode, Datapath, Sweeper, Swept, Unrecorded},
    net::{Network, SnatChoice},
};
use lb_source::{News, Outcome, Source};
use sd_notify::NotifyState;
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::{Notify, mpsc},
    time::{Instant, MissedTickBehavior, interval, sleep, sleep_until},
};

pub use self::{host::interfaces::Interfaces, peer::members::Gossip, persist::DEFAULT_STATE_DIR};
use self::{persist::Memory, state::State};
use crate::{
    control::server::{MAX_CLIENTS, RunDir},
    health::Checker,
    membership::Membership,
    observe::{
        metrics::{self, AgentPage},
        status_page::StatusPage,
    },
};

/// How often flows that are over are removed from the table.
const SWEEP: Duration = Duration::from_secs(30);
/// How often what failed is tried again.
const TICK: Duration = Duration::from_secs(1);
/// Changes of the network are taken together for so long: a router's table may churn
/// without end, and a source's change must not wait behind it.
const CALM: Duration = Duration::from_millis(200);

/// What the agent is told.
#[derive(Clone, Debug)]
pub struct Options {
    /// Where services come from.
    pub source: Source,
    /// The interfaces that traffic for the VIPs comes in by and goes out by; none: the agent
    /// discovers them.
    pub interfaces: Vec<Interfaces>,
    /// How to attach to them.
    pub attach: AttachMode,
    /// The cgroup whose processes are served at their sockets, if any are.
    pub cgroup: Option<PathBuf>,
    /// The detection of kube-proxy. `None` if the source is not a cluster.
    pub kube_proxy: Option<crate::kube_proxy::Handle>,
    /// This node's name, compared with the endpoints' `nodeName`.
    pub node: String,
    /// What outlives a reboot is here.
    pub state_dir: PathBuf,
    /// The control socket and the lock are here.
    pub run_dir: PathBuf,
    /// The networks whose addresses of the host serve node ports; none: all global ones.
    pub node_port_addresses: Vec<IpNet>,
    /// Whether to claim the VIPs on the LAN: to answer ARP and NDP for them.
    pub announce: bool,
    /// Whether the LAN is asked who has an address before that is claimed.
    pub detect_conflicts: bool,
    /// How it finds the nodes that it shares virtual IPs with; none: it is alone.
    pub gossip: Option<Gossip>,
    /// Addresses stay where they are while that node can serve them, and a node that comes
    /// back takes none for so long unless nobody else can; none: the elected node takes its
    /// addresses back at once.
    pub hold_down: Option<Duration>,
    /// Whether nodes with the label `exclude-from-external-load-balancers` announce all the same.
    pub ignore_excluded: bool,
    /// Where metrics are served; none: nowhere.
    pub metrics: Option<SocketAddr>,
    /// Where kube-proxy's health port is served; none: nowhere.
    pub healthz: Option<SocketAddr>,
    /// A program that is told what happens to addresses and services; none: nobody is.
    pub notify: Option<PathBuf>,
    /// What flows to backends elsewhere come from.
    pub snat: SnatChoice,
    /// The kernel side.
    pub datapath: datapath::Options,
}

/// Runs until SIGTERM or SIGINT. SIGHUP makes it read the source again. The kernel side, `object` as
/// compiled, stays in force afterwards.
///
/// # Errors
/// Where it cannot start: privileges, kernel, interfaces, or an invalid source while
/// nothing is in force yet. Once it runs, errors are logged and shown in `naru status`.
pub async fn run(options: Options, object: &[u8]) -> anyhow::Result<()> {
    let mut terminate = signal(SignalKind::terminate()).context("SIGTERM")?;
    let mut interrupt = signal(SignalKind::interrupt()).context("SIGINT")?;
    let mut hangup = signal(SignalKind::hangup()).context("SIGHUP")?;
    datapath::preflight(&options.datapath.pin_dir)?;
    let network = Network::open()?;
    let run_dir = RunDir::lock(&options.run_dir)?;
    let reload = Arc::new(Notify::new());
    let source = options.source.clone();
    let mut source = source.watch_and_reload(Arc::clone(&reload));
    // A cluster may take long to answer.
    let first = tokio::select! {
        first = source.recv() => first.context("the source ended")?.what,
        _ = terminate.recv() => return Ok(()),
        _ = interrupt.recv() => return Ok(()),
    };
    let ready = preflight::check(&options, &network, &first).await?;
    let pins = options.datapath.pin_dir.clone();
    let is_new = !datapath::is_attached(&pins);
    let mut datapath = Datapath::open(object, options.datapath.clone())?;
    forward_packet_log(&mut datapath)?;
    let mut events = network.events()?;
    let announcer = Announcer::start(network.clone())?;
    let (memory, damaged) = Memory::load(&options.state_dir);
    if let Some(damaged) = damaged {
        tracing::warn!(
            "{damaged}; the agent uses the readable part of that file, and keeps the file as \
             state.json.damaged"
        );
    }
    let (checker, mut observations) = Checker::new();
    let lease = datapath.lease()?;
    if let Some(admissions) = datapath.admissions()? {
        tokio::spawn(admissions.serve());
    }
    let mut state = State::new(
        options, datapath, lease, network, announcer, memory, checker,
    );

    if let Err(error) = state.start(first).await {
        if is_new {
            // Without an agent, nothing may stay attached to some of the interfaces.
            drop(state);
            if let Err(error) = datapath::detach(&pins) {
                tracing::error!("{error}; run `naru detach`");
            }
        }
        return Err(error);
    }
    let (caller, mut calls) = mpsc::channel(MAX_CLIENTS);
    run_dir.serve(caller.clone())?;
    if let Some(listener) = ready.metrics {
        let pools = !matches!(state.options.source, Source::Cluster(_));
        let durations = state.wanted.durations.clone();
        let status = StatusPage::new(caller.clone());
        let page = move || AgentPage::ask(caller.clone(), pools, durations.clone());
        metrics::serve(listener, Some(status), page);
    }
    if let Some(listener) = ready.healthz {
        state.healthz.serve(listener);
    }
    let (found, mut unrecorded) = mpsc::channel(1);
    tokio::spawn(sweep(state.datapath.sweeper()?, found));
    // Last: others count on whoever has joined.
    state.join(ready.gossip)?;
    notify(NotifyState::Ready);
    let mut reloading = false;
    let mut tick = interval(TICK);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut network_changed_at = None;
    loop {
        tokio::select! {
            news = latest(&mut source) => match news {
                Some(news) => {
                    state.source_changed(news).await;
                    if std::mem::take(&mut reloading) {
                        notify(NotifyState::Ready);
                    }
                }
                None => anyhow::bail!("the watch of the source ended unexpectedly"),
            },
            changes = events.next() => {
                let changes = changes.context("following the network's changes")?;
                state.datapath.forget_hops();
                if changes.in_snapshot() {
                    state.survey.forget();
                    network_changed_at.get_or_insert_with(Instant::now);
                }
            }
            () = others_changed(&mut state.cluster.membership) => state.view_changed().await,
            answer = state.acd.answered() => state.answered(answer).await,
            outcome = state.leases.answered() => state.leased(outcome).await,
            outcomes = state.trips.made() => state.travelled(outcomes),
            () = calm(network_changed_at), if network_changed_at.is_some() => {
                network_changed_at = None;
                state.reconcile().await;
            }
            Some((request, reply)) = calls.recv() => {
                // Who asked may have gone away; that is no concern of the agent.
                let _ = reply.send(state.answer(request).await);
            }
            Some(first) = observations.recv() => {
                let mut found = vec![first];
                while let Ok(more) = observations.try_recv() {
                    found.push(more);
                }
                state.observed(found).await;
            }
            Some(found) = unrecorded.recv() => {
                let settled = state.datapath.unrecorded(&found);
                tracing::debug!("{settled} slots are settled");
            }
            _ = tick.tick() => {
                anyhow::ensure!(!state.cluster.has_lost_gossip(), "gossip has ended; restart the \
                                                                   agent");
                state.tick().await;
            }
            // Not for a cluster: it is followed all the time.
            _ = hangup.recv(), if !matches!(state.options.source, Source::Cluster(_)) => {
                tracing::info!("SIGHUP: reading the source again");
                notify(NotifyState::Reloading);
                reloading = true;
                state.wanted.tell_anew();
                reload.notify_one();
            }
            _ = terminate.recv() => break,
            _ = interrupt.recv() => break,
        }
    }
    notify(NotifyState::Stopping);
    state.leave().await;
    state.resign();
    if let Some(hook) = state.hook.take() {
        hook.end().await;
    }
    tracing::info!("stopping; the kernel goes on balancing until `naru detach`");
    Ok(())
}

/// Tells the service manager, if there is one: systemd with `Type=notify`.
fn notify(state: NotifyState<'_>) {
    if let Err(error) = sd_notify::notify(&[state]) {
        tracing::warn!("the service manager cannot be notified: {error}");
    }
}

/// Until somebody of the other nodes came, went or says something else.
async fn others_changed(membership: &mut Option<Membership>) {
    match membership {
        Some(membership) => membership.changed().await,
        None => std::future::pending().await,
    }
}

/// Until changes of the network that began at `since` have been gathered.
async fn calm(since: Option<Instant>) {
    if let Some(since) = since {
        sleep_until(since + CALM).await;
    }
}

/// Removes flows that are over, for as long as the agent runs, and tells it which slots no
/// flow is recorded of.
async fn sweep(mut sweeper: Sweeper, found: mpsc::Sender<Unrecorded>) {
    loop {
        sleep(SWEEP).await;
        let swept = tokio::task::spawn_blocking(move || (sweeper.sweep(), sweeper)).await;
        let Ok((outcome, returned)) = swept else {
            return;
        };
        sweeper = returned;
        match outcome {
            Ok(swept) => {
                let Swept {
                    flows,
                    needless,
                    replies,
                    unrecorded,
                } = swept;
                if flows + needless + replies > 0 {
                    tracing::debug!(
                        "swept {flows} flows, {needless} unneeded records and {replies} reply \
                         records"
                    );
                }
                if !unrecorded.is_empty() && found.send(unrecorded).await.is_err() {
                    return;
                }
            }
            Err(error) => tracing::warn!("sweeping the flow table: {error}"),
        }
    }
}

/// The newest outcome: of several that wait, only the last one matters.
async fn latest(source: &mut mpsc::Receiver<News<Outcome>>) -> Option<News<Outcome>> {
    let mut news = source.recv().await?;
    while let Ok(newer) = source.try_recv() {
        news.what = newer.what;
    }
    Some(news)
}

/// Hands the program's log lines to the agent's log, where they were asked for.
fn forward_packet_log(datapath: &mut Datapath) -> anyhow::Result<()> {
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
