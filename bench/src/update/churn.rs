//! Adds, drains and removes endpoints thousands of times under load, and counts lost requests and
//! broken connections.
//!
//! Some pods remain endpoints throughout. Connections to them fall under Naru's guarantee: a flow
//! that sends at least once per drain window keeps its backend as long as that backend exists. The
//! other pods are added and removed at random, which moves slots between backends. They keep
//! serving while they are not endpoints, so any loss is caused by the load balancer.

use std::{
    path::Path,
    thread::sleep,
    time::{Duration, Instant},
};

use anyhow::Result;
use lb_common::Algorithm;
use naru_lab::{
    ConnectionStatus, Endpoint, LoadOptions, LongLivedConnections, Manifests, ServiceSpec,
    SourcePorts, UdpProber, tutorial_services,
};

use super::testbed::{STABLE_POD_PREFIX, Testbed, generated_endpoint};
use crate::{report::Row, rounds::print_progress};

/// Number of endpoints that are added and removed at random. Half of them are present at the start.
const CHURNING_ENDPOINTS: usize = 16;
/// A connection that is silent for this long counts as broken. A healthy one carries a line of text
/// every 100 ms.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(2);
/// Pause after each endpoint change.
const CHANGE_INTERVAL: Duration = Duration::from_millis(10);
/// Number of TCP connections kept open during the test.
const OPEN_CONNECTIONS: usize = 200;
/// The two UDP workloads: a new source port for every datagram, and 50 long-lived flows.
const UDP_WORKLOADS: [(&str, SourcePorts); 2] = [
    ("new", SourcePorts::NewPerProbe),
    ("kept", SourcePorts::Fixed(50)),
];
const UDP_PROBE_INTERVAL: Duration = Duration::from_millis(2);

/// The state of an endpoint in the EndpointSlice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum EndpointState {
    Absent,
    Ready,
    /// The endpoint is terminating: it gets no new flows but serves its existing ones.
    Draining,
}

/// Applies `changes` random endpoint changes under load. Returns a row with the lost requests and
/// broken connections.
pub(super) fn measure_loss_during_endpoint_churn(
    testbed: &Testbed,
    naru: &Path,
    algorithm: Algorithm,
    changes: u32,
) -> Result<Row> {
    let manifests = testbed.create_manifest_dir(&format!("churn-{}", algorithm.name()))?;
    let services = tutorial_services().map(|service| service.with_algorithm(algorithm));
    let mut states = [EndpointState::Ready, EndpointState::Absent].repeat(CHURNING_ENDPOINTS / 2);
    for service in &services {
        manifests.write_service(service)?;
    }
    write_endpoint_slices(testbed, &manifests, &services, &states)?;
    let (agent, _) = testbed.start_agent(naru, &manifests, services.len())?;

    let client = testbed.lab.netns("client");
    let to = (services[0].address, services[0].port).into();
    let open_connections = LongLivedConnections::open(client, to, OPEN_CONNECTIONS)?;
    let start_time = Instant::now();
    let start = |(name, ports)| {
        (
            name,
            UdpProber::start(client, to, UDP_PROBE_INTERVAL, ports, start_time),
        )
    };
    let probers = UDP_WORKLOADS.map(start);
    let load = LoadOptions {
        connections: 2,
        max_duration: Duration::from_secs(3600),
        ..LoadOptions::default()
    };
    let load = testbed.lab.client().start_load(&services[0].url("/"), load);
    for number in 1..=changes {
        let state = &mut states[fastrand::usize(..CHURNING_ENDPOINTS)];
        *state = random_next_state(*state);
        write_endpoint_slices(testbed, &manifests, &services, &states)?;
        sleep(CHANGE_INTERVAL);
        if number % 1000 == 0 {
            print_progress(&format!("{number} of {changes} changes under load"));
        }
    }
    let churn_duration = start_time.elapsed();
    // Wait long enough for connections broken by the last changes to show as silent.
    sleep(SILENCE_TIMEOUT);
    let connections = open_connections.stop()?;
    let tally = load.stop()?;
    for failure in &tally.failures {
        println!("    a request failed {failure}");
    }
    let title = format!("{changes} changes of endpoints under load: what was lost");
    let rate = f64::from(changes) / churn_duration.as_secs_f64();
    let mut row =
        Row::new(title, super::candidate_name(algorithm)).with_number("changes/s", "rate", rate);
    for (name, prober) in probers {
        let requests = prober.stop()?;
        row = row.with_count_of_total(
            format!("datagrams of {name} flows"),
            &format!("{name}_flows_lost"),
            requests.count_lost(),
            requests.0.len(),
        );
    }
    agent.detach()?;
    let total_requests = tally.succeeded + tally.failed;
    row = row.with_count_of_total("requests", "requests_failed", tally.failed, total_requests);
    let (to_stable_pods, to_churning_pods): (Vec<&ConnectionStatus>, Vec<_>) = connections
        .iter()
        .partition(|connection| connection.pod.starts_with(STABLE_POD_PREFIX));
    let is_broken = |connection: &&&ConnectionStatus| !connection.is_alive(SILENCE_TIMEOUT);
    let count_broken =
        |connections: &[&ConnectionStatus]| connections.iter().filter(is_broken).count();
    for connection in to_stable_pods.iter().filter(is_broken) {
        let reason = connection.close_reason.as_deref().unwrap_or("silent");
        println!(
            "    broken: {} to {}: {reason}",
            connection.client_addr, connection.pod
        );
    }
    Ok(row
        .with_count_of_total(
            "connections to pods that stay",
            "covered_broken",
            count_broken(&to_stable_pods),
            to_stable_pods.len(),
        )
        .with_count_of_total(
            "to pods that go",
            "others_broken",
            count_broken(&to_churning_pods),
            to_churning_pods.len(),
        ))
}

/// Picks an endpoint's next state at random: it becomes ready, starts draining or is removed.
fn random_next_state(state: EndpointState) -> EndpointState {
    match (state, fastrand::bool()) {
        (EndpointState::Absent, _) | (EndpointState::Draining, false) => EndpointState::Ready,
        (EndpointState::Ready, false) => EndpointState::Draining,
        (EndpointState::Ready | EndpointState::Draining, true) => EndpointState::Absent,
    }
}

/// Writes every service's EndpointSlice with the stable pods and the churning endpoints that are
/// present.
fn write_endpoint_slices(
    testbed: &Testbed,
    manifests: &Manifests,
    services: &[ServiceSpec],
    states: &[EndpointState],
) -> Result<()> {
    let stable = testbed.permanent_backend_pods();
    let stable = stable.iter().map(Endpoint::from);
    let states = states.iter().enumerate();
    let states = states.filter(|(_, state)| **state != EndpointState::Absent);
    let churning = states.map(|(number, state)| Endpoint {
        ready: *state == EndpointState::Ready,
        terminating: *state == EndpointState::Draining,
        ..generated_endpoint(number)
    });
    let endpoints: Vec<Endpoint> = stable.chain(churning).collect();
    for service in services {
        manifests.write_endpoints(service, endpoints.clone())?;
    }
    Ok(())
}
