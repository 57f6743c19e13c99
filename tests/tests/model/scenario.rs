//! Scenarios: sequences of service configurations, packets and agent events, and their text format.

use std::{
    fmt,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use lb_common::{Algorithm, Hook};
use lb_datapath::VethProgram;

use crate::{
    common::{
        variant::{Variant, test_run_accepts},
        veths::{BRIDGED_VETH, NODE_VETH, ROUTED_VETH},
    },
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
    /// Advances the simulated clock.
    Wait(Duration),
    /// Runs a program on a frame.
    Packet { entry: Entry, frame: Vec<u8> },
}

/// The program that gets a frame, and the name of the interface on which it runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Entry {
    /// A hook of one of the node's interfaces. XDP stands for the first hook of the variant.
    Interface(Hook, &'static str),
    Veth(VethProgram, &'static str),
}

impl Entry {
    /// Returns the hook that decides which frames BPF_PROG_TEST_RUN accepts, and under which the
    /// program counts its verdicts.
    pub(crate) fn hook(self) -> Hook {
        match self {
            Self::Interface(hook, _) => hook,
            Self::Veth(..) => Hook::TcIngress,
        }
    }

    /// Returns the entry that `frame` takes in `variant`. A frame that is too short for TC stays
    /// at XDP.
    pub(crate) fn in_variant(self, variant: Variant, frame: &[u8]) -> Self {
        match self {
            Self::Interface(Hook::Xdp, device) if test_run_accepts(variant.first_hook, frame) => {
                Self::Interface(variant.first_hook, device)
            }
            _ => self,
        }
    }

    /// Parses the text form, such as `xdp uplink` or `from-pod routed`.
    fn parse(line: &str) -> Option<Self> {
        let devices = node::DEVICES.iter().map(|device| device.name);
        let interfaces = devices.flat_map(|name| Hook::ALL.map(|hook| Self::Interface(hook, name)));
        let veths = [ROUTED_VETH, BRIDGED_VETH, NODE_VETH]
            .into_iter()
            .flat_map(|name| {
                [VethProgram::FromPod, VethProgram::ToPod].map(|program| Self::Veth(program, name))
            });
        interfaces
            .chain(veths)
            .find(|entry| entry.to_string() == line)
    }
}

impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Interface(hook, device) => write!(f, "{} {device}", hook.name()),
            Self::Veth(VethProgram::FromPod, veth) => write!(f, "from-pod {veth}"),
            Self::Veth(VethProgram::ToPod, veth) => write!(f, "to-pod {veth}"),
        }
    }
}

/// A service in a scenario. Its text form is `round-robin tcp 192.168.56.11:80 192.168.56.12:80 >
/// 10.244.1.2:3000 10.244.1.3:3000=2
/// 10.7.0.9:80=drain`. A backend's suffix is a weight, `=drain` or `=failed`.
///
/// Options may appear among the frontends: `sticky=600` sets session affinity in seconds,
/// `from=10.0.0.0/8` adds an allowed source range, `cluster=10.96.0.1:80` a frontend on a cluster
/// IP, and `dsr` selects direct server return.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Service {
    pub(crate) algorithm: Algorithm,
    pub(crate) protocol: u8,
    pub(crate) frontends: Vec<SocketAddr>,
    pub(crate) cluster_ip: Option<SocketAddr>,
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
            cluster_ip: None,
            affinity_seconds: None,
            uses_dsr: false,
            source_ranges: Vec::new(),
            backends: backend_text.split_whitespace().map(parse_backend).collect(),
        };
        for word in words {
            match word.split_once('=') {
                Some(("sticky", seconds)) => service.affinity_seconds = seconds.parse().ok(),
                Some(("cluster", addr)) => service.cluster_ip = addr.parse().ok(),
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
        if let Some(addr) = self.cluster_ip {
            write!(f, " cluster={addr}")?;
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
/// `scan` and `take-over` are steps without arguments, and `wait` has milliseconds. A packet is a line with its
/// [`Entry`], followed by the frame in hexadecimal.
pub(crate) fn parse_scenario(text: &str) -> Vec<Step> {
    let mut steps = Vec::new();
    for line in text.lines().map(str::trim) {
        let frame = Vec::new();
        let packet = Entry::parse(line).map(|entry| Step::Packet { entry, frame });
        match (line, steps.last_mut()) {
            ("services", _) => steps.push(Step::SetServices(Vec::new())),
            ("window", _) => steps.push(Step::EndDrainWindow),
            ("scan", _) => steps.push(Step::ScanFlowTable),
            ("take-over", _) => steps.push(Step::TakeOverVips),
            _ if let Some(millis) = line.strip_prefix("wait ") => {
                steps.push(Step::Wait(Duration::from_millis(
                    millis.parse().expect("a number"),
                )));
            }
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
            Self::Wait(time) => write!(f, "wait {}", time.as_millis()),
            Self::Packet { entry, frame } => {
                write!(f, "{entry}")?;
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
