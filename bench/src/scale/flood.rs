//! Measures established connections during a SYN flood in which every SYN has a different source
//! address and port.

use std::{
    net::SocketAddr,
    thread::sleep,
    time::{Duration, Instant},
};

use anyhow::Result;
use naru_lab::{Lab, LoadOptions};

use super::{
    NodeStateDuringSynFlood, SynFloodCase,
    keep_alive::KeepAliveClients,
    syn,
    testbed::{self, DeployedService, FLOOD_SENDER, VIP},
};
use crate::{
    maps,
    report::{Report, Row},
};

/// Interval between attempts to open a new connection during the flood.
const NEW_CONNECTION_INTERVAL: Duration = Duration::from_millis(100);
/// Time for which connections keep running after the flood, so that any breakage becomes visible.
const POST_FLOOD_PERIOD: Duration = Duration::from_secs(2);
/// Maximum number of broken connections that are printed individually.
const MAX_PRINTED_FAILURES: usize = 5;

/// The number of established connections and the duration of each phase of a flood test.
#[derive(Clone, Copy, Debug)]
pub(super) struct FloodParams {
    pub(super) connections: usize,
    /// Duration of the baseline period before the flood.
    pub(super) pre_flood_duration: Duration,
    pub(super) flood_duration: Duration,
}

/// Runs the flood for each case in sequence, and adds the rows and target checks to `report`.
pub(super) fn run_syn_flood_cases(
    report: &mut Report,
    cases: &[SynFloodCase],
    params: FloodParams,
) -> Result<()> {
    let naru = crate::naru_binary_path()?;
    let lab = testbed::build_lab()?;
    for &case in cases {
        let deployment = DeployedService::start(&lab, &naru, case)?;
        let row = measure_case(&lab, &deployment, case, params)?;
        deployment.teardown()?;
        println!("{}", row.format_line());
        let name = &row.case_name;
        let lost = row.json_number("connections_lost").unwrap_or_default();
        let description = format!("{name}: {lost} of {} connections lost", params.connections);
        report
            .performance_targets_met
            .push((description, lost == 0.0));
        if let Some(flow_entries) = row
            .json_number("records")
            .filter(|_| case.needs_no_flow_entries())
        {
            let description =
                format!("{name}: {flow_entries} flow entries for established connections");
            report
                .performance_targets_met
                .push((description, flow_entries <= 0.0));
        }
        report.rows.push(row);
    }
    Ok(lab.teardown()?)
}

fn measure_case(
    lab: &Lab,
    deployment: &DeployedService<'_>,
    case: SynFloodCase,
    params: FloodParams,
) -> Result<Row> {
    let client = lab.netns("client");
    // The earlier readiness check may have left a flow entry.
    let initial_entries = total_flow_entries(deployment)?;
    let clients = KeepAliveClients::start(client, SocketAddr::V4(VIP), params.connections)?;
    let baseline_start = Instant::now();
    sleep(params.pre_flood_duration);
    let steady_entries = total_flow_entries(deployment)?;
    if case.node_state == NodeStateDuringSynFlood::DrainWindowOpen {
        deployment.add_spare_pod_as_endpoint()?;
    }
    let load = LoadOptions {
        connections: 1,
        request_delay: NEW_CONNECTION_INTERVAL,
        max_duration: params.flood_duration,
        ..LoadOptions::default()
    };
    let flows_before_flood = deployment.flows_created()?;
    let flood_start = Instant::now();
    let new_connections = lab.client().start_load(&format!("http://{VIP}/"), load);
    let packets = syn::flood_from_namespace(lab.netns(FLOOD_SENDER), VIP, params.flood_duration)?;
    let flood_end = Instant::now();
    let rate = |count: f64| count / (flood_end - flood_start).as_secs_f64() / 1e3;
    let flows_created = deployment.flows_created()? - flows_before_flood;
    let final_entries = total_flow_entries(deployment)?;
    let new_connections = new_connections.stop()?;
    sleep(POST_FLOOD_PERIOD);
    let results = clients.stop()?;
    let broken = results
        .iter()
        .filter_map(|result| Some((result.local_addr, result.error.as_ref()?)));
    let lost = broken.clone().count();
    for (from, error) in broken.take(MAX_PRINTED_FAILURES) {
        println!("    broken: {from}: {error}");
    }
    let latencies_between = |from: Instant, to: Instant| -> Vec<f64> {
        let latencies = results.iter().flat_map(|result| &result.latencies);
        let within = latencies.filter(|(sent, _)| (from..to).contains(sent));
        within
            .map(|(_, latency)| latency.as_secs_f64() * 1e3)
            .collect()
    };
    let (baseline_latencies, flood_latencies) = (
        latencies_between(baseline_start, flood_start),
        latencies_between(flood_start, flood_end),
    );
    let title = format!("{} connections under a flood of SYNs", params.connections);
    Ok(Row::new(title, case.name())
        .with_number("lost", "connections_lost", lost as f64)
        .with_time_percentiles_ms("quiet", &baseline_latencies)
        .with_time_percentiles_ms("flood", &flood_latencies)
        .with_number("SYNs/s, thousands", "flood_kpps", rate(packets.into()))
        // SYNs that are dropped or rejected create no flow.
        .with_number(
            "flows begun/s, thousands",
            "begun_kpps",
            rate(flows_created),
        )
        .with_count_of_total(
            "new connections failed",
            "new_connections_failed",
            new_connections.failed,
            new_connections.succeeded + new_connections.failed,
        )
        .with_json_value("records", steady_entries - initial_entries)
        .with_number("records after", "records_after", final_entries))
}

/// Returns the total number of flow and reply entries on all agents.
fn total_flow_entries(deployment: &DeployedService<'_>) -> Result<f64> {
    let agents = deployment.agents.iter();
    let counts = agents.map(|agent| maps::count_flow_entries(agent.pin_dir()));
    Ok(counts.sum::<Result<usize>>()? as f64)
}
