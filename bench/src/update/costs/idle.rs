//! The wake-ups and the CPU time of agents without clients.

use std::{collections::BTreeMap, path::Path, thread::sleep, time::Duration};

use anyhow::Result;
use naru_lab::{Agent, Lab, Topology};
use serde_json::json;

use super::{Costs, meter, write_config, write_group_config};

const HOSTS: [&str; 3] = ["nuc01", "nuc02", "nuc03"];
/// The rows for one, two and three hosts.
const ROWS: [[&str; 2]; 3] = [
    ["a single host, wake-ups/s", "a single host, ms/s"],
    ["a host of a pair, wake-ups/s", "a host of a pair, ms/s"],
    ["one host of three, wake-ups/s", "one host of three, ms/s"],
];
/// The addresses suffice to give each host some.
const SERVICE_COUNT: u8 = 10;
/// The time in which the probes and announcements of a start end.
const SETTLING_TIME: Duration = Duration::from_secs(10);
const MEASURED_TIME: Duration = Duration::from_secs(10);

pub(super) fn measure_groups(naru: &Path) -> Result<Costs> {
    let mut costs = Costs::new();
    for (host_count, rows) in (1..).zip(ROWS) {
        let values = measure_group(naru, &HOSTS[..host_count])?;
        costs.extend(rows.into_iter().zip(values));
    }
    Ok(costs)
}

/// Returns the mean of the wake-ups and of the CPU milliseconds that one of `hosts` has in a second.
fn measure_group(naru: &Path, hosts: &[&str]) -> Result<[f64; 2]> {
    let lab = Lab::build(Topology::with_node_count(3))?;
    let addresses = (hosts.iter()).map(|&host| Ok((host, lab.topology().machine_address(host)?)));
    let addresses = addresses.collect::<Result<BTreeMap<_, _>>>()?;
    let backends = Vec::from_iter(addresses.values().map(|address| format!("{address}:8080")));
    let services = Vec::from_iter((11..11 + SERVICE_COUNT).map(|number| {
        json!({"frontend": format!("192.168.56.{number}:80"), "mode": "dsr", "backends": backends})
    }));
    let options = match hosts {
        [_] => write_config(&lab, naru, &json!({"services": services}))?,
        _ => write_group_config(
            &lab,
            naru,
            &json!({"nodes": addresses, "services": services}),
        )?,
    };
    let agents = (hosts.iter()).map(|host| Ok(lab.start_agent(host, options.clone())?));
    let agents = agents.collect::<Result<Vec<Agent>>>()?;
    let read_totals = || {
        agents.iter().try_fold([0.0; 2], |[wake_ups, ms], agent| {
            anyhow::Ok([
                wake_ups + meter::count_wake_ups(agent)?,
                ms + meter::read_cpu_time(agent)?.as_secs_f64() * 1e3,
            ])
        })
    };
    sleep(SETTLING_TIME);
    let before = read_totals()?;
    sleep(MEASURED_TIME);
    let (after, host_seconds) = (
        read_totals()?,
        MEASURED_TIME.as_secs_f64() * hosts.len() as f64,
    );
    Ok([0, 1].map(|index| (after[index] - before[index]) / host_seconds))
}
