//! The errors of the datapath.

use std::{
    error::Error,
    io,
    path::{Path, PathBuf},
};

use lb_model::{OLDEST_SUPPORTED_VERSION, format_error_chain};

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
        "not permitted to load BPF programs in a user namespace, such as an unprivileged LXC container \
         or rootless Podman; run Naru in a virtual machine, or on the container's host"
    )]
    UserNamespace,
    #[error(
        "the BPF maps must grow for the latest change, which takes a few seconds; wait for that"
    )]
    MapsGrowing,
    #[error("{0}")]
    MapsCannotGrow(String),
    #[error(
        "the kernel verifies the programs for a new kind of interface, which takes a few seconds; wait for that"
    )]
    ProgramsLoading,
    #[error(
        "this kernel ({release}) cannot load Naru's programs: it lacks {missing}; use Linux 6.1 or \
         newer, or a kernel with these features backported"
    )]
    Kernel { release: String, missing: String },
    #[error(
        "this real-time kernel ({release}) lets Naru's programs preempt each other, which would send \
         packets to the wrong hosts; use a kernel without PREEMPT_RT, or one with \
         CONFIG_PREEMPT_RT_NEEDS_BH_LOCK=y in /boot/config-{release}"
    )]
    RealTimeKernel { release: String },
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
    #[error(
        "the maps in {path} are those of a version before {OLDEST_SUPPORTED_VERSION}; run \
         {OLDEST_SUPPORTED_VERSION} first, or remove them and their connections with `naru detach`"
    )]
    PinsTooOld { path: PathBuf },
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
        "making {interface} promiscuous failed: {source}; its firmware hides ARP requests for virtual \
         IPs until you run `ip link set {interface} promisc on`"
    )]
    Promiscuous {
        interface: String,
        source: io::Error,
    },
    #[error(
        "changing the veth pair naru-node and naru-peer failed: {0}; processes of the node need it \
         to reach Services over UDP, so load the kernel module veth, and allow IPv6 on new \
         interfaces if the node has IPv6"
    )]
    HostTrafficVethPair(io::Error),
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
    #[error("reading the clock failed: {0}")]
    Clock(nix::Error),
    #[error("the dry run failed: {reason}")]
    TestRun { reason: String },
}

pub(super) type Result<T, E = DatapathError> = std::result::Result<T, E>;

impl DatapathError {
    pub(super) fn from_io_error(path: &Path) -> impl FnOnce(io::Error) -> Self {
        let path = path.to_path_buf();
        move |source| Self::File { path, source }
    }

    pub(super) fn from_map_error(map: &'static str) -> impl FnOnce(aya::maps::MapError) -> Self {
        move |error| Self::Map {
            map,
            reason: format_error_chain(&error),
        }
    }
}

/// Returns a function that converts an error of aya into one that names the pin.
pub(super) fn pin_error_converter<E: Error + 'static>(
    pin: &Path,
) -> impl FnOnce(E) -> DatapathError {
    move |error| DatapathError::from_io_error(pin)(io::Error::other(format_error_chain(error)))
}
