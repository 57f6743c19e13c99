//! The costs of many backends in a configuration file: their names, their health checks, and the refusal of too many.

use std::{fs, net::Ipv4Addr, path::Path, process::Command};

use anyhow::{Result, ensure};
use naru_lab::{Agent, Lab, Topology};
use serde_json::{Value, json};

use super::{Costs, meter, write_config};
use crate::lan::retry_until_ok;

const NODE: &str = "nuc01";
/// The machine that is the name server, and every server in [`SERVER_NETWORK`].
const SERVER: &str = "client";
const SERVER_NETWORK: &str = "10.64.0.0/10";
const SERVER_PORT: u16 = 8080;
const BACKENDS_PER_SERVICE: usize = 10;
/// The time in which the idle load is measured. It holds two rounds of lookups.
const IDLE_SECONDS: u32 = 10;
/// The time after which `naru check` is stopped.
const CHECK_TIMEOUT_SECONDS: &str = "20";

pub(super) fn measure_names(naru: &Path, count: u32) -> Result<Costs> {
    let lab = build_lab()?;
    let (records, resolver) = (lab.dir().join("records"), lab.dir().join("resolv.conf"));
    let write_records = |first: u32| {
        let format_line = |number| format!("{} web{number}.test\n", find_server(first + number));
        fs::write(&records, String::from_iter((0..count).map(format_line)))
    };
    write_records(0)?;
    let hosts_option = format!("--addn-hosts={}", records.display());
    let options = "-k -C /dev/null --no-resolv --no-hosts --pid-file= --local=/test/ -u root";
    let args = Vec::from_iter(options.split(' ').chain([&*hosts_option]));
    let log = lab.dir().join("dnsmasq.log");
    let name_server = lab.netns(SERVER).spawn_process("dnsmasq", &args, &log)?;
    let address = lab.topology().machine_address(SERVER)?;
    fs::write(&resolver, format!("nameserver {address}\n"))?;

    let script = r#"mount --bind "$0" /etc/resolv.conf; exec "$@""#;
    let resolver = resolver.display().to_string();
    let launcher = ["unshare", "--mount", "sh", "-ec", script, &resolver].map(String::from);
    let names = (0..count).map(|number| format!("web{number}.test:{SERVER_PORT}"));
    let options = write_config(&lab, naru, &build_config(names, &json!(null)))?;
    let agent = lab.start_agent(NODE, options.with_launcher(launcher.into()))?;
    let wait_for_addresses = |first: u32| {
        let servers = find_server(first)..find_server(first + count);
        wait_for_backends(&agent, count, |backend| {
            let address = backend["address"].as_str().unwrap_or_default();
            let ip = address.split(':').next().unwrap_or_default();
            ip.parse().is_ok_and(|ip: Ipv4Addr| servers.contains(&ip))
        })
    };
    wait_for_addresses(0)?;
    let idle = meter::measure_load(&agent, IDLE_SECONDS)?;
    write_records(count)?;
    name_server.reload()?;
    // Asking the agent for its backends would add to its time.
    let change = meter::measure_load(&agent, IDLE_SECONDS)? * f64::from(IDLE_SECONDS);
    wait_for_addresses(count)?;
    Ok(vec![
        ("idle, ms/s", idle),
        ("10 s in which all change, ms", change),
    ])
}

pub(super) fn measure_checks(naru: &Path, count: u32) -> Result<Costs> {
    let lab = build_lab()?;
    let (program, listen) = (lab.lab_binary().display(), format!("0.0.0.0:{SERVER_PORT}"));
    let args = ["pod", "--name", "web", "--listen", &listen];
    let log = lab.dir().join("server.log");
    let server = (lab.netns(SERVER)).spawn_process(&program.to_string(), &args, &log)?;
    let addresses = (0..count).map(|number| format!("{}:{SERVER_PORT}", find_server(number)));
    let config = build_config(addresses, &json!({"check": "tcp"}));
    let agent = lab.start_agent(NODE, write_config(&lab, naru, &config)?)?;
    let quiet_maps = meter::read_map_mib(&agent)?;
    wait_for_backends(&agent, count, |backend| {
        backend["health"]["state"] == "healthy"
    })?;
    // The maps need this long to fill with the checks' connections.
    meter::measure_load(&agent, IDLE_SECONDS)?;
    let idle = meter::measure_load(&agent, IDLE_SECONDS)?;
    let (maps, writes_before) = (meter::read_map_mib(&agent)?, meter::count_writes(&agent)?);
    server.kill()?;
    retry_until_ok(meter::STEP_TIMEOUT, || {
        let failed_count = agent.read_log().matches("is unhealthy").count();
        ensure!(failed_count >= count as usize, "{failed_count} have failed");
        Ok(())
    })?;
    meter::wait_until_quiet(&agent)?;
    Ok(vec![
        ("idle, ms/s", idle),
        ("maps at the start, MiB", quiet_maps),
        ("maps after 20 s, MiB", maps),
        (
            "calls of `write` while all fail",
            meter::count_writes(&agent)? - writes_before,
        ),
    ])
}

pub(super) fn measure_check_of_oversized_service(naru: &Path, count: u32) -> Result<Costs> {
    let frontends = (1..=count).map(|port| format!("192.168.56.11:{port}"));
    let servers = (0..4 * count).map(|number| format!("{}:{SERVER_PORT}", find_server(number)));
    let service =
        json!({"frontends": Vec::from_iter(frontends), "backends": Vec::from_iter(servers)});
    let file = tempfile::NamedTempFile::with_suffix(".yaml")?;
    fs::write(&file, json!({"services": [service]}).to_string())?;
    let cost = meter::measure_once(meter::read_cpu_time_of_children, || {
        let mut check = Command::new("timeout");
        check.arg(CHECK_TIMEOUT_SECONDS).arg(naru).arg("check");
        let status = check.arg(file.path()).output()?.status;
        let is_oversized = 4 * u64::from(count).pow(2) > lb_common::config::MAX_BACKENDS as u64;
        ensure!(!(is_oversized && status.success()), "the file was accepted");
        Ok(())
    })?;
    Ok(vec![("naru check, stopped after 20 s, ms", cost)])
}

fn build_lab() -> Result<Lab> {
    let lab = Lab::build(Topology::with_node_count(1))?;
    let router = lab.topology().machine_address(SERVER)?;
    (lab.netns(SERVER)).run_ip_batch(&format!("route add local {SERVER_NETWORK} dev lo\n"))?;
    (lab.netns(NODE)).run_ip_batch(&format!("route add {SERVER_NETWORK} via {router}\n"))?;
    Ok(lab)
}

fn find_server(number: u32) -> Ipv4Addr {
    Ipv4Addr::from_bits(Ipv4Addr::new(10, 64, 0, 1).to_bits() + number)
}

/// Returns a configuration that spreads `backends` over the ports of one virtual IP.
fn build_config(backends: impl Iterator<Item = String>, health_check: &Value) -> Value {
    let backends = Vec::from_iter(backends);
    let services = (1000..).zip(backends.chunks(BACKENDS_PER_SERVICE));
    let services = services.map(|(port, backends)| {
        json!({"frontend": format!("192.168.56.11:{port}"), "backends": backends, "health_check": health_check})
    });
    json!({"services": Vec::from_iter(services)})
}

fn wait_for_backends(agent: &Agent, count: u32, is_awaited: impl Fn(&Value) -> bool) -> Result<()> {
    retry_until_ok(meter::STEP_TIMEOUT, || {
        let backends = agent.run_cli_json(&["backends"])?;
        let backends = backends.as_array().into_iter().flatten();
        let found = backends.filter(|backend| is_awaited(backend)).count();
        ensure!(found == count as usize, "{found} of {count} backends");
        Ok(())
    })?;
    meter::wait_until_quiet(agent)
}
