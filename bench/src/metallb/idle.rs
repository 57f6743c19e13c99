//! Measures the CPU time of a node's agent and of its kube-proxy while nothing changes.

use std::{fs, thread::sleep, time::Duration};

use anyhow::{Context, Result};
use nix::{
    time::{clock_getcpuclockid, clock_gettime},
    unistd::Pid,
};

/// The length of the measurement, which is kube-proxy's sync period.
const PERIOD: Duration = Duration::from_secs(30);

pub(super) struct IdleCost {
    pub(super) agent_ms_per_second: f64,
    pub(super) kube_proxy_ms_per_second: f64,
}

impl IdleCost {
    pub(super) fn measure_beside_agent(agent: u32) -> Result<Self> {
        let kube_proxy = find_kube_proxy_beside(agent)?;
        let before = [read_cpu_ms(agent)?, read_cpu_ms(kube_proxy)?];
        sleep(PERIOD);
        Ok(Self {
            agent_ms_per_second: (read_cpu_ms(agent)? - before[0]) / PERIOD.as_secs_f64(),
            kube_proxy_ms_per_second: (read_cpu_ms(kube_proxy)? - before[1]) / PERIOD.as_secs_f64(),
        })
    }
}

fn find_kube_proxy_beside(agent: u32) -> Result<u32> {
    let read_namespace = |pid: u32| fs::read_link(format!("/proc/{pid}/ns/net"));
    let namespace = read_namespace(agent)?;
    let mut pids =
        fs::read_dir("/proc")?.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
    let found = pids.find(|&pid| {
        read_namespace(pid).is_ok_and(|other| other == namespace)
            && fs::read_to_string(format!("/proc/{pid}/comm"))
                .is_ok_and(|name| name.trim() == "kube-proxy")
    });
    found.context("the node runs no kube-proxy")
}

fn read_cpu_ms(pid: u32) -> Result<f64> {
    let time = clock_gettime(clock_getcpuclockid(Pid::from_raw(pid.try_into()?))?)?;
    Ok(Duration::from(time).as_secs_f64() * 1e3)
}
