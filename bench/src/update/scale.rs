//! Measures reconciliation at a given configuration size: the initial full sync, and changes to one
//! endpoint of one service.

use std::{
    fs,
    net::Ipv4Addr,
    path::Path,
    rc::Rc,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use naru_lab::{Endpoint, Manifests, Process, Protocol, ServiceSpec};

use super::{
    probe::{Prober, SourceSocketPolicy, connect_udp_socket},
    testbed::{
        POD_PORT, Testbed, endpoint_slice_file_name, generated_endpoint, wait_for_services,
        write_manifest_atomically,
    },
};
use crate::{args::ServiceAndBackendCounts, maps, report::Row};

/// Maximum number of endpoints per EndpointSlice, which is Kubernetes' default.
const ENDPOINTS_PER_SLICE: usize = 100;
/// Number of idle services that share one VIP on different ports.
const SERVICES_PER_VIP: usize = 100;
/// Time limit per configuration size, after which no further change is started.
const TIME_LIMIT_PER_SIZE: Duration = Duration::from_secs(120);

/// Starts the agent with a configuration of `size`, changes one endpoint up to `changes` times and
/// restarts the agent. Returns a row with the timings and memory use.
pub(super) fn measure_sync_time_and_memory(
    testbed: &Testbed,
    naru: &Path,
    size: ServiceAndBackendCounts,
    changes: u32,
) -> Result<Row> {
    ensure!(
        size.backends_per_service > 1,
        "{size}: this benchmark needs at least two backends per service"
    );
    let services = size.services as usize;
    let manifests = write_manifests(testbed, size)?;
    let (agent, startup_time) = testbed.start_agent(naru, &manifests, services)?;
    let [memory_at_start, _] = read_anon_and_peak_rss_mib(&agent)?;
    let change = || time_endpoint_removals(&manifests, size, changes as usize);
    let (latencies_ms, lost) = testbed.lab.netns("client").run_inside(change)??;
    let [memory_after_changes, peak] = read_anon_and_peak_rss_mib(&agent)?;
    let maps = maps::pinned_maps_memory_bytes(agent.pin_dir())? as f64 / f64::from(1 << 20);
    let start_time = Instant::now();
    agent.restart()?;
    wait_for_services(&agent, services)?;
    let restart = start_time.elapsed();
    agent.detach()?;
    let title = "An agent with many services × backends of each, of which one endpoint changes";
    Ok(Row::new(title, size.to_string())
        .with_json_value("services", size.services)
        .with_json_value("backends", size.backends_per_service)
        .with_number("start, s", "start_s", startup_time.as_secs_f64())
        .with_number("restart, s", "restart_s", restart.as_secs_f64())
        .with_number("changes", "changes", latencies_ms.len() as f64)
        .with_time_percentiles_ms("", &latencies_ms)
        .with_number("datagrams lost", "datagrams_lost", lost as f64)
        .with_number(
            "memory at start, MiB",
            "rss_anon_start_mib",
            memory_at_start,
        )
        .with_number("after, MiB", "rss_anon_mib", memory_after_changes)
        .with_number("peak, MiB", "rss_peak_mib", peak)
        .with_number("maps, MiB", "maps_mib", maps))
}

/// Creates a manifest directory with the Services and EndpointSlices for `size`.
fn write_manifests(testbed: &Testbed, size: ServiceAndBackendCounts) -> Result<Manifests> {
    let manifests = testbed.create_manifest_dir(&format!(
        "scale-{}-{}",
        size.services, size.backends_per_service
    ))?;
    for number in 0..size.services as usize {
        let service = service_spec(number);
        manifests.write_service(&service)?;
        for slice in 0..(size.backends_per_service as usize).div_ceil(ENDPOINTS_PER_SLICE) {
            let text = endpoint_slice_yaml(&service, number, size, slice, None);
            manifests.write_file(&endpoint_slice_file_name(&service, slice), &text)?;
        }
    }
    Ok(manifests)
}

/// Repeatedly removes the endpoint that serves the client's flow, and times how long it takes until
/// another endpoint answers. A removed endpoint returns with the next change to its slice. Returns
/// the latencies in milliseconds and the number of lost datagrams.
fn time_endpoint_removals(
    manifests: &Manifests,
    size: ServiceAndBackendCounts,
    changes: usize,
) -> Result<(Vec<f64>, u64)> {
    let service = service_spec(0);
    let to = (service.address, service.port).into();
    let socket = connect_udp_socket(to)?;
    // The VIP is announced shortly after the service is applied. Use a separate prober until then,
    // so that these losses are not counted.
    Prober::new(to, SourceSocketPolicy::Shared(Rc::clone(&socket))).probe_until(|_| true)?;
    let mut prober = Prober::new(to, SourceSocketPolicy::Shared(socket));
    prober.probe_until(|_| true)?;
    let mut latencies_ms = Vec::new();
    let start_time = Instant::now();
    while latencies_ms.len() < changes && start_time.elapsed() < TIME_LIMIT_PER_SIZE {
        prober.probe_for_random_duration()?;
        let current = prober.last_responding_pod().to_owned();
        let address: Ipv4Addr = current.parse().context("the reply contains no address")?;
        let index = (0..size.backends_per_service as usize)
            .find(|index| generated_endpoint(*index).address == address);
        let slice = index.context("the reply came from an unknown endpoint")? / ENDPOINTS_PER_SLICE;
        let text = endpoint_slice_yaml(&service, 0, size, slice, Some(address));
        let published_at = write_manifest_atomically(
            manifests,
            &endpoint_slice_file_name(&service, slice),
            &text,
        )?;
        let switched_at = prober.probe_until(|pod| pod != current)?;
        latencies_ms.push((switched_at - published_at).as_secs_f64() * 1e3);
    }
    Ok((latencies_ms, prober.finish_and_count_lost()))
}

/// Returns the spec of service `number`. Service 0 is probed over UDP at a LAN address; the others
/// receive no traffic.
fn service_spec(number: usize) -> ServiceSpec {
    let name = format!("service-{number:05}");
    if number == 0 {
        let address = Ipv4Addr::new(192, 168, 56, 11);
        return ServiceSpec::new(&name, address, 80, POD_PORT).with_protocol(Protocol::Udp);
    }
    let base = u32::from(Ipv4Addr::new(10, 96, 0, 0));
    let address = Ipv4Addr::from(base + (number / SERVICES_PER_VIP) as u32);
    ServiceSpec::new(
        &name,
        address,
        1000 + (number % SERVICES_PER_VIP) as u16,
        POD_PORT,
    )
}

fn endpoint_slice_yaml(
    service: &ServiceSpec,
    number: usize,
    size: ServiceAndBackendCounts,
    slice: usize,
    excluded: Option<Ipv4Addr>,
) -> String {
    let backends = size.backends_per_service as usize;
    let indices = (slice * ENDPOINTS_PER_SLICE..backends).take(ENDPOINTS_PER_SLICE);
    let endpoints = indices.map(|index| generated_endpoint(number * backends + index));
    let endpoints = endpoints.filter(|endpoint| Some(endpoint.address) != excluded);
    service.endpoint_slice_yaml(slice + 1, &endpoints.collect::<Vec<Endpoint>>())
}

/// Returns a process's current anonymous resident memory (`RssAnon`) and its peak resident memory
/// (`VmHWM`), in MiB.
pub(super) fn read_anon_and_peak_rss_mib(process: &Process) -> Result<[f64; 2]> {
    let pid = process.pid().context("the process has exited")?;
    let path = format!("/proc/{pid}/status");
    let status = fs::read_to_string(&path).with_context(|| path.clone())?;
    let field = |name: &str| -> Result<f64> {
        let line = status.lines().find_map(|line| line.strip_prefix(name));
        let number = line.and_then(|value| value.trim().strip_suffix(" kB")?.parse::<f64>().ok());
        let number = number.with_context(|| format!("{path} has no {name}"))?;
        Ok(number / 1024.0)
    };
    Ok([field("RssAnon:")?, field("VmHWM:")?])
}
