//! The arguments of all benchmarks. `cargo xtask bench` compiles this file as well, so that it
//! can check them and show help before anything is built.

use std::{fmt, path::PathBuf, str::FromStr};

use clap::{Args, Subcommand, ValueEnum};

/// What to measure.
#[derive(Subcommand)]
pub(crate) enum Bench {
    /// What a packet costs, beside other ways to carry it
    #[command(after_help = "\
Lets every candidate carry the same frames on one core, in network namespaces, and counts what
arrives: bare XDP_TX, kernel forwarding, kube-proxy's rules for nftables and iptables, and Naru in
each mode. Needs root, or sudo.

kube-proxy's rules need net.netfilter.nf_conntrack_max above the number of flows. Where it is lower,
these cells stay empty.

Examples:
  cargo xtask bench forward                          about 15 minutes
  cargo xtask bench forward --quick                  a first look, about 1 minute
  cargo xtask bench forward --only maglev-local,kernel --flows 131072
  cargo xtask bench forward --family 4,6 --size 64,1400 --flows 1,4194304")]
    Forward(Forward),
    /// Connections and requests a second, beside other balancers and none
    #[command(after_help = "\
Builds a LAN with a node for each balancer (none, kube-proxy's rules for nftables, HAProxy, Naru)
and nginx as the pods. wrk sends requests through each in turn: over keep-alive connections, and over
one connection each. Needs root, or sudo.

Examples:
  cargo xtask bench connect                          about 10 minutes
  cargo xtask bench connect --only local             only pods on the balancer's node")]
    Connect(Connect),
    /// How fast changes of endpoints take effect, and what they cost
    #[command(after_help = "\
Runs the agent on a directory of manifests, changes EndpointSlices, and measures by requests of a
client when packets follow. Measures the same with up to 10,000 services, with the agent's start and
memory. Then changes endpoints under load and counts what is lost. Needs root, or sudo.

Examples:
  cargo xtask bench update                           about 5 minutes
  cargo xtask bench update --part flip               from a file to the first packet
  cargo xtask bench update --part scale --sizes 1000x10")]
    Update(Update),
    /// What many services cost, and what a flood of SYNs does
    #[command(after_help = "\
packets: what a packet to one of ten services costs beside up to 10,000 others.
flood: 1,000 connections send ten requests a second each during a flood of SYNs.
memory: an agent's memory and its maps, as `update --part scale`; only where it is named.
Needs root, or sudo.

Examples:
  cargo xtask bench scale                            about 15 minutes
  cargo xtask bench scale --part packets --only maglev-dsr --sizes 10x10,10000x10
  cargo xtask bench scale --part flood --only nat --only drain --seconds 10")]
    Scale(Scale),
    /// What faults of nodes, cables and agents cost the clients
    #[command(after_help = "\
Builds a LAN with an agent on every node and lets each fault happen to the node that owns the
address. Meanwhile a client sends a request every 10 ms over UDP, holds TCP connections open, and
asks by ARP who the owner is. A run takes about 15 s. Needs root, or sudo.

Examples:
  cargo xtask bench failover                         each fault five times, three nodes
  cargo xtask bench failover --runs 50 --only node-off
  cargo xtask bench failover --runs 5,node-off=50 --nodes 3,7 --busy 300 --write")]
    Failover(Failover),
    /// forward, connect, update and scale, one after the other
    #[command(after_help = "\
Where one fails or misses a bound the others still run, and the exit code is 1. Needs root, or sudo.

Examples:
  cargo xtask bench all --quick                      to see that all work, about 10 minutes
  cargo xtask bench all --write                      writes docs/measurements.md, about 45 minutes")]
    All(Common),
}

/// What every benchmark takes.
#[derive(Args, Clone, Default)]
pub(crate) struct Common {
    /// Only candidates whose names contain one of these; repeated, all have to match. What the
    /// others are compared with is always measured
    #[arg(long, value_name = "TEXT,…", aliases = ["way", "algorithm", "condition", "fault"])]
    pub(crate) only: Vec<String>,
    /// Few and short rounds, to see that it works
    #[arg(long)]
    pub(crate) quick: bool,
    /// Write the numbers to this file, as JSON
    #[arg(long, value_name = "FILE")]
    pub(crate) json: Option<PathBuf>,
    /// Draw them as SVG into this directory
    #[arg(long, value_name = "DIR")]
    pub(crate) plot: Option<PathBuf>,
    /// Replace the tables of the benchmark's page in docs, and the pictures that it shows
    #[arg(long)]
    pub(crate) write: bool,
    /// Where the pages are
    #[arg(long, hide = true, default_value = "docs")]
    pub(crate) docs: PathBuf,
}

/// So many services with so many backends each, none of which two services share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Size {
    pub(crate) services: u32,
    pub(crate) backends: u32,
}

/// Arguments of `forward`.
#[derive(Args)]
pub(crate) struct Forward {
    /// Rounds, in each of which every candidate has its turn
    #[arg(long, value_name = "N", default_value_t = 7, default_value_if("quick", "true", "2"),
          value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) rounds: u32,
    /// Numbers of flows, each a power of two
    #[arg(long, value_name = "N,…", value_delimiter = ',', default_value = "1,1024,131072,1048576",
          default_value_if("quick", "true", "1,1024"), value_parser = power_of_two)]
    pub(crate) flows: Vec<u32>,
    /// Packets of each candidate in each round
    #[arg(long, value_name = "N", default_value_t = 1 << 19,
          default_value_if("quick", "true", "65536"),
          value_parser = clap::value_parser!(u32).range(4096..))]
    pub(crate) packets: u32,
    /// 4, 6, or both
    #[arg(long, value_name = "N,…", value_delimiter = ',', default_value = "4",
          value_parser = clap::value_parser!(u8).range(4..=6))]
    pub(crate) family: Vec<u8>,
    /// Bytes of a frame on the wire
    #[arg(long, value_name = "N,…", value_delimiter = ',', default_value = "64",
          value_parser = clap::value_parser!(u16).range(64..=1518))]
    pub(crate) size: Vec<u16>,
    #[command(flatten)]
    pub(crate) common: Common,
}

/// Arguments of `connect`.
#[derive(Args)]
pub(crate) struct Connect {
    /// Rounds, in each of which every candidate has its turn
    #[arg(long, value_name = "N", default_value_t = 7, default_value_if("quick", "true", "2"),
          value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) rounds: u32,
    /// How long a turn takes, for each use of connections
    #[arg(long, value_name = "N", default_value_t = 2, default_value_if("quick", "true", "1"),
          value_parser = clap::value_parser!(u32).range(1..=600))]
    pub(crate) seconds: u32,
    /// How many connections the client has open at a time
    #[arg(long, value_name = "N", default_value_t = 32,
          value_parser = clap::value_parser!(u16).range(2..=10_000))]
    pub(crate) connections: u16,
    #[command(flatten)]
    pub(crate) common: Common,
}

/// Arguments of `update`.
#[derive(Args)]
pub(crate) struct Update {
    /// Only these parts
    #[arg(long, value_name = "NAME,…", value_delimiter = ',')]
    pub(crate) part: Vec<UpdatePart>,
    /// Changes of a service's only endpoint
    #[arg(long, value_name = "N")]
    #[arg(default_value_t = 200, default_value_if("quick", "true", "20"))]
    pub(crate) flips: u32,
    /// Services and backends of each, at which a single endpoint changes
    #[arg(long, value_name = "SERVICESxBACKENDS,…", value_delimiter = ',')]
    #[arg(default_value = "10x10,1000x10,10000x10,1x10000")]
    #[arg(default_value_if("quick", "true", "10x10,1000x10"))]
    pub(crate) sizes: Vec<Size>,
    /// Changes of a single endpoint at each of these sizes, or as many as fit into 120 s
    #[arg(long, value_name = "N")]
    #[arg(default_value_t = 20, default_value_if("quick", "true", "5"))]
    pub(crate) updates: u32,
    /// Random changes of endpoints under load
    #[arg(long, value_name = "N")]
    #[arg(default_value_t = 5_000, default_value_if("quick", "true", "200"))]
    pub(crate) changes: u32,
    #[command(flatten)]
    pub(crate) common: Common,
}

/// What `update` measures, one after the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum UpdatePart {
    /// From a file to the first packet
    Flip,
    /// The same with many services, and the agent's memory
    Scale,
    /// Building Maglev tables
    Maglev,
    /// Changes under load
    Churn,
}

/// Arguments of `scale`.
#[derive(Args)]
pub(crate) struct Scale {
    /// Only these parts
    #[arg(long, value_name = "NAME,…", value_delimiter = ',')]
    #[arg(default_value = "packets,flood")]
    pub(crate) part: Vec<ScalePart>,
    /// packets: rounds, in each of which every size has its turn
    #[arg(long, value_name = "N", default_value_t = 7, default_value_if("quick", "true", "2"),
          value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) rounds: u32,
    /// packets: services and backends of each, all compared with the first
    #[arg(long, value_name = "SERVICESxBACKENDS,…", value_delimiter = ',')]
    #[arg(default_value = "10x10,1000x10,10000x10,10x1000")]
    pub(crate) sizes: Vec<Size>,
    /// packets: numbers of flows, each a power of two
    #[arg(long, value_name = "N,…", value_delimiter = ',', default_value = "1024",
          value_parser = power_of_two)]
    pub(crate) flows: Vec<u32>,
    /// packets: 4, 6, or both
    #[arg(long, value_name = "N,…", value_delimiter = ',', default_value = "4",
          value_parser = clap::value_parser!(u8).range(4..=6))]
    pub(crate) family: Vec<u8>,
    /// memory: services and backends of each
    #[arg(long, value_name = "SERVICESxBACKENDS,…", value_delimiter = ',')]
    #[arg(default_value = "10x10,1000x10,10000x10")]
    #[arg(default_value_if("quick", "true", "10x10,1000x10"))]
    pub(crate) memory: Vec<Size>,
    /// flood: connections that are open
    #[arg(long, value_name = "N", default_value_t = 1_000,
          value_parser = clap::value_parser!(u16).range(1..=20_000))]
    pub(crate) connections: u16,
    /// flood: how long each is
    #[arg(long, value_name = "N", default_value_t = 10, default_value_if("quick", "true", "3"),
          value_parser = clap::value_parser!(u64).range(1..=600))]
    pub(crate) seconds: u64,
    /// flood: how long it is quiet before
    #[arg(long, value_name = "N", default_value_t = 3, default_value_if("quick", "true", "1"),
          value_parser = clap::value_parser!(u64).range(1..=600))]
    pub(crate) quiet: u64,
    #[command(flatten)]
    pub(crate) common: Common,
}

/// What `scale` measures, one after the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum ScalePart {
    /// What a packet costs
    Packets,
    /// An agent and its maps
    Memory,
    /// Connections under a flood of SYNs
    Flood,
}

/// Arguments of `failover`.
#[derive(Args)]
pub(crate) struct Failover {
    /// How often each fault happens, and how often one that is named
    #[arg(long, value_name = "N,NAME=N,…", value_delimiter = ',', default_value = "5",
          default_value_if("quick", "true", "1"), value_parser = runs)]
    pub(crate) runs: Vec<(Option<String>, u32)>,
    /// LANs of so many nodes
    #[arg(long, value_name = "N,…", value_delimiter = ',', default_value = "3",
          value_parser = clap::value_parser!(u8).range(2..=50))]
    pub(crate) nodes: Vec<u8>,
    /// Also keep all cores busy for so many seconds, and see whether the owner stays
    #[arg(long, value_name = "SECONDS", default_value_t = 0)]
    pub(crate) busy: u64,
    /// The first node owns everything, whatever happens: what is lost without membership
    #[arg(long)]
    pub(crate) static_owner: bool,
    /// Each node is in a network of its own, and a router learns by BGP which of them serve
    #[arg(long, conflicts_with = "static_owner")]
    pub(crate) routed: bool,
    #[command(flatten)]
    pub(crate) common: Common,
}

fn power_of_two(text: &str) -> Result<u32, String> {
    match text.parse::<u32>() {
        Ok(number) if number.is_power_of_two() => Ok(number),
        _ => Err("a power of two".to_owned()),
    }
}

/// `5`, or `node-off=50`.
fn runs(text: &str) -> Result<(Option<String>, u32), String> {
    let (name, number) = match text.split_once('=') {
        Some((name, number)) => (Some(name.to_owned()), number),
        None => (None, text),
    };
    match number.parse() {
        Ok(number) if number > 0 => Ok((name, number)),
        _ => Err("a number above 0, or NAME=N for one fault".to_owned()),
    }
}

// === impl Size ===

impl fmt::Display for Size {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}x{}", self.services, self.backends)
    }
}

impl FromStr for Size {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        // What networks and neighbour tables of the benchmarks have room for.
        let fits = |services: u32, backends: u32| {
            let all = u64::from(services) * u64::from(backends);
            (1..=100_000).contains(&all)
        };
        let parts = text.split_once(['x', '×']);
        match parts.map(|(services, backends)| (services.parse(), backends.parse())) {
            Some((Ok(services), Ok(backends))) if fits(services, backends) => {
                Ok(Self { services, backends })
            }
            _ => Err("SERVICESxBACKENDS, 100000 backends in all at most".to_owned()),
        }
    }
}
