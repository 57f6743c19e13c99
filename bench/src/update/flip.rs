//! From a changed EndpointSlice to the first packet that follows it: a service with one
//! endpoint, which becomes another one.

use std::path::Path;

use anyhow::{Result, ensure};
use lb_common::Algorithm;
use naru_lab::{Endpoint, Protocol, ServiceSpec};

use super::{
    probe::{From, Prober},
    testbed::{Scene, publish, slice_file},
};
use crate::report::Row;

/// So many changes, one after the other.
pub(super) fn run(scene: &Scene, naru: &Path, changes: u32, algorithm: Algorithm) -> Result<Row> {
    let manifests = scene.manifests(&format!("flip-{}", algorithm.name()))?;
    let service = ServiceSpec::nest_server().over(Protocol::Udp).by(algorithm);
    let kept = scene.kept();
    let file = slice_file(&service, 1);
    let slice = |index: usize| {
        let pod = Endpoint::from(&kept[index % 2]);
        service.endpoints_yaml(&[pod])
    };
    manifests.service(&service)?;
    manifests.write(&file, &slice(0))?;
    let (agent, _) = scene.agent(naru, &manifests, 1)?;
    let measure = || -> Result<_> {
        let to = (service.address, service.port).into();
        let mut prober = Prober::new(to, From::Fresh);
        prober.until(|_| true)?;
        ensure!(prober.pod() == kept[0].name, "another pod answers");
        let mut times = Vec::new();
        for index in 1..=changes as usize {
            prober.rest()?;
            let began = publish(&manifests, &file, &slice(index))?;
            let follows = prober.until(|pod| pod == kept[index % 2].name)?;
            times.push((follows - began).as_secs_f64() * 1e3);
        }
        Ok((times, prober.finish()))
    };
    let (times, lost) = scene.lab.node("client").enter(measure)??;
    agent.detach()?;
    let title = "From a changed EndpointSlice to the first packet that follows";
    Ok(Row::new(title, super::name(algorithm))
        .column("changes", "changes", changes.into())
        .with("flips", changes)
        .times("", &times)
        .column("datagrams lost", "datagrams_lost", lost as f64))
}
