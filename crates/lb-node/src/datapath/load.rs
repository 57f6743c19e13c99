//! Loads the BPF object, creating its maps or reusing the pinned ones.

use std::{
    os::{fd::AsRawFd, unix::net::UnixDatagram},
    panic::resume_unwind,
    path::{Path, PathBuf},
    sync::{Mutex, PoisonError},
    thread,
};

use aya::{
    Ebpf, EbpfLoader,
    maps::{Array, HashMap, LpmTrie, MapData, PerCpuArray, lpm_trie::Key},
    programs::{Program, ProgramError, Xdp},
};
use aya_obj::generated::{BPF_F_MMAPABLE, bpf_map_type};
use lb_common::{
    Addr, AddressRoles, ArpNdpCounters, ArpNdpResponderKey, Backend, BridgePort, CachedDevice,
    CachedFrontend, CpuState, Device, DirectToPodConnection, DryRunTrace, FlowBucket, FlowTuples,
    Frontend, FrontendMapValue, HostStackConnection, LocalBackend, NodePortState, PodVeth,
    ReplyBucket, ServiceClient, SessionAffinityEntry, Setting, SocketKey, SocketTranslation,
    TrafficCounters, Tuple, VerdictCount, affinity_link::ServiceBackend, attempt::SampleRow,
    config, filter, flow, hook_probe, port_range::PortRanges, socket::DatagramPeers,
    stats::CounterId,
};
use lb_model::format_error_chain;

use super::{
    DatapathError, Options, RemovedBackendPolicy, Result, btf,
    capacity::{Capacities, SLOTS},
    features, flow_maps,
    map_dirs::{self, maps_dir},
    mmap_array::MmapArray,
    named_map::{MirroredMap, NamedMap},
    pins::describe_pin_error,
    traffic::TrafficMaps,
};

/// Name of the subdirectory of the pin directory that holds the pinned links. It has no ABI
/// version, because an upgrade reuses the links for the new programs.
pub(super) const LINKS_DIR: &str = "links";
/// Name of the TC egress program. It handles replies, so an interface gets it before the other
/// programs.
pub(super) const TC_EGRESS: &str = "naru_tc_egress";
/// Name of the TC ingress program.
pub(super) const TC_INGRESS: &str = "naru_tc_ingress";
/// Name of the TC egress program for layer 3 interfaces, which have no link-layer header.
pub(super) const TC_EGRESS_L3: &str = "naru_tc_egress_ip";
/// Name of the TC ingress program for layer 3 interfaces, which have no link-layer header.
pub(super) const TC_INGRESS_L3: &str = "naru_tc_ingress_ip";
/// Name of the TC program that handles packets from a pod, on the host end of the pod's veth pair.
pub(super) const TC_FROM_POD: &str = "naru_tc_from_pod";
/// Name of the TC program that handles packets to a pod, on the host end of the pod's veth pair.
pub(super) const TC_TO_POD: &str = "naru_tc_to_pod";
/// Name of the XDP program for native mode.
pub(super) const XDP: &str = "naru_xdp";
/// Name of the XDP program for generic mode, which only `--attach generic` uses.
pub(super) const XDP_GENERIC: &str = "naru_xdp_generic";
/// Name of the `sk_lookup` program.
pub(super) const STEER: &str = "naru_steer";

/// The maps of a single agent that the dry-run copy shares, because they are large and it does not
/// write them.
const SHARED_WITH_DRY_RUN: [&str; 6] = [
    "CLUSTER_IPS",
    "DROPPED_SYNS",
    "HOPS",
    "OFFLOADS",
    "UNKNOWN_SEGMENTS",
    "BRIDGE_SHORTCUTS",
];
/// The largest number of threads that verify programs. Only as many programs take long to verify.
const MAX_LOADER_THREADS: usize = 6;

/// The expected shape of a pinned map: name, key size, value size and largest capacity. The capacity
/// is `None` for the flow tables, whose size the operator chooses.
type PinnedMapSpec = (&'static str, usize, usize, Option<usize>);

const PINNED_MAPS: [PinnedMapSpec; 46] = [
    hash_map_spec::<Addr, AddressRoles>("ADDRESSES", config::MAX_ADDRESSES),
    hash_map_spec::<Frontend, FrontendMapValue>("FRONTENDS", config::MAX_FRONTENDS),
    array_map_spec::<[u64; CachedFrontend::WORDS]>("NEAR_FRONTENDS", 1),
    hash_map_spec::<Frontend, PortRanges>("PORT_RANGES", config::MAX_ADDRESSES_WITH_RANGES),
    hash_map_spec::<ServiceBackend, ServiceBackend>("AFFINITY_LINKS", config::MAX_AFFINITY_LINKS),
    hash_map_spec::<Frontend, NodePortState>("NODE_PORTS", config::MAX_FRONTENDS),
    hash_map_spec::<Frontend, u32>("INTERNAL", config::MAX_SOCKET_FRONTENDS),
    array_map_spec::<[u64; config::MAX_TABLES]>("SERVICES", 1),
    array_map_spec::<[u64; config::MAX_SLOTS]>("SLOTS", 1),
    array_map_spec::<u64>("TURNS", config::MAX_ROUND_ROBIN_COUNTERS),
    array_map_spec::<u32>("AFFINITY_TICKS", config::MAX_SERVICES),
    hash_map_spec::<ServiceClient, SessionAffinityEntry>("AFFINITY", config::MAX_AFFINITY_CLIENTS),
    hash_map_spec::<SocketKey, SocketTranslation>("SOCKETS", config::MAX_SOCKETS),
    hash_map_spec::<u32, SocketTranslation>("SOCKET_PEERS", 0),
    hash_map_spec::<u32, DatagramPeers>("DATAGRAM_PEERS", 0),
    hash_map_spec::<Addr, Addr>("ALIASES", config::MAX_ALIASES),
    array_map_spec::<u64>("NODE_VETH", 1),
    hash_map_spec::<u64, u64>("POD_NETNS", config::MAX_PODS),
    hash_map_spec::<Key<ServiceClient>, u32>("SOURCES", config::MAX_SOURCE_RANGES),
    array_map_spec::<Backend>("BACKENDS", config::MAX_BACKENDS),
    hash_map_spec::<Frontend, LocalBackend>("PRIMARIES", config::MAX_LOCAL_BACKEND_ENTRIES),
    hash_map_spec::<Tuple, DirectToPodConnection>("DIRECT", config::MAX_POD_IP_CONNECTIONS),
    hash_map_spec::<Tuple, HostStackConnection>("HOST_FLOWS", config::MAX_HOST_FLOWS),
    hash_map_spec::<Tuple, u16>("HOST_PORTS", config::MAX_HOST_FLOWS),
    array_map_spec::<u64>("ADOPTIONS", 1),
    array_map_spec::<u64>("PORT_CURSORS", config::MAX_BACKENDS),
    array_map_spec::<u64>("OPEN_FLOWS", config::MAX_BACKENDS),
    hash_map_spec::<u32, Device>("DEVICES", config::MAX_DEVICES),
    array_map_spec::<[u64; filter::LEN]>("FILTER", 1),
    array_map_spec::<[CachedDevice; CachedDevice::LEN]>("NEAR", 1),
    array_map_spec::<[Addr; flow::SNAT_ADDR_CACHE_LEN]>("NEAR_SOURCES", 1),
    hash_map_spec::<ArpNdpResponderKey, ArpNdpCounters>("CLAIMS", config::MAX_CLAIMS),
    hash_map_spec::<Addr, Addr>("FORMERS", config::MAX_PREVIOUS_OWNERS),
    hash_map_spec::<Addr, u32>("RESET_HOLDS", config::MAX_RESET_HOLDS),
    hash_map_spec::<Addr, Addr>("PEERS", config::MAX_PEERS),
    array_map_spec::<u64>("LEASE", 1),
    flow_table_spec::<FlowBucket>("FLOWS"),
    flow_table_spec::<FlowTuples>("ENDS"),
    flow_table_spec::<ReplyBucket>("REPLIES"),
    array_map_spec::<u64>("SECRET", 1),
    hash_map_spec::<Tuple, u64>("FRAGMENTS", config::MAX_FRAGMENTED),
    array_map_spec::<VerdictCount>("VERDICTS", lb_common::Verdict::COUNTERS),
    array_map_spec::<VerdictCount>("LATER_VERDICTS", lb_common::Verdict::LATER_COUNTERS),
    array_map_spec::<TrafficCounters>("TRAFFIC", CounterId::SHARED_LEN),
    array_map_spec::<TrafficCounters>("CPU_TRAFFIC", CounterId::PER_CPU_LEN),
    array_map_spec::<[u64; CounterId::PER_CPU_LEN]>("TRAFFIC_OWNERS", 1),
];

const fn hash_map_spec<K, V>(name: &'static str, capacity: usize) -> PinnedMapSpec {
    (name, size_of::<K>(), size_of::<V>(), Some(capacity))
}

const fn array_map_spec<V>(name: &'static str, capacity: usize) -> PinnedMapSpec {
    hash_map_spec::<u32, V>(name, capacity)
}

const fn flow_table_spec<V>(name: &'static str) -> PinnedMapSpec {
    (name, size_of::<u32>(), size_of::<V>(), None)
}

/// Handles to the BPF maps that the agent reads and writes. Each [`MirroredMap`] must be listed in
/// [`Self::take_mirrors_from`].
pub(super) struct BpfMaps {
    pub(super) addresses: MirroredMap<Addr, AddressRoles>,
    pub(super) frontends: MirroredMap<Frontend, FrontendMapValue>,
    pub(super) frontend_cache: MmapArray,
    pub(super) port_ranges: MirroredMap<Frontend, PortRanges>,
    pub(super) affinity_links: MirroredMap<ServiceBackend, ServiceBackend>,
    pub(super) node_ports: MirroredMap<Frontend, NodePortState>,
    pub(super) socket_lb_frontends: MirroredMap<Frontend, u32>,
    pub(super) cluster_ips: MirroredMap<Addr, u8>,
    pub(super) pod_veths: MirroredMap<u32, PodVeth>,
    pub(super) podless_devices: MirroredMap<u32, u8>,
    pub(super) node_addresses: MirroredMap<Addr, Addr>,
    pub(super) node_veth: MmapArray,
    pub(super) source_ranges: NamedMap<LpmTrie<MapData, ServiceClient, u32>>,
    pub(super) affinity: NamedMap<HashMap<MapData, ServiceClient, SessionAffinityEntry>>,
    pub(super) affinity_timeouts: NamedMap<Array<MapData, u32>>,
    pub(super) service_table_descriptors: MmapArray,
    pub(super) backend_lookup_slots: MmapArray,
    pub(super) open_flow_counters: MmapArray,
    pub(super) round_robin_counters: NamedMap<Array<MapData, u64>>,
    pub(super) backends: NamedMap<Array<MapData, Backend>>,
    pub(super) local_backends: MirroredMap<Frontend, LocalBackend>,
    pub(super) devices: MirroredMap<u32, Device>,
    pub(super) attached_vlans: MirroredMap<u64, u32>,
    pub(super) bridge_ports: MirroredMap<u32, BridgePort>,
    pub(super) hook_probes: NamedMap<HashMap<MapData, hook_probe::Token, u32>>,
    pub(super) address_bloom_filter: MmapArray,
    pub(super) device_cache: MmapArray,
    pub(super) snat_addr_cache: MmapArray,
    pub(super) backend_next_hops: MmapArray,
    pub(super) client_next_hops: MmapArray,
    pub(super) arp_ndp_responder: NamedMap<HashMap<MapData, ArpNdpResponderKey, ArpNdpCounters>>,
    pub(super) previous_owner_by_vip: MirroredMap<Addr, Addr>,
    pub(super) local_addr_by_tunnel_peer: MirroredMap<Addr, Addr>,
    pub(super) verdicts: NamedMap<PerCpuArray<MapData, VerdictCount>>,
    pub(super) later_verdicts: NamedMap<PerCpuArray<MapData, VerdictCount>>,
    pub(super) traffic: TrafficMaps,
    pub(super) attempts: NamedMap<Array<MapData, SampleRow>>,
    pub(super) cpu_state: NamedMap<PerCpuArray<MapData, CpuState>>,
    pub(super) dry_run_trace: NamedMap<Array<MapData, DryRunTrace>>,
    pub(super) settings: MmapArray,
}

/// Returns the XDP program for native or generic mode, loading it into the kernel on first use.
pub(super) fn load_xdp_program(ebpf: &mut Ebpf, native: bool) -> Result<&mut Xdp> {
    let name = if native { XDP } else { XDP_GENERIC };
    let xdp: &mut Xdp = find_program(ebpf, name)?;
    if xdp.fd().is_err() {
        xdp.load().map_err(load_error(name))?;
    }
    Ok(xdp)
}

pub(super) fn find_program<'a, T>(ebpf: &'a mut Ebpf, name: &str) -> Result<&'a mut T>
where
    &'a mut T: TryFrom<&'a mut Program>,
{
    ebpf.program_mut(name)
        .and_then(|program| program.try_into().ok())
        .ok_or_else(|| DatapathError::MissingFromObject {
            what: format!("program {name}"),
        })
}

pub(super) fn load_error(program: &str) -> impl FnOnce(ProgramError) -> DatapathError {
    move |error| DatapathError::Load {
        program: program.into(),
        reason: format_error_chain(&error),
    }
}

/// Returns the cookie of this thread's network namespace, or 0 if the kernel does not report it. No
/// namespace has the cookie 0.
#[allow(unsafe_code, reason = "no crate wraps this socket option")]
pub(super) fn netns_cookie() -> u64 {
    let mut cookie = 0_u64;
    let mut length = size_of::<u64>() as u32;
    let Ok(socket) = UnixDatagram::unbound() else {
        return 0;
    };
    // SAFETY: the kernel writes at most `length` bytes, which is the size of `cookie`.
    let status = unsafe {
        nix::libc::getsockopt(
            socket.as_raw_fd(),
            nix::libc::SOL_SOCKET,
            nix::libc::SO_NETNS_COOKIE,
            (&raw mut cookie).cast(),
            &raw mut length,
        )
    };
    if status == 0 { cookie } else { 0 }
}

/// Returns the BPF object adapted to the running kernel. Context arguments are tagged if the kernel
/// accepts that, see [`btf`].
pub fn adapt_object_to_kernel(object: &[u8]) -> Result<Vec<u8>> {
    if !features::accepts_context_tags() {
        return Ok(object.to_vec());
    }
    let what = "type information".to_owned();
    btf::add_arg_ctx_btf_tags(object).ok_or(DatapathError::MissingFromObject { what })
}

/// Loads the object and its dry-run copy, without verifying any program. Maps that are not pinned
/// yet are created with `capacities`. Those named in `staged` are pinned in the staging directory.
pub(super) fn load_objects(
    object: &[u8],
    options: &Options,
    capacities: &Capacities,
    staged: &[&str],
) -> Result<(Ebpf, Ebpf)> {
    let object = &adapt_object_to_kernel(object)?;
    let own_dir = map_dirs::agent_maps_dir(&options.pin_dir);
    let pin_path = |name: &str| match staged.contains(&name) {
        true => map_dirs::staging_dir(&options.pin_dir).join(name),
        false => final_pin_path(&options.pin_dir, name),
    };
    let slot_count = u64::from(capacities.get(SLOTS));
    create_slots_map(&pin_path(SLOTS), capacities.get(SLOTS))?;
    let fast = u8::from(options.has_fast_path && !options.log_packets);
    let offload = u8::from(fast == 1 && options.is_stack_bypass_enabled());
    let forward_to_removed =
        u8::from(options.removed_backend_policy == RemovedBackendPolicy::Leave);
    let internal_clients = u8::from(options.serves_internal_clients);
    let api_server = u8::from(options.serves_api_server);
    let log_level = if options.log_packets { u8::MAX } else { 0 };
    let buckets = capacities.flow_buckets();
    let node_netns = netns_cookie();
    let weak_order = u8::from(!cfg!(target_arch = "x86_64"));
    let own_maps = map_dirs::list_pins(&own_dir)?;
    // One loader serves both copies, because each new one parses the kernel's BTF. The programs
    // access no kernel type, so nothing is relocated against it.
    let mut loader = EbpfLoader::new();
    loader
        .btf(None)
        .override_global(
            config::FORWARD_TO_REMOVED_BACKENDS,
            &forward_to_removed,
            true,
        )
        .override_global(config::SERVES_INTERNAL_CLIENTS, &internal_clients, true)
        .override_global(config::SERVES_API_SERVER, &api_server, true)
        .override_global(config::BUCKETS, &buckets, true)
        .override_global(config::SLOT_COUNT, &slot_count, true)
        .override_global(config::HALF_OPEN_LIMIT, &options.half_open_limit, true)
        .override_global(config::SEED, &options.flow_hash_seed, true)
        .override_global(config::NODE_NETNS_COOKIE, &node_netns, true)
        .override_global(config::WEAK_MEMORY_ORDER, &weak_order, true)
        .override_global("AYA_LOG_LEVEL", &log_level, true);
    for (name, capacity) in capacities.iter().filter(|(name, _)| *name != SLOTS) {
        loader.map_max_entries(name, capacity);
    }
    if options.half_open_limit == 0 {
        loader.map_max_entries("DROPPED_SYNS", 1);
    }
    let pinned = PINNED_MAPS.iter().map(|(name, ..)| *name);
    for name in pinned.chain(SHARED_WITH_DRY_RUN) {
        loader.map_pin_path(name, pin_path(name));
    }
    let describe_error = |error| DatapathError::Load {
        program: "object".into(),
        reason: format_error_chain(&error),
    };
    let dry_run_ebpf = loader
        .override_global(config::DRY_RUN, &1_u8, true)
        .override_global(config::FAST_PATH, &0_u8, true)
        .override_global(config::OFFLOAD, &0_u8, true)
        .load(object)
        .map_err(describe_error)?;
    for name in &own_maps {
        loader.map_pin_path(name, pin_path(name));
    }
    let ebpf = loader
        .override_global(config::DRY_RUN, &0_u8, true)
        .override_global(config::FAST_PATH, &fast, true)
        .override_global(config::OFFLOAD, &offload, true)
        .load(object)
        .map_err(describe_error)?;
    // The maps of ELF sections, such as `.rodata`, hold the constants of one load.
    for (name, map) in ebpf.maps().filter(|(name, _)| !name.starts_with('.')) {
        let pin = pin_path(name);
        if !pin.exists() {
            map.pin(&pin).map_err(describe_pin_error(&pin))?;
        }
    }
    Ok((ebpf, dry_run_ebpf))
}

/// Returns the path at which the map `name` is pinned while it is in use.
pub(super) fn final_pin_path(pin_dir: &Path, name: &str) -> PathBuf {
    match PINNED_MAPS.iter().any(|(pinned, ..)| *pinned == name) {
        true => maps_dir(pin_dir).join(name),
        false => map_dirs::agent_maps_dir(pin_dir).join(name),
    }
}

/// Creates and pins `SLOTS` unless it exists. Its capacity is the size of its value, which aya's
/// loader cannot change.
fn create_slots_map(pin: &Path, slot_count: u32) -> Result<()> {
    if pin.exists() {
        return Ok(());
    }
    let (array, bytes) = (bpf_map_type::BPF_MAP_TYPE_ARRAY as u32, slot_count * 8);
    let definition = aya_obj::Map::new_from_params(array, 4, bytes, 1, BPF_F_MMAPABLE);
    let map =
        MapData::create(definition, SLOTS, None).map_err(DatapathError::from_map_error(SLOTS))?;
    map.pin(pin).map_err(describe_pin_error(pin))
}

/// Verifies the programs `names` and the dry-run XDP program, on several threads. Verification takes
/// most of the time of a start.
pub(super) fn load_programs(
    ebpf: &mut Ebpf,
    dry_run_ebpf: &mut Ebpf,
    names: &[impl AsRef<str>],
) -> Result<()> {
    let position = |name: &str| names.iter().position(|wanted| wanted.as_ref() == name);
    let programs = ebpf.programs_mut();
    let mut programs: Vec<_> = programs
        .filter(|(name, _)| position(name).is_some())
        .collect();
    programs.sort_by_key(|(name, _)| position(name));
    let dry_run = dry_run_ebpf.programs_mut().filter(|(name, _)| *name == XDP);
    let queue = Mutex::new(dry_run.chain(programs).collect::<Vec<_>>().into_iter());
    let take_next = || queue.lock().unwrap_or_else(PoisonError::into_inner).next();
    let load_queued = || {
        std::iter::from_fn(take_next).try_for_each(|(name, program)| load_program(name, program))
    };
    let threads = thread::available_parallelism().map_or(1, usize::from);
    thread::scope(|scope| {
        let others = (1..threads.min(MAX_LOADER_THREADS)).map(|_| scope.spawn(load_queued));
        let others: Vec<_> = others.collect();
        others.into_iter().fold(load_queued(), |result, other| {
            result.and(other.join().unwrap_or_else(|panic| resume_unwind(panic)))
        })
    })
}

/// Loads an XDP, TC or cgroup program into the kernel, unless it is there already.
pub(super) fn load_program(name: &str, program: &mut Program) -> Result<()> {
    if program.fd().is_ok() {
        return Ok(());
    }
    let loaded = match program {
        Program::Xdp(program) => program.load(),
        Program::SchedClassifier(program) => program.load(),
        Program::CgroupSockAddr(program) => program.load(),
        Program::SockOps(program) => program.load(),
        _ => Err(ProgramError::UnexpectedProgramType),
    };
    loaded.map_err(load_error(name))
}

/// Generates the random hash key of the flow tables, unless one already exists. The key keeps
/// clients from predicting their flows' buckets.
pub(super) fn init_hash_secret(dir: &Path) -> Result<()> {
    let secret = MmapArray::open_pinned(dir, "SECRET")?;
    if secret.get(0) == 0 {
        secret.set(0, flow_maps::random_secret());
    }
    Ok(())
}

/// Checks that each pinned map has the expected key size, value size and capacity, because aya
/// reuses pinned maps without checking them. A map that grows may be smaller.
pub(super) fn check_pinned_maps(dir: &Path) -> Result<()> {
    for (name, key_size, value_size, capacity) in PINNED_MAPS {
        let path = dir.join(name);
        if !path.exists() {
            continue;
        }
        let info = aya::maps::MapInfo::from_pin(&path).map_err(|error| DatapathError::Map {
            map: name,
            reason: format_error_chain(&error),
        })?;
        let (found_value_size, found_capacity) =
            (info.value_size() as usize, info.max_entries() as usize);
        let (value_size, capacity) = match capacity {
            None => (value_size, found_capacity),
            Some(capacity) if name == SLOTS => (value_size.min(found_value_size), capacity),
            Some(capacity) if Capacities::can_grow(name) => {
                (value_size, capacity.min(found_capacity))
            }
            Some(capacity) => (value_size, capacity),
        };
        let shape = |key, value, capacity| format!("{key}→{value} bytes × {capacity}");
        let found = shape(info.key_size(), info.value_size(), info.max_entries());
        let expected = shape(key_size as u32, value_size as u32, capacity as u32);
        if found != expected {
            return Err(DatapathError::IncompatibleMap {
                path,
                found,
                expected,
            });
        }
    }
    Ok(())
}

impl BpfMaps {
    pub(super) fn take_from_objects(ebpf: &mut Ebpf, dry_run_ebpf: &mut Ebpf) -> Result<Self> {
        let mut mmap_array = |name| MmapArray::take_from_object(ebpf, name);
        Ok(Self {
            frontend_cache: mmap_array("NEAR_FRONTENDS")?,
            service_table_descriptors: mmap_array("SERVICES")?,
            backend_lookup_slots: mmap_array("SLOTS")?,
            address_bloom_filter: mmap_array("FILTER")?,
            device_cache: mmap_array("NEAR")?,
            snat_addr_cache: mmap_array("NEAR_SOURCES")?,
            node_veth: mmap_array("NODE_VETH")?,
            backend_next_hops: mmap_array("HOPS")?,
            client_next_hops: mmap_array("CLIENT_HOPS")?,
            settings: mmap_array("SETTINGS")?,
            addresses: MirroredMap::take_from_object(ebpf, "ADDRESSES")?,
            frontends: MirroredMap::take_from_object(ebpf, "FRONTENDS")?,
            port_ranges: MirroredMap::take_from_object(ebpf, "PORT_RANGES")?,
            affinity_links: MirroredMap::take_from_object(ebpf, "AFFINITY_LINKS")?,
            node_ports: MirroredMap::take_from_object(ebpf, "NODE_PORTS")?,
            socket_lb_frontends: MirroredMap::take_from_object(ebpf, "INTERNAL")?,
            cluster_ips: MirroredMap::take_from_object(ebpf, "CLUSTER_IPS")?,
            pod_veths: MirroredMap::take_from_object(ebpf, "POD_VETHS")?,
            podless_devices: MirroredMap::take_from_object(ebpf, "PODLESS_DEVICES")?,
            node_addresses: MirroredMap::take_from_object(ebpf, "NODE_ADDRESSES")?,
            local_backends: MirroredMap::take_from_object(ebpf, "PRIMARIES")?,
            devices: MirroredMap::take_from_object(ebpf, "DEVICES")?,
            attached_vlans: MirroredMap::take_from_object(ebpf, "ATTACHED_VLANS")?,
            bridge_ports: MirroredMap::take_from_object(ebpf, "BRIDGE_PORTS")?,
            hook_probes: NamedMap::take_from_object(ebpf, "HOOK_PROBES")?,
            previous_owner_by_vip: MirroredMap::take_from_object(ebpf, "FORMERS")?,
            local_addr_by_tunnel_peer: MirroredMap::take_from_object(ebpf, "PEERS")?,
            source_ranges: NamedMap::take_from_object(ebpf, "SOURCES")?,
            affinity: NamedMap::take_from_object(ebpf, "AFFINITY")?,
            affinity_timeouts: NamedMap::take_from_object(ebpf, "AFFINITY_TICKS")?,
            open_flow_counters: MmapArray::take_from_object(ebpf, "OPEN_FLOWS")?,
            round_robin_counters: NamedMap::take_from_object(ebpf, "TURNS")?,
            backends: NamedMap::take_from_object(ebpf, "BACKENDS")?,
            arp_ndp_responder: NamedMap::take_from_object(ebpf, "CLAIMS")?,
            verdicts: NamedMap::take_from_object(ebpf, "VERDICTS")?,
            later_verdicts: NamedMap::take_from_object(ebpf, "LATER_VERDICTS")?,
            traffic: TrafficMaps::take_from_object(ebpf)?,
            attempts: NamedMap::take_from_object(ebpf, "ATTEMPTS")?,
            cpu_state: NamedMap::take_from_object(ebpf, "CPU_STATE")?,
            dry_run_trace: NamedMap::take_from_object(dry_run_ebpf, "TRACE")?,
        })
    }

    pub(super) fn read_setting(&self, setting: Setting) -> u64 {
        self.settings.get(setting as usize)
    }

    pub(super) fn write_setting(&self, setting: Setting, word: u64) {
        self.settings.set(setting as usize, word);
    }

    /// Takes over the in-memory copies of `previous`, whose maps have the same contents.
    pub(super) fn take_mirrors_from(&mut self, previous: Self) {
        self.addresses.entries = previous.addresses.entries;
        self.frontends.entries = previous.frontends.entries;
        self.port_ranges.entries = previous.port_ranges.entries;
        self.affinity_links.entries = previous.affinity_links.entries;
        self.node_ports.entries = previous.node_ports.entries;
        self.socket_lb_frontends.entries = previous.socket_lb_frontends.entries;
        self.cluster_ips.entries = previous.cluster_ips.entries;
        self.pod_veths.entries = previous.pod_veths.entries;
        self.podless_devices.entries = previous.podless_devices.entries;
        self.node_addresses.entries = previous.node_addresses.entries;
        self.local_backends.entries = previous.local_backends.entries;
        self.devices.entries = previous.devices.entries;
        self.attached_vlans.entries = previous.attached_vlans.entries;
        self.bridge_ports.entries = previous.bridge_ports.entries;
        self.previous_owner_by_vip.entries = previous.previous_owner_by_vip.entries;
        self.local_addr_by_tunnel_peer.entries = previous.local_addr_by_tunnel_peer.entries;
    }

    /// Reloads from the kernel every BPF hash map of which the agent keeps an in-memory copy.
    pub(super) fn reload_cached_hash_maps(&mut self) -> Result<()> {
        self.addresses.read_from_kernel()?;
        self.frontends.read_from_kernel()?;
        self.port_ranges.read_from_kernel()?;
        self.affinity_links.read_from_kernel()?;
        self.node_ports.read_from_kernel()?;
        self.socket_lb_frontends.read_from_kernel()?;
        self.local_backends.read_from_kernel()?;
        self.devices.read_from_kernel()?;
        self.local_addr_by_tunnel_peer.read_from_kernel()?;
        self.previous_owner_by_vip.read_from_kernel()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_of_pinned_bpf_maps_matches_the_golden_file() {
        let mut names = PINNED_MAPS.map(|(name, ..)| name);
        names.sort_unstable();
        let golden = include_str!("../../../../tests/formats/pinned-maps.txt");
        assert_eq!(names[..], golden.lines().collect::<Vec<_>>());
    }
}
