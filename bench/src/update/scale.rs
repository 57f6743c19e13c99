//! Reconciling at a size: everything at the start, and one endpoint of one service.

use std::{
    fs,
    net::Ipv4Addr,
    path::Path,
    rc::Rc,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use naru_lab::{Agent, Endpoint, Manifests, Protocol, ServiceSpec};

use super::{
    probe::{From, Prober, connect},
    testbed::{PORT, Scene, endpoint, publish, slice_file, wait_services},
};
use crate::{args::Size, maps, report::Row};

/// Kubernetes puts no more endpoints into a slice.
const SLICE: usize = 100;
/// Services that share an address, on different ports.
const SHARING: usize = 100;
/// After so long no more changes are begun at a size.
const LIMIT: Duration = Duration::from_secs(120);

/// Starts the agent at this size, changes an endpoint so often, and starts it again.
pub(super) fn run(scene: &Scene, naru: &Path, size: Size, changes: u32) -> Result<Row> {
    ensure!(size.backends > 1, "{size}: one of several backends changes");
    let services = size.services as usize;
    let manifests = fill(scene, size)?;
    let (agent, start) = scene.agent(naru, &manifests, services)?;
    let [resting, _] = memory(&agent)?;
    let change = || change(&manifests, size, changes as usize);
    let (times, lost) = scene.lab.node("client").enter(change)??;
    let [changed, peak] = memory(&agent)?;
    let maps = maps::bytes(agent.pin_dir())? as f64 / f64::from(1 << 20);
    let began = Instant::now();
    agent.restart()?;
    wait_services(&agent, services)?;
    let restart = began.elapsed();
    agent.detach()?;
    let title = "An agent with many services × backends of each, of which one endpoint changes";
    Ok(Row::new(title, size.to_string())
        .with("services", size.services)
        .with("backends", size.backends)
        .column("start, s", "start_s", start.as_secs_f64())
        .column("restart, s", "restart_s", restart.as_secs_f64())
        .column("changes", "changes", times.len() as f64)
        .times("", &times)
        .column("datagrams lost", "datagrams_lost", lost as f64)
        .column("memory at start, MiB", "rss_anon_start_mib", resting)
        .column("after, MiB", "rss_anon_mib", changed)
        .column("peak, MiB", "rss_peak_mib", peak)
        .column("maps, MiB", "maps_mib", maps))
}

/// A directory with so much in it.
fn fill(scene: &Scene, size: Size) -> Result<Manifests> {
    let manifests = scene.manifests(&format!("scale-{}-{}", size.services, size.backends))?;
    for number in 0..size.services as usize {
        let service = service(number);
        manifests.service(&service)?;
        for slice in 0..(size.backends as usize).div_ceil(SLICE) {
            let text = slice_text(&service, number, size, slice, None);
            manifests.write(&slice_file(&service, slice), &text)?;
        }
    }
    Ok(manifests)
}

/// Takes away the endpoint that the client's flow has, again and again: the next packet that
/// follows is answered by another one. What was taken away comes back with the next change
/// of its slice.
fn change(manifests: &Manifests, size: Size, changes: usize) -> Result<(Vec<f64>, u64)> {
    let service = service(0);
    let to = (service.address, service.port).into();
    let socket = connect(to)?;
    // The address is announced a moment after its service is in force; what is lost until then does
    // not count.
    Prober::new(to, From::One(Rc::clone(&socket))).until(|_| true)?;
    let mut prober = Prober::new(to, From::One(socket));
    prober.until(|_| true)?;
    let mut times = Vec::new();
    let began = Instant::now();
    while times.len() < changes && began.elapsed() < LIMIT {
        prober.rest()?;
        let current = prober.pod().to_owned();
        let address: Ipv4Addr = current.parse().context("the answer names no address")?;
        let index = (0..size.backends as usize).find(|it| endpoint(*it).address == address);
        let slice = index.context("nobody's address answers")? / SLICE;
        let text = slice_text(&service, 0, size, slice, Some(address));
        let published = publish(manifests, &slice_file(&service, slice), &text)?;
        let follows = prober.until(|pod| pod != current)?;
        times.push((follows - published).as_secs_f64() * 1e3);
    }
    Ok((times, prober.finish()))
}

/// The first one is asked over UDP at an address of the LAN; the others are only there.
fn service(number: usize) -> ServiceSpec {
    let name = format!("service-{number:05}");
    if number == 0 {
        let address = Ipv4Addr::new(192, 168, 56, 11);
        return ServiceSpec::new(&name, address, 80, PORT).over(Protocol::Udp);
    }
    let base = u32::from(Ipv4Addr::new(10, 96, 0, 0));
    let address = Ipv4Addr::from(base + (number / SHARING) as u32);
    ServiceSpec::new(&name, address, 1000 + (number % SHARING) as u16, PORT)
}

fn slice_text(
    service: &ServiceSpec,
    number: usize,
    size: Size,
    slice: usize,
    without: Option<Ipv4Addr>,
) -> String {
    let backends = size.backends as usize;
    let indices = (slice * SLICE..backends).take(SLICE);
    let endpoints = indices.map(|index| endpoint(number * backends + index));
    let endpoints = endpoints.filter(|it| Some(it.address) != without);
    service.slice_yaml(slice + 1, &endpoints.collect::<Vec<Endpoint>>())
}

/// What an agent keeps in memory, MiB: its own now (`RssAnon`), and all that it ever had (`VmHWM`).
fn memory(agent: &Agent) -> Result<[f64; 2]> {
    let pid = agent.pid().context("the agent has ended")?;
    let path = format!("/proc/{pid}/status");
    let status = fs::read_to_string(&path).with_context(|| path.clone())?;
    let field = |name: &str| -> Result<f64> {
        let line = status.lines().find_map(|line| line.strip_prefix(name));
        let number = line.and_then(|it| it.trim().strip_suffix(" kB")?.parse::<f64>().ok());
        let number = number.with_context(|| format!("{path} has no {name}"))?;
        Ok(number / 1024.0)
    };
    Ok([field("RssAnon:")?, field("VmHWM:")?])
}
