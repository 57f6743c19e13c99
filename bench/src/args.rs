//! Command-line arguments of all benchmarks. `cargo xtask bench` also compiles this file, so that
//! it can validate the arguments and print help before building anything.

use std::{fmt, net::SocketAddr, path::PathBuf, str::FromStr};

use clap::{Args, Subcommand, ValueEnum};

/// The benchmark to run.
#[derive(Subcommand)]
pub(crate) enum Bench {
    /// Measure the CPU time per packet, compared with kernel forwarding and kube-proxy
    #[command(after_help = "\
Sends the same frames through every candidate on one core, in network namespaces: bare XDP_TX, Naru,
kube-proxy's rules for nftables and iptables, and kernel forwarding. Needs root, or sudo.

kube-proxy's rules are left out where the flows exceed net.netfilter.nf_conntrack_max.
Only the measured packets run on the last core, so `perf record -C CORE` profiles them.

Examples:
  # About 7 minutes
  cargo xtask bench forward
  # Only on a card without native XDP
  cargo xtask bench forward --part tc
  cargo xtask bench forward --part tc --only remote-pods --flows 1024
  cargo xtask bench forward --part first --table empty --only round-robin-nat
  cargo xtask bench forward --part established --family 4,6 \\
    --size 64,1400 --flows 4194304")]
    Forward(ForwardArgs),
    /// Compare the CPU time per packet with that of another commit
    #[command(after_help = "\
Runs the benchmark `forward` of this checkout and of COMMIT in alternating turns. Each turn divides by its
own baseline, such as XDP_TX. Fails if a whole interval shows this checkout over 5 % slower. COMMIT is
built once, into ~/.cache/naru. Needs root, or sudo.

Examples:
  # Before committing a change of the packet path
  cargo xtask bench compare main
  cargo xtask bench compare 925797c --turns 6 -- --part first --only maglev-dsr")]
    Compare(CompareArgs),
    /// Compare the CPU time of a first build with that of another commit
    #[command(after_help = "\
Clones HEAD and COMMIT, and runs `cargo xtask package` in both at the same time. Downloads and the
installed toolchains are shared with this checkout.

Examples:
  # About 30 CPU minutes
  cargo xtask bench build 978c2df5")]
    Build {
        /// The commit to compare with
        commit: String,
    },
    /// Measure connections and requests per second, compared with other load balancers and with
    /// plain routing
    #[command(after_help = "\
Builds a LAN with a node for each balancer (none, Naru, kube-proxy's rules for nftables, HAProxy)
and nginx as the pods. A client sends requests through each in turn: over keep-alive connections, over
a new connection per request, and for large answers. That is the part `outside`, with native XDP.
The part `tc` has cards without it, and adds uploads and requests to the host itself. In the part `pods` the
client is a pod that asks a cluster IP, with 10 and with 10,000 Services. Needs root, or sudo.

Examples:
  # About 8 minutes
  cargo xtask bench connect
  # Only on cards without native XDP
  cargo xtask bench connect --part tc
  cargo xtask bench connect --part tc --only bare-remote-pods \\
    --workload bulk,upload
  cargo xtask bench connect --part outside --only local-pods \\
    --workload connection
  # Only clients in pods
  cargo xtask bench connect --part pods")]
    Connect(ConnectArgs),
    /// Measure the latency of requests if one backend is slow: round robin, least connections, and
    /// HAProxy's leastconn
    #[command(after_help = "\
Four backends serve eight requests at a time each. A request takes 5 ms on average, and longer on one of
them. Requests arrive at random times, each on a new connection, whether or not earlier ones are answered.
Needs root, or sudo.

Examples:
  # About 80 seconds
  cargo xtask bench slow-backend
  cargo xtask bench slow-backend --slowdown 3 --rate 2000 --turn 5000 \\
    --time-limit 120")]
    SlowBackend(SlowBackendArgs),
    /// Measure how quickly endpoint changes take effect, and their cost in memory and lost traffic
    #[command(after_help = "\
Runs the agent on a directory of manifests, changes EndpointSlices, and uses a client's requests to
measure when each change takes effect. Repeats this with up to 10,000 services, adding the agent's startup
time and memory. Then changes endpoints under load and counts lost traffic. Needs root, or sudo.

Examples:
  # About 5 minutes
  cargo xtask bench update
  # Latency from file change to first packet
  cargo xtask bench update --part flip
  cargo xtask bench update --part scale --sizes 1000x10")]
    Update(UpdateArgs),
    /// Measure what one use of each feature costs the agent, at two sizes
    #[command(after_help = "\
Times edits, pods, scrapes and commands among many Services, backends by name, health checks, a takeover,
a refused file and idle agents. Needs root, or sudo.

Examples:
  # About five minutes
  cargo xtask bench costs
  # Beside an installed release
  cargo xtask bench costs --part services --baseline /usr/bin/naru")]
    Costs(CostsArgs),
    /// Measure the agent against a real API server, compared with kube-proxy in its nftables mode
    #[command(after_help = "\
Fills etcd and kube-apiserver with Services. Naru and kube-proxy then take turns on one node: each starts,
idles, and follows changes of one EndpointSlice while a client sends requests to a node port. The first run
builds Kubernetes, which takes ten minutes. Needs root, or sudo.

Examples:
  # About 20 minutes
  cargo xtask bench cluster
  cargo xtask bench cluster --services 100,1000 --rounds 1")]
    Cluster(ClusterArgs),
    /// Measure outages, new Services and memory in a cluster with real kubelets, compared with MetalLB
    #[command(after_help = "\
Starts three nodes with kube-proxy, once with Naru and once with MetalLB in layer 2 mode, both at their
defaults. Times new Services, reads a node's memory, and watches an address while its owner's agent is
killed, the DaemonSet is rolled out, and the owner loses power. The first run builds Kubernetes and MetalLB.
Needs root, or sudo.

Examples:
  # About 15 minutes
  cargo xtask bench metallb
  cargo xtask bench metallb --rounds 1 --only Naru")]
    Metallb(MetallbArgs),
    /// Measure the cost of many services and the effect of a SYN flood
    #[command(after_help = "\
packets: CPU time per packet to one of ten services, with up to 10,000 services configured.
flood: established and new connections during a SYN flood that takes half of their core.
Needs root, or sudo.

Examples:
  # About 4 minutes
  cargo xtask bench scale
  cargo xtask bench scale --part packets --only maglev-dsr \\
    --sizes 10x10,10000x10
  cargo xtask bench scale --part flood --only round-robin-nat --seconds 30")]
    Scale(ScaleArgs),
    /// Measure the outage that clients see when a node, link or agent fails
    #[command(after_help = "\
takeover: pulls the cable of the VIP's owner while a client sends a request every millisecond, for Naru
and keepalived in turns. A round takes about 35 s.
faults: injects each fault into the VIP's owner. Meanwhile a client sends a request every 10 ms over UDP,
holds TCP connections open, and identifies the owner with ARP requests. A run takes about 17 s.
busy: loads all cores while the agents have the CPU request and the capabilities of their DaemonSet;
not run by default.
Needs root, or sudo.

Examples:
  # Five rounds, about 3 minutes
  cargo xtask bench failover --part takeover
  cargo xtask bench failover --part faults --runs 50 --only node-off
  # Ten minutes
  cargo xtask bench failover --part busy
  cargo xtask bench failover --runs 5,node-off=50 --nodes 3,7 --busy 300 --write")]
    Failover(FailoverArgs),
    /// Measure the traffic and the CPU time of idle agents in a large group
    #[command(after_help = "\
Builds a LAN with an agent on every node and a few VIPs, and sends no requests. Reads the counters of each
node's interface and the CPU time of each agent. Needs root, or sudo.

Examples:
  # 20 nodes, about 1 minute
  cargo xtask bench gossip
  cargo xtask bench gossip --nodes 5,50")]
    Gossip(GossipArgs),
    /// Run forward, connect, update and scale in sequence
    #[command(after_help = "\
If one fails or misses a target, the others still run and the exit code is 1. Needs root, or sudo.

Examples:
  # Smoke test, about 7 minutes
  cargo xtask bench all --quick
  # Writes bench/measurements.md, about 25 minutes
  cargo xtask bench all --write")]
    All(CommonArgs),
    /// Send the requests of the `connect` benchmark: one batch for each line of the standard input
    #[command(hide = true)]
    HttpClient(HttpClientArgs),
    /// Serve the requests of the part `tc` of the `connect` benchmark
    #[command(hide = true)]
    HttpServer,
}

/// The conditions on which the candidates of a table stop taking turns.
#[derive(Args, Clone, Copy)]
pub(crate) struct PrecisionArgs {
    /// Repeat until the 95 % confidence interval of every ratio is within this many percent. A ratio
    /// whose interval is not within 5 % is marked with †
    #[arg(long, value_name = "PERCENT", default_value_t = 1.0)]
    pub(crate) precision: f64,
    /// Stop repeating the measurements of a table after this many seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 10, default_value_if("quick", "true", "1"),
          value_parser = clap::value_parser!(u64).range(1..=3600))]
    pub(crate) time_limit: u64,
}

/// Arguments shared by all benchmarks.
#[derive(Args, Clone, Default)]
pub(crate) struct CommonArgs {
    /// Measure only candidates whose name contains one of these strings. If the option is repeated,
    /// each occurrence must match. The baseline is always measured
    #[arg(long, value_name = "TEXT,…", aliases = ["way", "algorithm", "condition", "fault"])]
    pub(crate) only: Vec<String>,
    /// Run fewer and shorter rounds, as a smoke test
    #[arg(long)]
    pub(crate) quick: bool,
    /// Write the results to this file as JSON
    #[arg(long, value_name = "FILE")]
    pub(crate) json: Option<PathBuf>,
    /// Write SVG charts of the results to this directory
    #[arg(long, value_name = "DIR")]
    pub(crate) plot: Option<PathBuf>,
    /// Update the tables and charts on the benchmark's documentation page
    #[arg(long)]
    pub(crate) write: bool,
    /// Directory that contains the documentation pages
    #[arg(long, hide = true, default_value = "docs")]
    pub(crate) docs: PathBuf,
}

/// The size of a configuration: the number of services and of backends per service. Services share
/// no backends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ServiceAndBackendCounts {
    pub(crate) services: u32,
    pub(crate) backends_per_service: u32,
}

/// Arguments of the `forward` benchmark.
#[derive(Args)]
pub(crate) struct ForwardArgs {
    /// Run only these parts of the benchmark
    #[arg(long, value_name = "NAME,…", value_delimiter = ',')]
    #[arg(default_value = "tc,established,first,flood,cores")]
    pub(crate) part: Vec<ForwardPart>,
    /// For `--part established`, `tc` and `cores`: flow counts to measure, each a power of two from 1024
    #[arg(long, value_name = "N,…", value_delimiter = ',', default_value = "1024,65536,1048576",
          default_value_if("quick", "true", "1024"), value_parser = parse_flow_count)]
    pub(crate) flows: Vec<u32>,
    /// For `--part first`: states of the flow table to measure. The part `tc` has only `empty`
    #[arg(
        long,
        value_name = "STATE,…",
        value_delimiter = ',',
        default_value = "empty,full",
        default_value_if("quick", "true", "empty")
    )]
    pub(crate) table: Vec<FlowTableState>,
    /// IP versions to measure: 4, 6, or both
    #[arg(long, value_name = "N,…", value_delimiter = ',', default_value = "4",
          value_parser = clap::value_parser!(u8).range(4..=6))]
    pub(crate) family: Vec<u8>,
    /// For `--part established` and `tc`: frame sizes on the wire, in bytes
    #[arg(long, value_name = "N,…", value_delimiter = ',', default_value = "64",
          value_parser = clap::value_parser!(u16).range(64..=1518))]
    pub(crate) size: Vec<u16>,
    #[command(flatten)]
    pub(crate) precision: PrecisionArgs,
    #[command(flatten)]
    pub(crate) common: CommonArgs,
}

/// Arguments of the `compare` benchmark.
#[derive(Args)]
pub(crate) struct CompareArgs {
    /// The commit to compare with
    pub(crate) commit: String,
    /// How often each commit runs
    #[arg(long, value_name = "N", default_value_t = 4,
          value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) turns: u16,
    /// The `naru-bench` of that commit
    #[arg(long, hide = true, env = "NARU_OTHER_BENCH")]
    pub(crate) other_bench: Option<PathBuf>,
    /// Arguments of `forward`, in place of a selection of Naru's main paths
    #[arg(last = true, value_name = "ARGS")]
    pub(crate) forward_args: Vec<String>,
}

/// The parts of the `forward` benchmark.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum ForwardPart {
    /// Established flows and first packets on a card without native XDP. The other parts use native
    /// XDP
    Tc,
    /// Packets of established flows, in both directions
    Established,
    /// SYNs of connections that complete their handshake
    First,
    /// SYNs from spoofed sources, whether they are forwarded or dropped
    Flood,
    /// Established flows and first packets of one Service, on one core and on two at once
    Cores,
}

/// The state of the flow table into which first packets insert their flows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum FlowTableState {
    /// Closed flows are removed, as at a low rate of connections
    Empty,
    /// Each new flow evicts a closed one, as at a high rate of connections
    Full,
}

/// Arguments of the `connect` benchmark.
#[derive(Args)]
pub(crate) struct ConnectArgs {
    /// Run only these parts of the benchmark
    #[arg(long, value_name = "NAME,…", value_delimiter = ',')]
    #[arg(default_value = "tc,outside,pods")]
    pub(crate) part: Vec<ConnectPart>,
    /// Measure only these workloads
    #[arg(long, value_name = "NAME,…", value_delimiter = ',')]
    #[arg(default_value = "keep-alive,connection,bulk,upload")]
    pub(crate) workload: Vec<HttpWorkload>,
    #[command(flatten)]
    pub(crate) precision: PrecisionArgs,
    #[command(flatten)]
    pub(crate) common: CommonArgs,
}

/// The pattern in which the HTTP client uses its connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum HttpWorkload {
    /// Small requests over keep-alive connections
    KeepAlive,
    /// A new connection for every request
    Connection,
    /// Requests for a large answer
    Bulk,
    /// Requests with a large body; only in the part `tc`
    Upload,
}

/// Arguments of the HTTP client that the `connect` benchmark starts.
#[derive(Args)]
pub(crate) struct HttpClientArgs {
    pub(crate) target: SocketAddr,
    pub(crate) workload: HttpWorkload,
}

/// The parts of the `connect` benchmark.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum ConnectPart {
    /// Requests from outside the cluster to a virtual IP and to the host itself, on cards without
    /// native XDP
    Tc,
    /// Requests from a client outside the cluster to a virtual IP, with native XDP
    Outside,
    /// Requests from a pod to a cluster IP, and the cost for a pod's other packets
    Pods,
}

/// Arguments of the `slow-backend` benchmark.
#[derive(Args)]
pub(crate) struct SlowBackendArgs {
    /// Factors by which the slow backend takes longer; each gets a table
    #[arg(long, value_name = "N,…", value_delimiter = ',', default_value = "5,10",
          default_value_if("quick", "true", "5"), value_parser = clap::value_parser!(u8).range(1..=50))]
    pub(crate) slowdown: Vec<u8>,
    /// Requests per second
    #[arg(long, value_name = "N", default_value_t = 1_000,
          value_parser = clap::value_parser!(u32).range(100..=4_000))]
    pub(crate) rate: u32,
    /// Time for which a candidate is measured in each round
    #[arg(long, value_name = "MILLISECONDS", default_value_t = 1_000, default_value_if("quick", "true", "200"),
          value_parser = clap::value_parser!(u64).range(100..=5_000))]
    pub(crate) turn: u64,
    /// Start no further round of a table after this many seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 34, default_value_if("quick", "true", "1"),
          value_parser = clap::value_parser!(u64).range(1..=3600))]
    pub(crate) time_limit: u64,
    #[command(flatten)]
    pub(crate) common: CommonArgs,
}

/// Arguments of the `update` benchmark.
#[derive(Args)]
pub(crate) struct UpdateArgs {
    /// Run only these parts of the benchmark
    #[arg(long, value_name = "NAME,…", value_delimiter = ',')]
    pub(crate) part: Vec<UpdatePart>,
    /// For `--part flip`: number of times that the service's only endpoint is replaced
    #[arg(long, value_name = "N")]
    #[arg(default_value_t = 200, default_value_if("quick", "true", "20"))]
    pub(crate) flips: u32,
    /// For `--part scale`: configuration sizes (services x backends per service) at which a single
    /// endpoint is changed
    #[arg(long, value_name = "SERVICESxBACKENDS,…", value_delimiter = ',')]
    #[arg(default_value = "10x10,1000x10,10000x10,1x10000")]
    #[arg(default_value_if("quick", "true", "10x10,1000x10"))]
    pub(crate) sizes: Vec<ServiceAndBackendCounts>,
    /// For `--part scale`: number of single-endpoint changes at each size; stops early after 120 s
    #[arg(long, value_name = "N")]
    #[arg(default_value_t = 20, default_value_if("quick", "true", "5"))]
    pub(crate) updates: u32,
    /// For `--part churn`: number of random endpoint changes under load
    #[arg(long, value_name = "N")]
    #[arg(default_value_t = 5_000, default_value_if("quick", "true", "200"))]
    pub(crate) changes: u32,
    #[command(flatten)]
    pub(crate) common: CommonArgs,
}

/// The parts of the `update` benchmark, in the order in which they run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum UpdatePart {
    /// Latency from a manifest change to the first packet that reaches the new endpoint
    Flip,
    /// Latency of an endpoint change with many services, and the agent's memory use
    Scale,
    /// Time to build a Maglev table
    Maglev,
    /// Traffic lost during endpoint changes under load
    Churn,
}

/// The parts of the `costs` benchmark.
#[derive(Clone, Copy, ValueEnum)]
pub(crate) enum CostsPart {
    /// Edits, pods, scrapes and commands
    Services,
    /// Backends by name
    Names,
    /// Health checks
    Checks,
    /// A takeover of replicated flows
    Takeover,
    /// `naru check` of a service that is past the limits
    Refusal,
    /// Wake-ups of idle agents, alone and in groups
    Idle,
}

/// Arguments of the `costs` benchmark.
#[derive(Args)]
pub(crate) struct CostsArgs {
    /// Parts to run
    #[arg(
        long,
        value_delimiter = ',',
        default_value = "services,names,checks,takeover,refusal,idle"
    )]
    pub(crate) part: Vec<CostsPart>,
    /// Also measure this `naru` binary, and print the ratios
    #[arg(long, value_name = "FILE")]
    pub(crate) baseline: Option<PathBuf>,
    /// Numbers of Services. The sizes of the other parts are in proportion
    #[arg(long, value_name = "N,…", value_delimiter = ',', value_parser = clap::value_parser!(u32).range(20..=20_000))]
    #[arg(default_value = "1000,10000", default_value_if("quick", "true", "100"))]
    pub(crate) services: Vec<u32>,
    /// Measure this `naru` binary instead of the one that is built with the benchmark
    #[arg(long, value_name = "FILE")]
    pub(crate) naru: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) common: CommonArgs,
}

/// Arguments of the `cluster` benchmark.
#[derive(Args)]
pub(crate) struct ClusterArgs {
    /// Numbers of Services, in ascending order
    #[arg(long, value_name = "N,…", value_delimiter = ',')]
    #[arg(
        default_value = "100,1000,10000",
        default_value_if("quick", "true", "100")
    )]
    pub(crate) services: Vec<usize>,
    /// Number of endpoints of each Service
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..=100))]
    pub(crate) endpoints: u16,
    /// Number of turns that each candidate gets at each size
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    #[arg(default_value_t = 6, default_value_if("quick", "true", "1"))]
    pub(crate) rounds: u16,
    /// Measure this `naru` binary instead of the one that is built with the benchmark
    #[arg(long, value_name = "FILE")]
    pub(crate) naru: Option<PathBuf>,
    /// Directory with the programs of Kubernetes
    #[arg(long, hide = true, default_value = ".")]
    pub(crate) control_plane: PathBuf,
    #[command(flatten)]
    pub(crate) common: CommonArgs,
}

/// Arguments of the `metallb` benchmark.
#[derive(Args)]
pub(crate) struct MetallbArgs {
    /// How often each event happens to each balancer
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    #[arg(default_value_t = 3, default_value_if("quick", "true", "1"))]
    pub(crate) rounds: u16,
    /// Directory with the programs of Kubernetes and MetalLB
    #[arg(long, hide = true, default_value = ".")]
    pub(crate) control_plane: PathBuf,
    /// Archive of Naru's container image
    #[arg(long, hide = true, default_value = "naru.tar")]
    pub(crate) image: PathBuf,
    #[command(flatten)]
    pub(crate) common: CommonArgs,
}

/// Arguments of the `scale` benchmark.
#[derive(Args)]
pub(crate) struct ScaleArgs {
    /// Run only these parts of the benchmark
    #[arg(long, value_name = "NAME,…", value_delimiter = ',')]
    #[arg(default_value = "packets,flood,burst")]
    pub(crate) part: Vec<ScalePart>,
    /// For `--part packets`: configuration sizes (services x backends per service); the first is
    /// the baseline
    #[arg(long, value_name = "SERVICESxBACKENDS,…", value_delimiter = ',')]
    #[arg(default_value = "10x10,1000x10,10000x10,10x1000")]
    pub(crate) sizes: Vec<ServiceAndBackendCounts>,
    /// For `--part flood`: number of established connections
    #[arg(long, value_name = "N", default_value_t = 1_000,
          value_parser = clap::value_parser!(u16).range(1..=20_000))]
    pub(crate) connections: u16,
    /// For `--part flood`: duration of each SYN flood, in seconds
    #[arg(long, value_name = "N", default_value_t = 10, default_value_if("quick", "true", "3"),
          value_parser = clap::value_parser!(u64).range(1..=600))]
    pub(crate) seconds: u64,
    #[command(flatten)]
    pub(crate) precision: PrecisionArgs,
    #[command(flatten)]
    pub(crate) common: CommonArgs,
}

/// The parts of the `scale` benchmark, in the order in which they run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum ScalePart {
    /// CPU time per packet with many services
    Packets,
    /// Established and new connections during a SYN flood
    Flood,
    /// A cold node that suddenly gets many lasting connections
    Burst,
}

/// Arguments of the `failover` benchmark.
#[derive(Args)]
pub(crate) struct FailoverArgs {
    /// Run only these parts of the benchmark
    #[arg(long, value_name = "NAME,…", value_delimiter = ',')]
    #[arg(default_value = "takeover,faults", conflicts_with = "routed")]
    pub(crate) part: Vec<FailoverPart>,
    /// Number of runs per fault or candidate; NAME=N overrides the number for one fault
    #[arg(long, value_name = "N,NAME=N,…", value_delimiter = ',', default_value = "5",
          default_value_if("quick", "true", "1"), value_parser = parse_run_count)]
    pub(crate) runs: Vec<(Option<String>, u32)>,
    /// Cluster sizes to measure, in nodes
    #[arg(long, value_name = "N,…", value_delimiter = ',', default_value = "3",
          value_parser = clap::value_parser!(u8).range(2..=50))]
    pub(crate) nodes: Vec<u8>,
    /// Also run the part `busy`, for this many seconds [default with `--part busy`: 600]
    #[arg(long, value_name = "SECONDS", conflicts_with = "routed")]
    pub(crate) busy: Option<u64>,
    /// Keep all VIPs on the first node regardless of faults, to show the loss without failover
    #[arg(long)]
    pub(crate) static_owner: bool,
    /// Put each node in its own subnet and advertise the VIP to a router by BGP
    #[arg(long, conflicts_with = "static_owner")]
    pub(crate) routed: bool,
    /// Measure this `naru` binary instead of the one that was built with the benchmark
    #[arg(long, value_name = "FILE")]
    pub(crate) naru: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) common: CommonArgs,
}

/// The parts of the `failover` benchmark, in the order in which they run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum FailoverPart {
    /// Time without an answer after the owner's cable is pulled, compared with keepalived
    Takeover,
    /// Outage and broken connections for each kind of fault
    Faults,
    /// Broken connections and changes of owner while all cores are busy
    Busy,
}

/// Arguments of the `gossip` benchmark.
#[derive(Args)]
pub(crate) struct GossipArgs {
    /// Cluster sizes to measure, in nodes
    #[arg(long, value_name = "N,…", value_delimiter = ',', default_value = "20",
          default_value_if("quick", "true", "5"),
          value_parser = clap::value_parser!(u8).range(3..=50))]
    pub(crate) nodes: Vec<u8>,
    /// Size of a further group whose membership is only simulated; 0 for none
    #[arg(long, value_name = "N", default_value_t = 250, default_value_if("quick", "true", "50"),
          value_parser = parse_simulated_group_size)]
    pub(crate) simulated: u16,
    /// Duration of the measurement at each size
    #[arg(long, value_name = "N", default_value_t = 30, default_value_if("quick", "true", "5"),
          value_parser = clap::value_parser!(u64).range(1..=3600))]
    pub(crate) seconds: u64,
    /// Measure this `naru` binary instead of the one that was built with the benchmark
    #[arg(long, value_name = "FILE")]
    pub(crate) naru: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) common: CommonArgs,
}

fn parse_simulated_group_size(text: &str) -> Result<u16, String> {
    match text.parse::<u16>() {
        Ok(size @ (0 | 10..=500)) => Ok(size),
        _ => Err("0, or a number from 10 to 500".to_owned()),
    }
}

fn parse_flow_count(text: &str) -> Result<u32, String> {
    match text.parse::<u32>() {
        Ok(number) if number.is_power_of_two() && number >= 1024 => Ok(number),
        _ => Err("a power of two, at least 1024".to_owned()),
    }
}

/// Parses one value of `--runs`: a count such as `5`, or a fault name with a count such as
/// `node-off=50`.
fn parse_run_count(text: &str) -> Result<(Option<String>, u32), String> {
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

impl fmt::Display for ServiceAndBackendCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}x{}", self.services, self.backends_per_service)
    }
}

impl FromStr for ServiceAndBackendCounts {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        // The benchmarks' subnets and neighbour tables hold at most 100,000 backends.
        let fits = |services: u32, backends: u32| {
            let total_backends = u64::from(services) * u64::from(backends);
            (1..=100_000).contains(&total_backends)
        };
        let parts = text.split_once(['x', '×']);
        match parts.map(|(services, backends)| (services.parse(), backends.parse())) {
            Some((Ok(services), Ok(backends))) if fits(services, backends) => Ok(Self {
                services,
                backends_per_service: backends,
            }),
            _ => Err("SERVICESxBACKENDS, with at most 100000 backends in total".to_owned()),
        }
    }
}
