//! Measures the time from an EndpointSlice change to the first packet that reaches the new
//! endpoint, by repeatedly replacing a service's only endpoint.

use std::path::Path;

use anyhow::{Result, ensure};
use lb_common::Algorithm;
use naru_lab::{Endpoint, Protocol, ServiceSpec};

use super::{
    probe::{Prober, SourceSocketPolicy},
    testbed::{Testbed, endpoint_slice_file_name, write_manifest_atomically},
};
use crate::report::Row;

/// Switches the service between two pods `changes` times. Returns a row with the latency
/// percentiles and the number of lost datagrams.
pub(super) fn measure_endpoint_switch_latency(
    testbed: &Testbed,
    naru: &Path,
    changes: u32,
    algorithm: Algorithm,
) -> Result<Row> {
    let manifests = testbed.create_manifest_dir(&format!("flip-{}", algorithm.name()))?;
    let service = ServiceSpec::nest_server()
        .with_protocol(Protocol::Udp)
        .with_algorithm(algorithm);
    let pods = testbed.permanent_backend_pods();
    let file = endpoint_slice_file_name(&service, 1);
    let slice = |index: usize| {
        let pod = Endpoint::from(&pods[index % 2]);
        service.endpoints_yaml(&[pod])
    };
    manifests.write_service(&service)?;
    manifests.write_file(&file, &slice(0))?;
    let (agent, _) = testbed.start_agent(naru, &manifests, 1)?;
    let measure = || -> Result<_> {
        let to = (service.address, service.port).into();
        // The VIP is announced shortly after the service is applied. Use a separate prober until
        // then, so that these losses are not counted.
        let mut early_prober = Prober::new(to, SourceSocketPolicy::NewPerRequest);
        early_prober.probe_until(|_| true)?;
        early_prober.finish_and_count_lost();
        let mut prober = Prober::new(to, SourceSocketPolicy::NewPerRequest);
        prober.probe_until(|_| true)?;
        ensure!(
            prober.last_responding_pod() == pods[0].name,
            "the reply came from an unexpected pod"
        );
        let mut latencies_ms = Vec::new();
        for index in 1..=changes as usize {
            prober.probe_for_random_duration()?;
            let published_at = write_manifest_atomically(&manifests, &file, &slice(index))?;
            let switched_at = prober.probe_until(|pod| pod == pods[index % 2].name)?;
            latencies_ms.push((switched_at - published_at).as_secs_f64() * 1e3);
        }
        Ok((latencies_ms, prober.finish_and_count_lost()))
    };
    let (latencies_ms, lost) = testbed.lab.netns("client").run_inside(measure)??;
    agent.detach()?;
    let title = "From a changed EndpointSlice to the first packet that follows";
    Ok(Row::new(title, super::candidate_name(algorithm))
        .with_number("changes", "changes", changes.into())
        .with_json_value("flips", changes)
        .with_time_percentiles_ms("", &latencies_ms)
        .with_number("datagrams lost", "datagrams_lost", lost as f64))
}
