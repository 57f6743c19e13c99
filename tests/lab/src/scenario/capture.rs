//! Captures, at each backend, the packets that no client has sent.

use std::{net::SocketAddr, time::Duration};

use lb_common::firewall::QUESTION_TOS;

use super::{BACKEND_PORT, Backend, Scenario, Value, plan::LAST_PORT, traffic::CLIENT_DSCP};
use crate::{error::Result, lab::Lab, process::Process};

const START_TIMEOUT: Duration = Duration::from_secs(10);

/// A packet for a backend that lacks the clients' mark.
#[derive(Clone, Debug)]
pub struct ForeignPacket {
    /// The time of its arrival, as [`super::traffic::now`] tells it.
    pub arrived_at: Duration,
    /// The source, unless the packet has no ports.
    pub source: Option<SocketAddr>,
    /// tcpdump's line.
    pub text: String,
}

/// Starts tcpdump on a backend's machine. On a node, it leaves the ports of other programs out.
pub(super) fn start_capture(lab: &Lab, scenario: Scenario, backend: &Backend) -> Result<Process> {
    let (dscp, ping) = match scenario.has(Value::Ipv6) {
        true => ("ip6[0:2] >> 6 & 63", "icmp6 and ip6[40] = 128"),
        false => ("ip[1] >> 2", "icmp[0] = 8"),
    };
    let kinds = match scenario.has(Value::HostNetwork) {
        // SNAT may pick the backend's port as a source port, to which another backend then replies.
        true => format!("dst port {BACKEND_PORT} and not src portrange {BACKEND_PORT}-{LAST_PORT}"),
        false => format!("tcp or udp or ({ping})"),
    };
    let (own, frontend) = (scenario.backend_address(backend).ip(), scenario.frontend());
    let (vip, port) = (frontend.ip(), frontend.port());
    // A bridge shows a client's SYN after it has become a question to the firewall, which has replaced the mark.
    let question = QUESTION_TOS >> 2;
    let filter = format!(
        "{dscp} != {CLIENT_DSCP} and {dscp} != {question} \
         and ((dst host {own} and ({kinds})) or (dst host {vip} and dst port {port}))"
    );
    let args = [
        "-nltt",
        "-iany",
        "-Qin",
        "-s128",
        "-Zroot",
        "--immediate-mode",
        &filter,
    ];
    let log = lab.dir().join(format!("{}.capture", backend.name));
    let capture = lab
        .netns(&backend.machine)
        .spawn_process("tcpdump", &args, &log)?;
    capture.wait_ready(START_TIMEOUT, || {
        match capture.read_log().contains("listening on") {
            true => Ok(()),
            false => Err(capture.make_error("does not capture yet")),
        }
    })?;
    Ok(capture)
}

/// Parses lines such as `1700000000.5 eth0 In IP 10.0.0.1.40000 > 10.0.0.2.8080: Flags [S], …`.
pub(super) fn read_packets(capture: &Process) -> Vec<ForeignPacket> {
    let parse_source = |line: &str| {
        let (ip, port) = line
            .split_once(" > ")?
            .0
            .rsplit(' ')
            .next()?
            .rsplit_once('.')?;
        Some(SocketAddr::new(ip.parse().ok()?, port.parse().ok()?))
    };
    let parse_line = |line: &str| {
        Some(ForeignPacket {
            arrived_at: Duration::from_secs_f64(line.split(' ').next()?.parse().ok()?),
            source: parse_source(line),
            text: line.strip_suffix('\n')?.to_owned(),
        })
    };
    capture
        .read_log()
        .split_inclusive('\n')
        .filter_map(parse_line)
        .collect()
}
