//! The settings that are fixed when the programs are loaded.

use std::{collections::BTreeSet, path::PathBuf, time::Duration};

use lb_common::{Backend, Flow, Protocol, Tuple};
use lb_model::TcMechanism;
use serde::{Deserialize, Serialize};

use super::{kernel::tc_mechanism::RequestedTcMechanism, maps::spec::MapGroup};

/// The default directory in which BPF maps and links are pinned.
pub const DEFAULT_PIN_DIR: &str = "/sys/fs/bpf/naru";

/// The default time for which untracked flows keep their backend after their Maglev slot has been
/// reassigned. It is longer than the keep-alive timeouts of common servers and clients.
pub const DEFAULT_DRAIN_WINDOW: Duration = Duration::from_secs(300);

/// Datapath settings that are fixed when the BPF programs are loaded.
#[derive(Clone, Debug)]
pub struct Options {
    /// Directory on a BPF file system in which maps and links are pinned.
    pub pin_dir: PathBuf,
    /// The number of flows up to which the flow tables grow.
    pub max_flows: u32,
    /// The number of flows for which new flow tables are created, unless they are preallocated.
    pub initial_flows: u32,
    /// The groups of maps that get their largest capacity at once, instead of growing as they fill.
    /// With [`MapGroup::Flows`], flow tables that are larger than `max_flows` also shrink.
    pub preallocated_map_groups: BTreeSet<MapGroup>,
    /// The groups of maps that the configuration barely needs, and that start with a fraction of their usual size.
    pub small_map_groups: BTreeSet<MapGroup>,
    /// The threshold of the SYN flood defence. If the half-open flows of a service grow by this many
    /// within a tick (about a second), a SYN is accepted only when it is retransmitted. 0 disables the
    /// defence.
    pub max_half_open_flow_growth_per_tick: u32,
    /// Seed of the flow hash and of the Maglev tables. It must be the same on all nodes of the
    /// cluster.
    pub flow_hash_seed: u64,
    /// The policy for TCP connections whose backend has been removed.
    pub removed_backend_policy: RemovedBackendPolicy,
    /// The time for which flows without a flow entry keep their backend after their Maglev slot has
    /// been reassigned. A flow that sends a packet within this time gets a flow entry and keeps the
    /// backend permanently.
    pub connection_drain_period: Duration,
    /// The mechanism for attaching the TC programs: TCX or clsact.
    pub tc_attach_mode: RequestedTcMechanism,
    /// Selects whether packets to and from local pods may bypass the host's network stack.
    pub stack_bypass_mode: StackBypassMode,
    /// Whether the packets of pods and of the node's own processes are translated.
    pub serves_internal_clients: bool,
    /// Whether this is the node's second agent, which serves only the address of the Kubernetes API
    /// server. Such an agent leaves XDP to the main agent, which serves the Services, and never
    /// suppresses the TCP resets of unknown connections.
    pub serves_api_server: bool,
    /// Whether to log every packet that belongs to a service, for debugging.
    pub log_packets: bool,
    /// Whether the verifier's log and `bpftool` show the programs' source lines, which takes memory.
    pub keeps_line_info: bool,
    /// The number of threads that may load programs in parallel. Each needs the verifier's memory.
    pub max_loader_threads: usize,
    /// Returns the present memory limit in bytes. No map grows beyond it.
    pub read_memory_limit: fn() -> Option<u64>,
    /// Whether the programs have their fast path. Tests turn it off to compare the two paths.
    pub has_fast_path: bool,
    /// The time at which a test's simulated clock starts, or `None` for the kernel's clocks.
    pub simulated_start_time: Option<Duration>,
    /// The programs that are verified at the start, in parallel. Any other is verified when it is first
    /// needed.
    pub preloaded_programs: PreloadedPrograms,
}

/// A choice of the programs to verify in advance. Verification takes most of the time of a start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PreloadedPrograms {
    /// No program, for tests that attach nothing.
    None,
    /// All programs that the agent starts with except the XDP program, for a host on which no interface
    /// will use native XDP.
    WithoutXdp,
    /// All programs, including the native XDP program.
    WithXdp,
}

/// The policy for TCP connections whose backend has been removed, meaning that it is no longer an
/// endpoint of any service.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum RemovedBackendPolicy {
    /// Reset the TCP connections of a removed backend, by sending RST to their clients.
    #[default]
    Reset,
    /// Keep forwarding the TCP connections of a removed backend to its address until they end, like
    /// kube-proxy.
    Leave,
}

impl RemovedBackendPolicy {
    /// Returns whether `flow` is still forwarded to `backend`, which is the map entry at the flow's
    /// backend index.
    pub(super) fn keeps_forwarding(self, tuple: &Tuple, flow: &Flow, backend: &Backend) -> bool {
        let allows_removed = self == Self::Leave && tuple.protocol == Protocol::Tcp as u8;
        backend.exists_with_id(flow.backend) || allows_removed && backend.has_id(flow.backend)
    }
}

impl Default for Options {
    fn default() -> Self {
        Self {
            pin_dir: DEFAULT_PIN_DIR.into(),
            max_flows: lb_common::config::DEFAULT_MAX_FLOWS as u32,
            initial_flows: lb_common::config::INITIAL_FLOWS as u32,
            preallocated_map_groups: [MapGroup::Flows].into(),
            small_map_groups: BTreeSet::new(),
            max_half_open_flow_growth_per_tick: lb_common::config::DEFAULT_HALF_OPEN_LIMIT,
            flow_hash_seed: lb_common::config::DEFAULT_SEED,
            removed_backend_policy: RemovedBackendPolicy::Reset,
            connection_drain_period: DEFAULT_DRAIN_WINDOW,
            tc_attach_mode: RequestedTcMechanism::Auto,
            stack_bypass_mode: StackBypassMode::Auto,
            serves_internal_clients: false,
            serves_api_server: false,
            log_packets: false,
            keeps_line_info: true,
            // With more, the largest program would still take as long.
            max_loader_threads: 6,
            read_memory_limit: || None,
            has_fast_path: true,
            simulated_start_time: None,
            preloaded_programs: PreloadedPrograms::WithXdp,
        }
    }
}

/// Selects whether packets to and from local pods may bypass the kernel's network stack.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum StackBypassMode {
    /// Bypass the kernel's network stack for a connection as long as the stack itself keeps
    /// accepting that connection.
    #[default]
    Auto,
    /// Always go through the kernel's network stack.
    Stack,
    /// Like `auto`, but also bypass the stack if a pod's interface has a qdisc or other software's
    /// TC programs. Those then see only some of the packets.
    Direct,
}

impl Options {
    /// Returns whether the packets of local pods may bypass the host's network stack. This requires
    /// TCX, because Naru cannot tell its own clsact qdisc from one that holds other software's filters.
    /// It is always false for an agent that serves only the Kubernetes API server's address, because
    /// the pods' veths belong to the node's main agent.
    pub(super) fn is_stack_bypass_enabled(&self) -> bool {
        self.stack_bypass_mode != StackBypassMode::Stack
            && !self.serves_api_server
            && self.tc_attach_mode.resolve_for_kernel() == TcMechanism::Tcx
    }
}
