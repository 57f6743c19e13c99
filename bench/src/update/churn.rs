//! Endpoints come, go and drain by the thousand under load: what is lost, what breaks.
//!
//! Some pods stay in the list all the time. Connections to those are covered by the promise:
//! a flow that sends at least once per drain window keeps its backend while that lives. The
//! others come and go at random, each leaving slots to whoever is left and taking them back.
//! They go on serving when they are not listed, so that whatever is lost is the balancer's.

use std::{
    path::Path,
    thread::sleep,
    time::{Duration, Instant},
};

use anyhow::Result;
use lb_common::Algorithm;
use naru_lab::{
    Connection, Endpoint, HeldOpen, LoadOptions, Manifests, Ports, Prober, ServiceSpec,
    tutorial_services,
};

use super::testbed::{KEPT, Scene, endpoint};
use crate::{report::Row, rounds::tell};

/// Endpoints that come and go; half of them are there at first.
const POOL: usize = 16;
/// A held connection has a line every 100 ms.
const SILENT: Duration = Duration::from_secs(2);
/// After each change.
const PAUSE: Duration = Duration::from_millis(10);
/// Connections that are held open.
const HELD: usize = 200;
/// Datagrams: one client port each, and flows that go on.
const DATAGRAMS: [(&str, Ports); 2] = [("new", Ports::Fresh), ("kept", Ports::Fixed(50))];
const PERIOD: Duration = Duration::from_millis(2);

/// How an endpoint stands in the list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Absent,
    Ready,
    /// Takes nothing new and serves what it has.
    Draining,
}

/// Changes endpoints so often.
pub(super) fn run(scene: &Scene, naru: &Path, algorithm: Algorithm, changes: u32) -> Result<Row> {
    let manifests = scene.manifests(&format!("churn-{}", algorithm.name()))?;
    let services = tutorial_services().map(|it| it.by(algorithm));
    let mut pool = [State::Ready, State::Absent].repeat(POOL / 2);
    for service in &services {
        manifests.service(service)?;
    }
    list(scene, &manifests, &services, &pool)?;
    let (agent, _) = scene.agent(naru, &manifests, services.len())?;

    let client = scene.lab.node("client");
    let to = (services[0].address, services[0].port).into();
    let held = HeldOpen::open(client, to, HELD)?;
    let began = Instant::now();
    let start = |(name, ports)| (name, Prober::start(client, to, PERIOD, ports, began));
    let probers = DATAGRAMS.map(start);
    let load = LoadOptions {
        connections: 2,
        limit: Duration::from_secs(3600),
        ..LoadOptions::default()
    };
    let load = scene.lab.client().load(&services[0].url("/"), load);
    for number in 1..=changes {
        let state = &mut pool[fastrand::usize(..POOL)];
        *state = next(*state);
        list(scene, &manifests, &services, &pool)?;
        sleep(PAUSE);
        if number % 1000 == 0 {
            tell(&format!("{number} of {changes} changes under load"));
        }
    }
    let changing = began.elapsed();
    // What broke at the end shows by its silence.
    sleep(SILENT);
    let connections = held.stop()?;
    let tally = load.stop()?;
    for failure in &tally.failures {
        println!("    a request failed {failure}");
    }
    let title = format!("{changes} changes of endpoints under load: what was lost");
    let rate = f64::from(changes) / changing.as_secs_f64();
    let mut row = Row::new(title, super::name(algorithm)).column("changes/s", "rate", rate);
    for (name, prober) in probers {
        let requests = prober.stop()?;
        row = row.share(
            format!("datagrams of {name} flows"),
            &format!("{name}_flows_lost"),
            requests.lost(),
            requests.0.len(),
        );
    }
    agent.detach()?;
    let all = tally.ok + tally.failed;
    row = row.share("requests", "requests_failed", tally.failed, all);
    let (covered, others): (Vec<&Connection>, Vec<_>) =
        connections.iter().partition(|it| it.pod.starts_with(KEPT));
    let is_broken = |it: &&&Connection| !it.is_alive(SILENT);
    let broken = |all: &[&Connection]| all.iter().filter(is_broken).count();
    for it in covered.iter().filter(is_broken) {
        let why = it.ended.as_deref().unwrap_or("silent");
        println!("    broken: {} to {}: {why}", it.from, it.pod);
    }
    Ok(row
        .share(
            "connections to pods that stay",
            "covered_broken",
            broken(&covered),
            covered.len(),
        )
        .share(
            "to pods that go",
            "others_broken",
            broken(&others),
            others.len(),
        ))
}

/// An addition, a drain or a removal.
fn next(state: State) -> State {
    match (state, fastrand::bool()) {
        (State::Absent, _) | (State::Draining, false) => State::Ready,
        (State::Ready, false) => State::Draining,
        (State::Ready | State::Draining, true) => State::Absent,
    }
}

/// Writes who is there, for all services.
fn list(
    scene: &Scene,
    manifests: &Manifests,
    services: &[ServiceSpec],
    pool: &[State],
) -> Result<()> {
    let kept = scene.kept();
    let kept = kept.iter().map(Endpoint::from);
    let pool = pool.iter().enumerate();
    let pool = pool.filter(|(_, state)| **state != State::Absent);
    let pool = pool.map(|(number, state)| Endpoint {
        ready: *state == State::Ready,
        terminating: *state == State::Draining,
        ..endpoint(number)
    });
    let all: Vec<Endpoint> = kept.chain(pool).collect();
    for service in services {
        manifests.endpoints(service, all.clone())?;
    }
    Ok(())
}
