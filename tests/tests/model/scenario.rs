//! Scenarios: sequences of service configurations, packets and agent events, and their text format.

use std::{
    fmt,
    net::{IpAddr, SocketAddr},
};

use lb_common::{Algorithm, Hook};

use crate::{
    node,
    wire::{SCTP, TCP, UDP},
};

/// One event in a scenario.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Replaces the whole set of services.
    SetServices(Vec<Service>),
    /// Ends the drain window of all changes. Slots forget their previous backends, services drop
    /// their previous tables.
    EndDrainWindow,
    /// Simulates a flow table scan, which clears the stale-entries flag of every slot.
    ScanFlowTable,
    /// Takes over every VIP that has a previous owner.
    TakeOverVips,
    /// Runs the program of `hook` on a frame at the interface `device`.
    Packet {
        hook: Hook,
        device: &'static str,
        frame: Vec<u8>,
    },
}

/// A service in a scenario. Its text form is `round-robin tcp 192.168.56.11:80 192.168.56.12:80 >
/// 10.244.1.2:3000 10.244.1.3:3000=2
/// 10.7.0.9:80=drain`. A backend's suffix is a weight, `=drain` or `=failed`.
///
/// Options may appear among the frontends: `sticky=600` sets session affinity in seconds,
/// `from=10.0.0.0/8` adds an allowed source range, and `dsr` selects direct server return.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Service {
    pub(crate) algorithm: Algorithm,
    pub(crate) protocol: u8,
    pub(crate) frontends: Vec<SocketAddr>,
    /// The session affinity timeout in seconds, or `None` without affinity.
    pub(crate) affinity_seconds: Option<u64>,
    /// Whether remote backends are reached by DSR instead of NAT.
    pub(crate) uses_dsr: bool,
    /// The allowed client networks, as address and prefix length. An empty list allows all clients.
    pub(crate) source_ranges: Vec<(IpAddr, u8)>,
    pub(crate) backends: Vec<Backend>,
}

/// A backend of a scenario's service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Backend {
    pub(crate) addr: SocketAddr,
    pub(crate) state: BackendState,
}

/// The weight or condition of a backend, which determines its share of new flows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BackendState {
    Weight(u32),
    /// The backend is draining: it gets no new flows while other backends are available.
    Draining,
    /// The backend is unhealthy and gets no new flows.
    Unhealthy,
}

impl Service {
    /// Parses a service from one line of a scenario.
    pub(crate) fn parse(line: &str) -> Self {
        let (frontend_text, backend_text) = line.split_once('>').expect("frontends > backends");
        let mut words = frontend_text.split_whitespace();
        let algorithm = words.next().and_then(Algorithm::from_name);
        let algorithm = algorithm.expect("an algorithm");
        let protocol = match words.next() {
            Some("udp") => UDP,
            Some("sctp") => SCTP,
            _ => TCP,
        };
        let parse_backend = |word: &str| {
            let (addr, state) = word.split_once('=').unwrap_or((word, "1"));
            Backend {
                addr: addr.parse().expect("address:port"),
                state: match state {
                    "drain" => BackendState::Draining,
                    "failed" => BackendState::Unhealthy,
                    weight => BackendState::Weight(weight.parse().expect("a weight")),
                },
            }
        };
        let mut service = Self {
            algorithm,
            protocol,
            frontends: Vec::new(),
            affinity_seconds: None,
            uses_dsr: false,
            source_ranges: Vec::new(),
            backends: backend_text.split_whitespace().map(parse_backend).collect(),
        };
        for word in words {
            match word.split_once('=') {
                Some(("sticky", seconds)) => service.affinity_seconds = seconds.parse().ok(),
                Some((_, network)) => {
                    let (ip, len) = network.split_once('/').expect("address/length");
                    let network = (ip.parse().expect("an address"), len.parse().expect("bits"));
                    service.source_ranges.push(network);
                }
                None if word == "dsr" => service.uses_dsr = true,
                None => service.frontends.push(word.parse().expect("address:port")),
            }
        }
        service
    }
}

impl fmt::Display for Service {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let protocol = match self.protocol {
            UDP => "udp",
            SCTP => "sctp",
            _ => "tcp",
        };
        write!(f, "{} {protocol}", self.algorithm)?;
        for frontend in &self.frontends {
            write!(f, " {frontend}")?;
        }
        if let Some(seconds) = self.affinity_seconds {
            write!(f, " sticky={seconds}")?;
        }
        if self.uses_dsr {
            f.write_str(" dsr")?;
        }
        for (ip, len) in &self.source_ranges {
            write!(f, " from={ip}/{len}")?;
        }
        f.write_str(" >")?;
        for backend in &self.backends {
            write!(f, " {}", backend.addr)?;
            match backend.state {
                BackendState::Draining => f.write_str("=drain")?,
                BackendState::Unhealthy => f.write_str("=failed")?,
                BackendState::Weight(1) => {}
                BackendState::Weight(weight) => write!(f, "={weight}")?,
            }
        }
        Ok(())
    }
}

/// Parses the text form of a scenario. `services` is followed by one line per service. `window`,
/// `scan` and `take-over` are steps without arguments. A packet is a line with the hook and
/// interface, followed by the frame in hexadecimal.
pub(crate) fn parse_scenario(text: &str) -> Vec<Step> {
    let mut steps = Vec::new();
    for line in text.lines().map(str::trim) {
        let mut hooks = [Hook::Xdp, Hook::TcIngress, Hook::TcEgress].into_iter();
        let packet = line.split_once(' ').and_then(|(word, device)| {
            let hook = hooks.find(|hook| hook.name() == word)?;
            let (device, frame) = (node::find_device(device).name, Vec::new());
            Some(Step::Packet {
                hook,
                device,
                frame,
            })
        });
        match (line, steps.last_mut()) {
            ("services", _) => steps.push(Step::SetServices(Vec::new())),
            ("window", _) => steps.push(Step::EndDrainWindow),
            ("scan", _) => steps.push(Step::ScanFlowTable),
            ("take-over", _) => steps.push(Step::TakeOverVips),
            _ if packet.is_some() => steps.extend(packet),
            (_, Some(Step::SetServices(services))) => services.push(Service::parse(line)),
            (_, Some(Step::Packet { frame, .. })) => frame.extend(from_hex(line)),
            _ => panic!("line does not belong to any step: {line}"),
        }
    }
    steps
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::SetServices(services) => {
                f.write_str("services")?;
                services
                    .iter()
                    .try_for_each(|service| write!(f, "\n  {service}"))
            }
            Self::EndDrainWindow => f.write_str("window"),
            Self::ScanFlowTable => f.write_str("scan"),
            Self::TakeOverVips => f.write_str("take-over"),
            Self::Packet {
                hook,
                device,
                frame,
            } => {
                write!(f, "{} {device}", hook.name())?;
                // Split the hex dump into lines of readable length.
                let words = to_hex(frame);
                words
                    .iter()
                    .try_for_each(|word| write!(f, "\n  {}", word.trim()))
            }
        }
    }
}

/// Formats bytes as lines of hexadecimal. A long run of the same byte is abbreviated, as in
/// `00*1200`.
fn to_hex(bytes: &[u8]) -> Vec<String> {
    let mut lines = vec![String::new()];
    for run in bytes.chunk_by(|a, b| a == b) {
        let words = match run {
            [byte, ..] if run.len() > 8 => vec![format!(" {byte:02x}*{} ", run.len())],
            _ => run.iter().map(|byte| format!("{byte:02x}")).collect(),
        };
        for word in words {
            if lines.last().is_some_and(|line| line.len() > 72) {
                lines.push(String::new());
            }
            lines
                .last_mut()
                .expect("there is always at least one line")
                .push_str(&word);
        }
    }
    lines
}

fn from_hex(text: &str) -> Vec<u8> {
    let words = text.split_whitespace().flat_map(|word| {
        let (digits, repeat_count) = word.split_once('*').unwrap_or((word, "1"));
        let bytes = (0..digits.len()).step_by(2).map(|offset| {
            u8::from_str_radix(&digits[offset..offset + 2], 16).expect("hexadecimal")
        });
        let bytes: Vec<u8> = bytes.collect();
        bytes.repeat(repeat_count.parse().expect("a number"))
    });
    words.collect()
}
