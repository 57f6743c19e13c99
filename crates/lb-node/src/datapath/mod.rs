//! Loads and attaches the BPF programs, and reads and writes their maps. No other module of the
//! agent uses BPF.
//!
//! All objects are pinned below [`Options::pin_dir`] and outlive the process: maps in `v<ABI>/`,
//! links in `links/` and XDP dispatchers in `v0/`; see also [`map_dirs`]. Opening the datapath reuses
//! the existing pins, so a restart is an ordinary reconcile, and an upgrade replaces the programs
//! behind live links.

mod affinity;
mod apply;
mod attach;
mod attempts;
mod bridge_ports;
mod btf;
mod caches;
mod capacity;
mod cgroup;
mod claims;
mod clients;
mod clsact;
mod counters;
mod diff;
mod dispatcher;
mod drain_window;
mod drivers;
mod ethtool;
mod explain;
mod features;
mod flow_maps;
mod flow_removal;
mod flow_usage;
pub mod heap;
mod hook_probes;
mod host_flows;
mod legacy_traffic;
mod load;
mod map_dirs;
mod map_generation;
mod mmap_array;
mod named_map;
mod next_hops;
mod offload;
mod open;
mod open_flows;
mod pins;
mod pod_veths;
mod predecessors;
mod preflight;
mod read;
mod replicas;
mod reset_holds;
mod resize;
mod socket;
mod steer;
mod sweep;
mod syscall;
mod tc;
mod tether;
mod traffic;
mod translated_sockets;
mod unpin;
mod vlan;

use std::{
    collections::BTreeSet,
    fs::{self, DirBuilder},
    io,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
    time::Duration,
};

use lb_common::{Backend, Flow, Protocol, Tuple};
use lb_model::format_error_chain;
use nix::fcntl::{Flock, FlockArg};

pub use self::{
    affinity::SessionAffinities,
    attach::{AttachMode, InterfaceAttachment},
    attempts::Attempt,
    capacity::MapGroup,
    cgroup::{API_SERVER_PIN_DIR_SUFFIX, find_cgroup2, has_third_party_connect_programs},
    claims::ArpResponderDeadline,
    diff::MapWriteCounts,
    drain_window::DrainedSlots,
    drivers::ResettingDriver,
    explain::{DryRunResult, ProgTestRunOutput, TestPacket, VethProgram},
    flow_maps::{FlowTables, StoredFlow},
    flow_removal::{DeadNode, FailedBackends, FailedBackendsByService},
    flow_usage::{FlowTableUsage, SnatPortPool},
    load::adapt_object_to_kernel,
    map_dirs::maps_dir,
    offload::{StackBypassApprover, StackBypassMode},
    open::Datapath,
    preflight::{
        BPFFS, check_bpf_prerequisites, check_socket_lb_prerequisites, mount_bpffs_if_missing,
    },
    read::{FlowEntry, FlowReader},
    replicas::{
        AffinityReplica, FlowReplica, FlowRoute, Replica, ReplicaExporter, ReplicaImporter,
        ServiceSnapshot,
    },
    reset_holds::ResetHolds,
    steer::SkLookupListeners,
    sweep::{FlowGarbageCollector, FlowGcResult},
    tc::{Direction, HookPosition, RequestedTcMechanism, TcMechanism},
    tether::{TETHER_MOUNT_DIR, create_tether},
    translated_sockets::TranslatedSockets,
};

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
    /// The maps that get their largest capacity without waiting for need. With
    /// [`MapGroup::Flows`], flow tables that are larger than `max_flows` also shrink.
    pub preallocated: BTreeSet<MapGroup>,
    /// The growth of a service's half-open flows within a tick from which SYNs must be
    /// retransmitted. 0 disables the SYN flood defence.
    pub half_open_limit: u32,
    /// Seed of the flow hash and of the Maglev tables. It must be the same on all nodes of the
    /// cluster.
    pub flow_hash_seed: u64,
    /// The policy for TCP connections whose backend has been removed.
    pub removed_backend_policy: RemovedBackendPolicy,
    /// The time after a slot change during which stateless flows keep their previous backend. A
    /// flow that sends a packet within this window gets a flow entry and keeps the backend
    /// permanently.
    pub connection_drain_period: Duration,
    /// The mechanism for attaching the TC programs: TCX or clsact.
    pub tc_attach_mode: RequestedTcMechanism,
    /// Selects whether packets to and from local pods may bypass the host's network stack.
    pub stack_bypass_mode: StackBypassMode,
    /// Whether the packets of pods and of the node's own processes are translated.
    pub serves_internal_clients: bool,
    /// Whether the datapath serves the address of a Kubernetes API server. It then leaves XDP to
    /// another agent, and never holds back resets.
    pub serves_api_server: bool,
    /// Whether to log every packet that belongs to a service, for debugging.
    pub log_packets: bool,
    /// Whether the programs have their fast path. Tests turn it off to compare the two paths.
    pub has_fast_path: bool,
    /// The programs that are verified at the start, in parallel. Any other is verified when it is first
    /// needed.
    pub preloaded_programs: PreloadedPrograms,
}

/// A choice of the programs to verify in advance. Verification takes most of the time of a start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PreloadedPrograms {
    /// No program, for tests that attach nothing.
    None,
    /// The programs for a host on which no uplink may have native XDP.
    WithoutXdp,
    /// Those and the native XDP program.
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
    fn keeps_forwarding(self, tuple: &Tuple, flow: &Flow, backend: &Backend) -> bool {
        let allows_removed = self == Self::Leave && tuple.protocol == Protocol::Tcp as u8;
        backend.exists_with_id(flow.backend) || allows_removed && backend.has_id(flow.backend)
    }
}

impl Default for Options {
    fn default() -> Self {
        Self {
            pin_dir: DEFAULT_PIN_DIR.into(),
            max_flows: lb_common::config::DEFAULT_MAX_FLOWS as u32,
            preallocated: [MapGroup::Flows].into(),
            half_open_limit: lb_common::config::DEFAULT_HALF_OPEN_LIMIT,
            flow_hash_seed: lb_common::config::DEFAULT_SEED,
            removed_backend_policy: RemovedBackendPolicy::Reset,
            connection_drain_period: DEFAULT_DRAIN_WINDOW,
            tc_attach_mode: RequestedTcMechanism::Auto,
            stack_bypass_mode: StackBypassMode::Auto,
            serves_internal_clients: false,
            serves_api_server: false,
            log_packets: false,
            has_fast_path: true,
            preloaded_programs: PreloadedPrograms::WithXdp,
        }
    }
}

/// A failure to set up, read or update the datapath. The messages tell the operator how to fix the
/// problem.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages are the documentation")]
pub enum DatapathError {
    #[error(
        "not permitted to load BPF programs: missing {missing}; run as root (`sudo naru agent …`), \
         or grant the binary these capabilities with setcap"
    )]
    Privileges { missing: String },
    #[error(
        "this kernel ({release}) cannot load Naru's programs: it lacks {missing}; use Linux 6.1 or \
         newer, or a kernel with these features backported"
    )]
    Kernel { release: String, missing: String },
    #[error(
        "{path} is not on a BPF file system ({reason}); mount one: mount -t bpf bpf /sys/fs/bpf"
    )]
    NoBpffs { path: PathBuf, reason: String },
    #[error(
        "another naru agent uses the maps in {path}; stop it, or give this one its own --pin-dir"
    )]
    InUse { path: PathBuf },
    #[error(
        "{path} also holds other programs' pins; give Naru a directory of its own: --pin-dir \
         {path}/naru"
    )]
    SharedPinDir { path: PathBuf },
    #[error("{path}: {source}")]
    File { path: PathBuf, source: io::Error },
    #[error("the kernel refused program {program}: {reason}")]
    Load { program: String, reason: String },
    #[error("the embedded eBPF object has no {what}; the build is broken")]
    MissingFromObject { what: String },
    #[error(
        "the pinned map {path} has a layout that this version of Naru does not know ({found}, not \
         {expected}); stop the agent that uses it and run `naru detach`"
    )]
    IncompatibleMap {
        path: PathBuf,
        found: String,
        expected: String,
    },
    #[error("map {map}: {reason}")]
    Map { map: &'static str, reason: String },
    #[error(
        "{interface}: another XDP program is attached; see it with `ip -details link show dev \
         {interface}`, and remove it with `ip link set dev {interface} xdp off`, or run beside it \
         with --attach tc"
    )]
    XdpAlreadyAttached { interface: String },
    #[error(
        "{interface}: its driver cannot run XDP programs natively ({reason}); use --attach tc, or \
         --attach auto to let Naru choose"
    )]
    NoNativeXdp { interface: String, reason: String },
    #[error("{interface}: attaching {program} failed: {reason}")]
    Attach {
        interface: String,
        program: &'static str,
        reason: String,
    },
    #[error(
        "{path}: attaching {program} failed: {reason}; give --cgroup a directory of a cgroup2 file \
         system (`findmnt -t cgroup2`)"
    )]
    Cgroup {
        path: PathBuf,
        program: &'static str,
        reason: String,
    },
    #[error(
        "another naru agent already serves {frontend} for the processes in the cgroup {path}; give \
         each node a cgroup of its own with --cgroup, or stop that agent and run `naru detach` for it"
    )]
    SharedCgroup {
        path: PathBuf,
        frontend: std::net::SocketAddr,
    },
    #[error(
        "changing the veth pair naru-node and naru-peer failed: {0}; processes of the node need it \
         to reach Services over UDP, so load the kernel module veth, and allow IPv6 on new \
         interfaces if the node has IPv6"
    )]
    NodeVeth(io::Error),
    #[error(
        "{interface}: turning rx-vlan-offload {state} failed: {source}; set it with `ethtool -K \
         NAME rxvlan {state}`"
    )]
    VlanStripping {
        interface: String,
        state: &'static str,
        source: io::Error,
    },
    #[error("reading interface {ifindex} through netlink failed: {source}")]
    QueryLink { ifindex: u32, source: io::Error },
    #[error("the dry run failed: {reason}")]
    TestRun { reason: String },
}

type Result<T, E = DatapathError> = std::result::Result<T, E>;

impl DatapathError {
    fn from_io_error(path: &Path) -> impl FnOnce(io::Error) -> Self {
        let path = path.to_path_buf();
        move |source| Self::File { path, source }
    }

    fn from_map_error(map: &'static str) -> impl FnOnce(aya::maps::MapError) -> Self {
        move |error| Self::Map {
            map,
            reason: format_error_chain(&error),
        }
    }
}

/// Exclusive lock on a pin directory. It is held for as long as the maps are written, because two
/// agents would overwrite each other's changes.
type PinDirLock = Flock<fs::File>;

/// Creates a directory that only its owner can access, unless it already exists.
fn create_private_dir(dir: &Path) -> Result<()> {
    let created = DirBuilder::new().recursive(true).mode(0o700).create(dir);
    created.map_err(DatapathError::from_io_error(dir))
}

fn lock_pin_dir(pin_dir: &Path) -> Result<PinDirLock> {
    create_private_dir(pin_dir)?;
    let dir = fs::File::open(pin_dir).map_err(DatapathError::from_io_error(pin_dir))?;
    Flock::lock(dir, FlockArg::LockExclusiveNonblock).map_err(|_| DatapathError::InUse {
        path: pin_dir.to_path_buf(),
    })
}

/// Returns whether `path` is a directory named `v<number>`, which holds the pinned maps of one ABI
/// version, the XDP dispatchers, or the other maps that [`map_dirs`] lists.
fn is_maps_dir(path: &Path) -> bool {
    path.is_dir()
        && path
            .file_name()
            .and_then(|name| name.to_str())
            .and_then(|name| name.strip_prefix('v'))
            .is_some_and(|version| version.parse::<u32>().is_ok())
}

/// Returns whether any link is pinned below `pin_dir`. If so, Naru's programs are attached, whether
/// or not an agent is running.
pub fn has_pinned_links(pin_dir: &Path) -> bool {
    let links = fs::read_dir(pin_dir.join(load::LINKS_DIR));
    links.is_ok_and(|mut links| links.next().is_some())
}

/// Returns the pin directories of all agents at or below `root`, whether or not they are running.
pub fn find_pin_dirs(root: &Path) -> Result<Vec<PathBuf>> {
    let entries = match fs::read_dir(root) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.map_err(DatapathError::from_io_error(root))?,
    };
    let mut children = Vec::new();
    for entry in entries {
        let entry = entry.map_err(DatapathError::from_io_error(root))?;
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            children.push(entry.path());
        }
    }
    children.sort();
    // Every version of the maps has these two pins.
    let has_our_maps = |dir: &PathBuf| {
        is_maps_dir(dir) && dir.join("FRONTENDS").exists() && dir.join("BACKENDS").exists()
    };
    let mut found = Vec::new();
    if children.iter().any(has_our_maps) {
        found.push(root.to_owned());
    }
    for child in &children {
        found.extend(find_pin_dirs(child)?);
    }
    Ok(found)
}

/// Removes the whole datapath: detaches all programs and deletes all maps and pins below `pin_dir`.
///
/// Returns the names of the removed pins. A missing directory is not an error, and other programs'
/// pins are left alone.
pub fn detach_and_unpin_all(pin_dir: &Path) -> Result<Vec<String>> {
    let mut removed = Vec::new();
    if !pin_dir.exists() {
        return Ok(removed);
    }
    let _lock = lock_pin_dir(pin_dir)?;
    pod_veths::delete_own_node_veth(pin_dir)?;
    // The links go before the maps, because an attached program keeps using the maps.
    let links = pin_dir.join(load::LINKS_DIR);
    for pin in fs::read_dir(&links).into_iter().flatten().flatten() {
        unpin::detach_pinned(&pin.path())?;
    }
    remove_tree(&links, &mut removed)?;
    vlan::restore_vlan_stripping(pin_dir, &BTreeSet::new())?;
    for entry in fs::read_dir(pin_dir).map_err(DatapathError::from_io_error(pin_dir))? {
        let path = entry.map_err(DatapathError::from_io_error(pin_dir))?.path();
        if is_maps_dir(&path) {
            remove_tree(&path, &mut removed)?;
        }
    }
    match fs::remove_dir(pin_dir) {
        // The directory also holds another program's pins.
        Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => {}
        result => result.map_err(DatapathError::from_io_error(pin_dir))?,
    }
    Ok(removed)
}

fn remove_tree(dir: &Path, removed: &mut Vec<String>) -> Result<()> {
    let entries = match fs::read_dir(dir) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(DatapathError::from_io_error(dir)(error)),
    };
    for entry in entries {
        let path = entry.map_err(DatapathError::from_io_error(dir))?.path();
        if path.is_dir() {
            remove_tree(&path, removed)?;
        } else {
            fs::remove_file(&path).map_err(DatapathError::from_io_error(&path))?;
            if let Some(name) = path.file_name() {
                removed.push(name.to_string_lossy().into_owned());
            }
        }
    }
    fs::remove_dir(dir).map_err(DatapathError::from_io_error(dir))
}
