//! A scene: services, packets and changes in their order, as text and as data.

use std::{
    fmt,
    net::{IpAddr, SocketAddr},
};

use lb_common::{Algorithm, Hook};

use crate::{
    node,
    wire::{SCTP, TCP, UDP},
};

/// What happens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// These are the services from now on.
    Services(Vec<Service>),
    /// The drain window of all changes passes: slots forget their previous backends, services
    /// their former tables, and new backends' replies are restored without records.
    Window,
    /// A scan of the flow table settles the slots that are looked up.
    Scan,
    /// The VIPs that another node had before come here from it.
    TakeOver,
    /// A frame meets the program of a hook at an interface.
    Packet {
        hook: Hook,
        device: &'static str,
        frame: Vec<u8>,
    },
}

/// A service as the cases write it: `round-robin tcp 192.168.56.11:80 192.168.56.12:80 >
/// 10.244.1.2:3000 10.244.1.3:3000=2 10.7.0.9:80=drain` (or `=failed`),
/// with `sticky=600` and `from=10.0.0.0/8` among the frontends for session affinity in
/// seconds and for the networks that may use it, and `dsr` where packets are handed over.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Service {
    pub(crate) algorithm: Algorithm,
    pub(crate) protocol: u8,
    pub(crate) frontends: Vec<SocketAddr>,
    /// For how many seconds a client comes back to its backend.
    pub(crate) sticky: Option<u64>,
    /// Whether its backends elsewhere are on peers.
    pub(crate) dsr: bool,
    /// The networks that may use it; empty: all.
    pub(crate) sources: Vec<(IpAddr, u8)>,
    pub(crate) backends: Vec<Backend>,
}

/// One of its backends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Backend {
    pub(crate) addr: SocketAddr,
    pub(crate) share: Share,
}

/// What a backend takes of new flows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Share {
    Weight(u32),
    /// None where others are: it is draining.
    Drain,
    /// None: it does not answer.
    Failed,
}

impl Service {
    /// Reads a service off its line.
    pub(crate) fn parse(line: &str) -> Self {
        let (front, back) = line.split_once('>').expect("frontends > backends");
        let mut words = front.split_whitespace();
        let algorithm = words.next().and_then(Algorithm::named);
        let algorithm = algorithm.expect("an algorithm");
        let protocol = match words.next() {
            Some("udp") => UDP,
            Some("sctp") => SCTP,
            _ => TCP,
        };
        let backend = |word: &str| {
            let (addr, share) = word.split_once('=').unwrap_or((word, "1"));
            Backend {
                addr: addr.parse().expect("address:port"),
                share: match share {
                    "drain" => Share::Drain,
                    "failed" => Share::Failed,
                    weight => Share::Weight(weight.parse().expect("a weight")),
                },
            }
        };
        let mut service = Self {
            algorithm,
            protocol,
            frontends: Vec::new(),
            sticky: None,
            dsr: false,
            sources: Vec::new(),
            backends: back.split_whitespace().map(backend).collect(),
        };
        for word in words {
            match word.split_once('=') {
                Some(("sticky", seconds)) => service.sticky = seconds.parse().ok(),
                Some((_, network)) => {
                    let (ip, len) = network.split_once('/').expect("address/length");
                    let network = (ip.parse().expect("an address"), len.parse().expect("bits"));
                    service.sources.push(network);
                }
                None if word == "dsr" => service.dsr = true,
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
        if let Some(seconds) = self.sticky {
            write!(f, " sticky={seconds}")?;
        }
        if self.dsr {
            f.write_str(" dsr")?;
        }
        for (ip, len) in &self.sources {
            write!(f, " from={ip}/{len}")?;
        }
        f.write_str(" >")?;
        for backend in &self.backends {
            write!(f, " {}", backend.addr)?;
            match backend.share {
                Share::Drain => f.write_str("=drain")?,
                Share::Failed => f.write_str("=failed")?,
                Share::Weight(1) => {}
                Share::Weight(weight) => write!(f, "={weight}")?,
            }
        }
        Ok(())
    }
}

/// A scene as it is kept and printed: `services` with a line for each, `window`, `scan` and
/// `take-over` alone, and packets by hook and interface, with their bytes in hexadecimal.
pub(crate) fn parse(text: &str) -> Vec<Step> {
    let mut steps = Vec::new();
    for line in text.lines().map(str::trim) {
        let mut hooks = [Hook::Xdp, Hook::TcIngress, Hook::TcEgress].into_iter();
        let packet = line.split_once(' ').and_then(|(word, device)| {
            let hook = hooks.find(|hook| hook.name() == word)?;
            let (device, frame) = (node::find(device).name, Vec::new());
            Some(Step::Packet {
                hook,
                device,
                frame,
            })
        });
        match (line, steps.last_mut()) {
            ("services", _) => steps.push(Step::Services(Vec::new())),
            ("window", _) => steps.push(Step::Window),
            ("scan", _) => steps.push(Step::Scan),
            ("take-over", _) => steps.push(Step::TakeOver),
            _ if packet.is_some() => steps.extend(packet),
            (_, Some(Step::Services(services))) => services.push(Service::parse(line)),
            (_, Some(Step::Packet { frame, .. })) => frame.extend(from_hex(line)),
            _ => panic!("a line of no step: {line}"),
        }
    }
    steps
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Services(services) => {
                f.write_str("services")?;
                services.iter().try_for_each(|it| write!(f, "\n  {it}"))
            }
            Self::Window => f.write_str("window"),
            Self::Scan => f.write_str("scan"),
            Self::TakeOver => f.write_str("take-over"),
            Self::Packet {
                hook,
                device,
                frame,
            } => {
                write!(f, "{} {device}", hook.name())?;
                // Lines of bearable length.
                let words = to_hex(frame);
                words
                    .iter()
                    .try_for_each(|word| write!(f, "\n  {}", word.trim()))
            }
        }
    }
}

/// Bytes in hexadecimal, in lines; a long run of one byte as `00*1200`.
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
            lines.last_mut().expect("the first").push_str(&word);
        }
    }
    lines
}

fn from_hex(text: &str) -> Vec<u8> {
    let words = text.split_whitespace().flat_map(|word| {
        let (digits, times) = word.split_once('*').unwrap_or((word, "1"));
        let bytes = (0..digits.len())
            .step_by(2)
            .map(|at| u8::from_str_radix(&digits[at..at + 2], 16).expect("hexadecimal"));
        let bytes: Vec<u8> = bytes.collect();
        bytes.repeat(times.parse().expect("a number"))
    });
    words.collect()
}
