//! Topology, services and agent options shared by the benchmarks that run on a lab LAN.

use std::{
    net::Ipv4Addr,
    path::Path,
    thread::sleep,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use lb_common::{Algorithm, ForwardingMode};
use naru_lab::{Agent, AgentOptions, Lab, Manifests, PodKind, PodSpec, ServiceSpec, Topology};

/// Name of the node on which Naru balances the traffic.
pub(crate) const NARU_NODE: &str = "naru";
/// Name of the node that hosts remote pods and does not run Naru.
pub(crate) const REMOTE_NODE: &str = "far";
/// Name of the node that hosts remote pods and runs Naru, so that it can receive DSR traffic.
pub(crate) const REMOTE_DSR_NODE: &str = "far-naru";
/// The port on which the pods listen.
pub(crate) const POD_PORT: u16 = 80;

/// Returns a LAN topology with the named nodes and `pods_per_node` HTTP pods on each.
pub(crate) fn topology_with_http_pods(nodes: &[&str], pods_per_node: usize) -> Topology {
    let mut topology = Topology::with_node_count(nodes.len() as u8);
    for (node, name) in topology.nodes.iter_mut().zip(nodes) {
        node.name = (*name).to_owned();
    }
    topology.add_pods("web", PodKind::Nginx, POD_PORT, pods_per_node * nodes.len());
    topology
}

pub(crate) fn pods_on_node<'a>(lab: &'a Lab, node: &'a str) -> impl Iterator<Item = &'a PodSpec> {
    let pods = lab.topology().pods.iter();
    pods.filter(move |pod| pod.node == node)
}

/// Returns the name of the node that hosts the backends which [`NARU_NODE`] reaches in the given
/// forwarding mode.
pub(crate) const fn backend_node_for_mode(mode: ForwardingMode) -> &'static str {
    match mode {
        ForwardingMode::Local => NARU_NODE,
        ForwardingMode::Nat => REMOTE_NODE,
        ForwardingMode::Dsr => REMOTE_DSR_NODE,
    }
}

/// Returns the spec of a Service with the given forwarding mode and algorithm, named
/// `<mode>-<algorithm>`.
pub(crate) fn service_spec(
    mode: ForwardingMode,
    algorithm: Algorithm,
    vip: Ipv4Addr,
    port: u16,
) -> ServiceSpec {
    let name = format!("{}-{}", mode.name(), algorithm.name());
    let service = ServiceSpec::new(&name, vip, port, POD_PORT).with_algorithm(algorithm);
    match mode {
        ForwardingMode::Dsr => service.with_annotation("naru.dev/mode", "dsr"),
        ForwardingMode::Local | ForwardingMode::Nat => service,
    }
}

/// Returns the options of an agent at native XDP on `node`. The node that only receives DSR traffic
/// announces no VIP.
pub(crate) fn native_agent_options(naru: &Path, manifests: &Manifests, node: &str) -> AgentOptions {
    let options = AgentOptions::new(naru).with_manifests(manifests);
    let options = options.args(["--attach", "native"]);
    match node {
        REMOTE_DSR_NODE => options.arg("--no-announce"),
        _ => options,
    }
}

/// Checks that each backend uses the forwarding mode in its service's name, so that no result is
/// reported under the wrong mode.
pub(crate) fn check_backends_use_expected_mode(agent: &Agent) -> Result<()> {
    let backends = agent.run_cli_json(&["backends"])?;
    let backends = backends.as_array().context("no list of backends")?;
    ensure!(!backends.is_empty(), "no backends");
    for backend in backends {
        let (service, mode) = (&backend["service"], &backend["mode"]);
        let name = service
            .as_str()
            .and_then(|full_name| full_name.rsplit('/').next());
        let expected_mode = name.and_then(|name| name.split('-').next());
        ensure!(
            mode.as_str() == expected_mode,
            "{service} uses the unexpected forwarding mode {mode}"
        );
    }
    Ok(())
}

/// Returns the total length of the nginx response that begins with `start`. Returns `None` if its
/// header is incomplete or its status is not 200.
pub(crate) fn parse_response_length(start: &[u8]) -> Option<usize> {
    const MAX_HEADER_LEN: usize = 512;
    let text = str::from_utf8(&start[..start.len().min(MAX_HEADER_LEN)]).ok()?;
    let (mut header_len, mut body_len) = (0, None);
    text.strip_prefix("HTTP/1.1 200")?;
    for line in text.split_inclusive('\n') {
        header_len += line.len();
        if let Some(value) = line.strip_prefix("Content-Length: ") {
            body_len = value.trim_ascii_end().parse::<usize>().ok();
        } else if line == "\r\n" {
            return Some(header_len + body_len?);
        }
    }
    None
}

/// Calls `attempt` every 10 ms until it succeeds. Returns the last error once `timeout` has passed.
pub(crate) fn retry_until_ok<T>(
    timeout: Duration,
    mut attempt: impl FnMut() -> Result<T>,
) -> Result<T> {
    let start = Instant::now();
    loop {
        let outcome = attempt();
        if outcome.is_ok() || start.elapsed() > timeout {
            return outcome;
        }
        sleep(Duration::from_millis(10));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn response_length_is_known_once_the_header_of_a_successful_response_is_complete() {
        let response = b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nweb\n";
        for end in 0..=response.len() {
            let expected = (end >= response.len() - 4).then_some(response.len());
            assert_eq!(parse_response_length(&response[..end]), expected);
        }
        let refusal = b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n";
        assert_eq!(parse_response_length(refusal), None);
    }
}
